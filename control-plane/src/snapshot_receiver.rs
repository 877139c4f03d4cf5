//! The partial snapshot that another member is sending. It outlives the stream that delivers it, so
//! that an interrupted transfer can resume.
//!
//! There is at most one partial snapshot, and it is dropped when idle.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use towline_proto::v1::SnapshotLabel;

/// Maximum size of a received state. This member could not serve a larger one either.
const STATE_BYTES_MAX: u64 = 2 << 30;
/// Idle time after which a partial snapshot is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The reason why a stream cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("a newer leader is sending a snapshot to this member")]
    Outdated,
    #[error("the snapshot exceeds {0} bytes")]
    TooLarge(u64),
    #[error("the stream was superseded or its offset is wrong: query the offset and resume")]
    StaleStream,
    #[error("the snapshot was corrupted in transit")]
    Damaged,
}

/// The identity of a transfer: its sender and its snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Source {
    /// The sending member's name.
    pub(crate) member: String,
    /// The snapshot's label. Older builds send none, which is the default value.
    pub(crate) label: SnapshotLabel,
}

/// The receiver of snapshot transfers.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    partial: Mutex<Option<Partial>>,
    /// The number of streams started so far.
    streams: AtomicU64,
}

#[derive(Debug)]
struct Partial {
    source: Source,
    /// The sender's term as leader.
    term: u64,
    /// The only stream that can append.
    stream: u64,
    state: Vec<u8>,
    touched: Instant,
}

impl SnapshotReceiver {
    /// Returns the number of bytes received so far from `source`.
    pub(crate) fn arrived(&self, source: &Source) -> u64 {
        let partial = self.partial();
        let known = partial.as_ref().filter(|partial| partial.source == *source);
        known.map_or(0, |partial| partial.state.len() as u64)
    }

    /// Starts a stream at byte `from` and returns its id.
    ///
    /// It supersedes all other streams and any other partial snapshot, unless that one is from a
    /// newer leader, in which case Raft would ignore this one.
    pub(crate) fn begin(
        &self,
        source: Source,
        term: u64,
        from: u64,
        now: Instant,
    ) -> Result<u64, ReceiveError> {
        if source.label.length > STATE_BYTES_MAX {
            return Err(ReceiveError::TooLarge(STATE_BYTES_MAX));
        }

        let mut partial = self.partial();
        if partial.as_ref().is_some_and(|partial| partial.term > term) {
            return Err(ReceiveError::Outdated);
        }

        // A stream can resume only the same snapshot from the same sender, and must leave no gap.
        let from = usize::try_from(from).unwrap_or(usize::MAX);
        let resumed =
            partial.take_if(|partial| partial.source == source && partial.state.len() >= from);
        if resumed.is_none() && from > 0 {
            return Err(ReceiveError::StaleStream);
        }
        let mut state = resumed.map(|partial| partial.state).unwrap_or_default();
        state.truncate(from);

        let stream = self.streams.fetch_add(1, Ordering::Relaxed);
        *partial = Some(Partial { source, term, stream, state, touched: now });
        Ok(stream)
    }

    /// Appends a chunk, verifying its CRC if the sender provided one.
    pub(crate) fn add(
        &self,
        stream: u64,
        piece: &[u8],
        crc: Option<u32>,
        now: Instant,
    ) -> Result<(), ReceiveError> {
        if crc.is_some_and(|crc| crc != crc32c::crc32c(piece)) {
            return Err(ReceiveError::Damaged);
        }

        let mut partial = self.partial();
        let partial = partial
            .as_mut()
            .filter(|partial| partial.stream == stream)
            .ok_or(ReceiveError::StaleStream)?;

        // A length of 0 means that the sender has not announced one.
        let limit = match partial.source.label.length {
            0 => STATE_BYTES_MAX,
            length => length,
        };
        if (partial.state.len() + piece.len()) as u64 > limit {
            return Err(ReceiveError::TooLarge(limit));
        }

        partial.state.extend_from_slice(piece);
        partial.touched = now;
        Ok(())
    }

    /// Returns the complete state. If the checksum fails, all of it is dropped, because the
    /// corruption cannot be located.
    pub(crate) fn finish(&self, stream: u64, crc: u32) -> Result<Vec<u8>, ReceiveError> {
        let partial = self
            .partial()
            .take_if(|partial| partial.stream == stream)
            .ok_or(ReceiveError::StaleStream)?;
        if crc32c::crc32c(&partial.state) == crc {
            Ok(partial.state)
        } else {
            Err(ReceiveError::Damaged)
        }
    }

    /// Drops a partial snapshot that has been idle for too long.
    pub(crate) fn drop_idle(&self, now: Instant) {
        let mut partial = self.partial();
        if partial
            .as_ref()
            .is_some_and(|partial| now.duration_since(partial.touched) > IDLE_TIMEOUT)
        {
            *partial = None;
        }
    }

    fn partial(&self) -> MutexGuard<'_, Option<Partial>> {
        self.partial.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATE: &[u8] = b"0123456789";

    fn source(index: u64) -> Source {
        let length = STATE.len() as u64;
        let crc32c = crc32c::crc32c(STATE);
        let label = SnapshotLabel { index, term: 1, length, crc32c };
        Source { member: "m1".into(), label }
    }

    /// Returns a receiver with four bytes, and the stream that delivered them.
    fn interrupted(now: Instant) -> (SnapshotReceiver, u64) {
        let receiver = SnapshotReceiver::default();
        let stream = receiver.begin(source(7), 3, 0, now).unwrap();
        receiver.add(stream, &STATE[..4], Some(crc32c::crc32c(&STATE[..4])), now).unwrap();
        (receiver, stream)
    }

    #[test]
    fn broken_transfer_resumes() {
        let now = Instant::now();
        let (receiver, broken) = interrupted(now);
        assert_eq!(receiver.arrived(&source(7)), 4);
        assert_eq!(receiver.begin(source(7), 3, 5, now), Err(ReceiveError::StaleStream), "a gap");
        // The leader may have been re-elected meanwhile.
        let next = receiver.begin(source(7), 4, 4, now).unwrap();
        let late = receiver.add(broken, &STATE[4..], None, now);
        assert_eq!(late, Err(ReceiveError::StaleStream), "a late chunk of the broken stream");
        receiver.add(next, &STATE[4..], None, now).unwrap();
        assert_eq!(receiver.finish(next, source(7).label.crc32c).unwrap(), STATE);
        assert_eq!(receiver.arrived(&source(7)), 0);
    }

    #[test]
    fn bytes_after_the_queried_offset_are_not_duplicated() {
        let now = Instant::now();
        let (receiver, broken) = interrupted(now);
        receiver.add(broken, &STATE[4..6], None, now).unwrap();
        let next = receiver.begin(source(7), 3, 4, now).unwrap();
        receiver.add(next, &STATE[4..], None, now).unwrap();
        assert_eq!(receiver.finish(next, source(7).label.crc32c).unwrap(), STATE);
    }

    #[test]
    fn pieces_of_two_snapshots_never_mix() {
        let now = Instant::now();
        let label = source(7).label;
        for other in [
            source(8),
            Source { member: "m2".into(), label },
            Source { label: SnapshotLabel { term: 2, ..label }, ..source(7) },
            Source { label: SnapshotLabel { length: 11, ..label }, ..source(7) },
            Source { label: SnapshotLabel { crc32c: 1, ..label }, ..source(7) },
        ] {
            let (receiver, stream) = interrupted(now);
            assert_eq!(receiver.arrived(&other), 0);
            assert_eq!(receiver.begin(other.clone(), 3, 4, now), Err(ReceiveError::StaleStream));
            assert_eq!(receiver.arrived(&source(7)), 4, "a refusal changes nothing");
            // A stream from offset 0 replaces the partial snapshot.
            receiver.begin(other, 3, 0, now).unwrap();
            assert_eq!(
                receiver.add(stream, &STATE[4..], None, now),
                Err(ReceiveError::StaleStream)
            );
            assert_eq!(receiver.finish(stream, label.crc32c), Err(ReceiveError::StaleStream));
        }
    }

    #[test]
    fn deposed_leader_does_not_supersede_its_successor() {
        let now = Instant::now();
        let (receiver, _) = interrupted(now);
        let deposed = Source { member: "m2".into(), ..source(6) };
        assert_eq!(receiver.begin(deposed, 2, 0, now), Err(ReceiveError::Outdated));
        assert_eq!(receiver.arrived(&source(7)), 4);
    }

    #[test]
    fn corruption_drops_the_chunk_or_the_whole_snapshot() {
        let now = Instant::now();
        let (receiver, stream) = interrupted(now);
        let crc = Some(crc32c::crc32c(&STATE[4..]));
        assert_eq!(receiver.add(stream, b"45x789", crc, now), Err(ReceiveError::Damaged));
        assert_eq!(receiver.arrived(&source(7)), 4);
        receiver.add(stream, b"45x789", None, now).unwrap();
        assert_eq!(receiver.finish(stream, source(7).label.crc32c), Err(ReceiveError::Damaged));
        assert_eq!(receiver.arrived(&source(7)), 0);
    }

    #[test]
    fn size_and_idle_time_are_bounded() {
        let now = Instant::now();
        let (receiver, stream) = interrupted(now);
        let much = receiver.add(stream, b"456789x", None, now);
        assert_eq!(much, Err(ReceiveError::TooLarge(10)), "longer than its label");
        let label = SnapshotLabel { length: STATE_BYTES_MAX + 1, ..source(7).label };
        let large = Source { label, ..source(7) };
        let refused = Err(ReceiveError::TooLarge(STATE_BYTES_MAX));
        assert_eq!(receiver.begin(large, 3, 0, now), refused);
        receiver.drop_idle(now + IDLE_TIMEOUT);
        assert_eq!(receiver.arrived(&source(7)), 4);
        receiver.drop_idle(now + IDLE_TIMEOUT + Duration::from_secs(1));
        assert_eq!(receiver.arrived(&source(7)), 0);
    }
}
