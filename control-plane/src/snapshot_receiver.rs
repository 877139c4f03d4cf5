//! The snapshot that another member sends, as far as it has arrived. It outlives the stream that
//! brings it, so that the next one goes on from there.
//!
//! There is one at a time, and none for long to which nothing is added. Left out: streams, and what
//! the state means.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use towline_proto::v1::SnapshotLabel;

/// Largest state that is taken from another member: what does not fit here would not be served
/// from here either.
const STATE_BYTES_MAX: u64 = 2 << 30;
/// What nothing was added to for so long is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Says why a stream cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotTaken {
    #[error("a newer leader sends a snapshot to this member")]
    Outdated,
    #[error("the state has more than {0} bytes, and no more are taken")]
    TooLarge(u64),
    #[error("another stream began, or not so much has arrived: ask how much, and go on from there")]
    Elsewhere,
    #[error("the snapshot was damaged on its way")]
    Damaged,
}

/// Who sends which state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Source {
    /// Name of the member.
    pub(crate) member: String,
    /// Its default is what members say that know no labels.
    pub(crate) label: SnapshotLabel,
}

/// What has arrived.
#[derive(Debug, Default)]
pub(crate) struct Arriving {
    half: Mutex<Option<Half>>,
    /// How many streams have begun.
    streams: AtomicU64,
}

#[derive(Debug)]
struct Half {
    source: Source,
    /// In which its sender leads.
    term: u64,
    /// The only stream that may add to it.
    stream: u64,
    state: Vec<u8>,
    touched: Instant,
}

impl Arriving {
    /// Bytes that are here of a state.
    pub(crate) fn arrived(&self, source: &Source) -> u64 {
        let half = self.half();
        let known = half.as_ref().filter(|half| half.source == *source);
        known.map_or(0, |half| half.state.len() as u64)
    }

    /// A stream brings the state from this byte on; gives its number. It takes the place of every
    /// other stream, and of another state, unless that is of a newer leader: raft would not look at
    /// this one any more.
    pub(crate) fn begin(
        &self,
        source: Source,
        term: u64,
        from: u64,
        now: Instant,
    ) -> Result<u64, NotTaken> {
        if source.label.length > STATE_BYTES_MAX {
            return Err(NotTaken::TooLarge(STATE_BYTES_MAX));
        }
        let mut half = self.half();
        if half.as_ref().is_some_and(|half| half.term > term) {
            return Err(NotTaken::Outdated);
        }
        let from = usize::try_from(from).unwrap_or(usize::MAX);
        let known = half.take_if(|half| half.source == source && half.state.len() >= from);
        if known.is_none() && from > 0 {
            return Err(NotTaken::Elsewhere);
        }
        let mut state = known.map(|half| half.state).unwrap_or_default();
        state.truncate(from);
        let stream = self.streams.fetch_add(1, Ordering::Relaxed);
        *half = Some(Half { source, term, stream, state, touched: now });
        Ok(stream)
    }

    /// Adds a piece, with its CRC if the sender gave one.
    pub(crate) fn add(
        &self,
        stream: u64,
        piece: &[u8],
        crc: Option<u32>,
        now: Instant,
    ) -> Result<(), NotTaken> {
        if crc.is_some_and(|crc| crc != crc32c::crc32c(piece)) {
            return Err(NotTaken::Damaged);
        }
        let mut half = self.half();
        let half = half.as_mut().filter(|half| half.stream == stream).ok_or(NotTaken::Elsewhere)?;
        let most = match half.source.label.length {
            0 => STATE_BYTES_MAX,
            length => length,
        };
        if (half.state.len() + piece.len()) as u64 > most {
            return Err(NotTaken::TooLarge(most));
        }
        half.state.extend_from_slice(piece);
        half.touched = now;
        Ok(())
    }

    /// Gives the whole state away. If it is damaged nobody knows where: it is dropped.
    pub(crate) fn finish(&self, stream: u64, crc: u32) -> Result<Vec<u8>, NotTaken> {
        let half = self.half().take_if(|half| half.stream == stream).ok_or(NotTaken::Elsewhere)?;
        if crc32c::crc32c(&half.state) == crc { Ok(half.state) } else { Err(NotTaken::Damaged) }
    }

    /// Drops what nobody has added to for long.
    pub(crate) fn forget_idle(&self, now: Instant) {
        let mut half = self.half();
        if half.as_ref().is_some_and(|half| now.duration_since(half.touched) > IDLE_TIMEOUT) {
            *half = None;
        }
    }

    fn half(&self) -> MutexGuard<'_, Option<Half>> {
        self.half.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATE: &[u8] = b"0123456789";

    fn source(index: u64) -> Source {
        let (length, crc32c) = (STATE.len() as u64, crc32c::crc32c(STATE));
        let label = SnapshotLabel { index, term: 1, length, crc32c };
        Source { member: "m1".into(), label }
    }

    /// Four bytes have arrived; gives the stream that brought them, too.
    fn half_way(now: Instant) -> (Arriving, u64) {
        let arriving = Arriving::default();
        let stream = arriving.begin(source(7), 3, 0, now).unwrap();
        arriving.add(stream, &STATE[..4], Some(crc32c::crc32c(&STATE[..4])), now).unwrap();
        (arriving, stream)
    }

    #[test]
    fn the_next_stream_goes_on_where_one_broke() {
        let now = Instant::now();
        let (arriving, broken) = half_way(now);
        assert_eq!(arriving.arrived(&source(7)), 4);
        assert_eq!(arriving.begin(source(7), 3, 5, now), Err(NotTaken::Elsewhere), "a gap");
        // The leader may have been elected again meanwhile.
        let next = arriving.begin(source(7), 4, 4, now).unwrap();
        let late = arriving.add(broken, &STATE[4..], None, now);
        assert_eq!(late, Err(NotTaken::Elsewhere), "what was on its way in the broken one");
        arriving.add(next, &STATE[4..], None, now).unwrap();
        assert_eq!(arriving.finish(next, source(7).label.crc32c).unwrap(), STATE);
        assert_eq!(arriving.arrived(&source(7)), 0);
    }

    #[test]
    fn what_came_after_the_sender_had_asked_is_not_there_twice() {
        let now = Instant::now();
        let (arriving, broken) = half_way(now);
        arriving.add(broken, &STATE[4..6], None, now).unwrap();
        let next = arriving.begin(source(7), 3, 4, now).unwrap();
        arriving.add(next, &STATE[4..], None, now).unwrap();
        assert_eq!(arriving.finish(next, source(7).label.crc32c).unwrap(), STATE);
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
            let (arriving, stream) = half_way(now);
            assert_eq!(arriving.arrived(&other), 0);
            assert_eq!(arriving.begin(other.clone(), 3, 4, now), Err(NotTaken::Elsewhere));
            assert_eq!(arriving.arrived(&source(7)), 4, "a refusal changes nothing");
            // From its first byte on it takes the other's place.
            arriving.begin(other, 3, 0, now).unwrap();
            assert_eq!(arriving.add(stream, &STATE[4..], None, now), Err(NotTaken::Elsewhere));
            assert_eq!(arriving.finish(stream, label.crc32c), Err(NotTaken::Elsewhere));
        }
    }

    #[test]
    fn a_deposed_leader_does_not_take_the_place_of_the_next() {
        let now = Instant::now();
        let (arriving, _) = half_way(now);
        let deposed = Source { member: "m2".into(), ..source(6) };
        assert_eq!(arriving.begin(deposed, 2, 0, now), Err(NotTaken::Outdated));
        assert_eq!(arriving.arrived(&source(7)), 4);
    }

    #[test]
    fn damage_costs_the_piece_and_where_nobody_knows_the_place_everything() {
        let now = Instant::now();
        let (arriving, stream) = half_way(now);
        let crc = Some(crc32c::crc32c(&STATE[4..]));
        assert_eq!(arriving.add(stream, b"45x789", crc, now), Err(NotTaken::Damaged));
        assert_eq!(arriving.arrived(&source(7)), 4);
        arriving.add(stream, b"45x789", None, now).unwrap();
        assert_eq!(arriving.finish(stream, source(7).label.crc32c), Err(NotTaken::Damaged));
        assert_eq!(arriving.arrived(&source(7)), 0);
    }

    #[test]
    fn it_is_bounded_in_bytes_and_in_time() {
        let now = Instant::now();
        let (arriving, stream) = half_way(now);
        let much = arriving.add(stream, b"456789x", None, now);
        assert_eq!(much, Err(NotTaken::TooLarge(10)), "more than it said");
        let label = SnapshotLabel { length: STATE_BYTES_MAX + 1, ..source(7).label };
        let large = Source { label, ..source(7) };
        let refused = Err(NotTaken::TooLarge(STATE_BYTES_MAX));
        assert_eq!(arriving.begin(large, 3, 0, now), refused);
        arriving.forget_idle(now + IDLE_TIMEOUT);
        assert_eq!(arriving.arrived(&source(7)), 4);
        arriving.forget_idle(now + IDLE_TIMEOUT + Duration::from_secs(1));
        assert_eq!(arriving.arrived(&source(7)), 0);
    }
}
