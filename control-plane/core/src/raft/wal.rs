//! The write-ahead log. It runs on a `Disk`: real files in production, and a fault-injecting model
//! in the simulator.
//!
//! ```text
//! wal-0000000000000001   header │ record │ record │ … zeros      one writer, appended in order
//! wal-0000000000000002   header │ record │ …
//! snapshot-00000000000003e8                                      newest snapshot of the state
//! ```
//! Each record has a CRC32C, the CRC of the previous record, and the log position that was durable
//! when it was written. Recovery can thus distinguish a tail torn by a crash, which was never
//! acknowledged and is dropped, from corruption before an acknowledged record, which is refused
//! because a member must not vote with an incomplete log. A failed write or sync is fatal.

mod format;
mod recover;

use prost::Message;
use towline_proto::v1::{LogEntry, SnapshotRecord, WalRecord};

use crate::formats::snapshot::Unencoded;
use format::{Position, SegmentHeader, encode_record, segment_name, snapshot_name};

/// Size of a segment file. Segments are zero-filled on creation, so that a sync changes no
/// metadata.
pub const SEGMENT_BYTES: u64 = 16 << 20;

/// The file operations that the log needs, in a flat namespace. All except `write_at` are durable
/// on return.
pub trait Disk {
    /// Lists all file names.
    fn list(&mut self) -> Result<Vec<String>, DiskError>;
    /// Reads a whole file.
    fn read(&mut self, name: &str) -> Result<Vec<u8>, DiskError>;
    /// Atomically creates or replaces a file with `start`, followed by zeros up to `size`.
    fn create(&mut self, name: &str, start: &[u8], size: u64) -> Result<(), DiskError>;
    /// Overwrites a part of a file. Durable only after `sync`.
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Makes earlier writes to a file durable.
    fn sync(&mut self, name: &str) -> Result<(), DiskError>;
    /// Removes a file.
    fn remove(&mut self, name: &str) -> Result<(), DiskError>;

    /// Atomically creates or replaces a file with the parts that `fill` writes. By default they are
    /// collected in memory.
    fn create_in_parts(
        &mut self,
        name: &str,
        fill: impl FnOnce(&mut WritePart<'_>) -> Result<(), DiskError>,
    ) -> Result<(), DiskError>
    where
        Self: Sized,
    {
        let mut bytes = Vec::new();
        fill(&mut |offset, part| {
            let end = offset + part.len();
            bytes.resize(bytes.len().max(end), 0);
            bytes[offset..end].copy_from_slice(part);
            Ok(())
        })?;
        self.create(name, &bytes, bytes.len() as u64)
    }
}

/// A function that writes bytes at an offset of a new file.
pub type WritePart<'a> = dyn FnMut(usize, &[u8]) -> Result<(), DiskError> + 'a;

/// A file operation that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("could not {what} `{name}`: {reason}")]
pub struct DiskError {
    /// The operation.
    pub what: &'static str,
    /// The file name.
    pub name: String,
    /// The operating system's error.
    pub reason: String,
}

/// A failure to open or write the log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Acknowledged data is corrupt.
    #[error(
        "`{file}` is damaged at byte {offset}: {what}. Acknowledged changes may be lost, so this \
         member must not start with it. Remove it and add it again under a new id, or, if it is \
         the only one, restore a backup and `recover` it; an embedded cluster can be started anew \
         with an empty data directory"
    )]
    Damaged {
        /// The file name.
        file: String,
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// The log belongs to another member.
    #[error("the log belongs to member {found}, and this is member {expected}: check `data_dir`")]
    Foreign {
        /// The member id in the log.
        found: u64,
        /// The id of the member that opened it.
        expected: u64,
    },
    /// An earlier write or sync failed, so the contents of the disk are unknown.
    #[error("an earlier write to the log failed: restart this member")]
    Poisoned,
}

/// A segment file, which can be deleted once a snapshot covers all its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Segment {
    number: u64,
    last_index: u64,
}

/// The open log.
#[derive(Debug)]
pub struct Wal<D> {
    disk: D,
    member: u64,
    segment_bytes: u64,
    /// The segments, oldest first. The last one is active.
    segments: Vec<Segment>,
    end: u64,
    chain: u32,
    /// The position before which all records are durable.
    synced: Position,
    snapshot: u64,
    poisoned: bool,
}

/// An opened log and its recovered contents.
pub type Opened<D> = (Wal<D>, crate::raft::recovered::Recovered);

impl<D: Disk> Wal<D> {
    /// Opens a member's log, or creates one on an empty disk.
    pub fn open(disk: D, member: u64) -> Result<Opened<D>, WalError> {
        Self::open_sized(disk, member, SEGMENT_BYTES)
    }

    /// Like `open`, with a custom segment size.
    pub fn open_sized(disk: D, member: u64, segment_bytes: u64) -> Result<Opened<D>, WalError> {
        recover::open(disk, member, segment_bytes)
    }

    /// Appends one record. It is durable after `sync`.
    pub fn append(&mut self, record: &WalRecord) -> Result<(), WalError> {
        self.guarded(|wal| wal.append_record(record))
    }

    /// Makes all appended records durable.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.guarded(Self::sync_segment)
    }

    /// Writes a snapshot next to the log and deletes the previous one.
    pub fn save_snapshot(&mut self, snapshot: &SnapshotRecord) -> Result<(), WalError> {
        self.guarded(|wal| wal.write_snapshot(snapshot))
    }

    /// Registers a snapshot that [`write_snapshot`] wrote through another handle to the same
    /// directory, and deletes the previous one.
    pub fn snapshot_written(&mut self, index: u64) -> Result<(), WalError> {
        self.guarded(|wal| wal.keep_newer_snapshot(index))
    }

    /// Replaces the log by a received snapshot and the entries after it. Durable on return.
    pub fn install(
        &mut self,
        snapshot: &SnapshotRecord,
        mut record: WalRecord,
    ) -> Result<(), WalError> {
        record.restored = snapshot.index;
        self.guarded(|wal| {
            wal.write_snapshot(snapshot)?;
            wal.append_record(&record)?;
            wal.sync_segment()
        })
    }

    /// Drops segments whose entries are all covered by the newest snapshot and by `through`.
    pub fn compact(&mut self, through: u64) -> Result<(), WalError> {
        let through = through.min(self.snapshot);
        self.guarded(|wal| {
            while wal.segments.len() > 1 && wal.segments[0].last_index <= through {
                wal.disk.remove(&segment_name(wal.segments[0].number))?;
                wal.segments.remove(0);
            }
            Ok(())
        })
    }

    /// Returns the disk, for tests and the simulator.
    pub fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Runs a write and poisons the log if it fails. A failed sync may have discarded data, yet
    /// succeed when retried.
    fn guarded(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), WalError>,
    ) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        let result = write(self);
        self.poisoned = result.is_err();
        result
    }

    fn active(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.number)
    }

    fn append_record(&mut self, record: &WalRecord) -> Result<(), WalError> {
        let payload = record.encode_to_vec();
        let size = format::record_size(payload.len());
        // A record that is larger than a segment stays in the current one if that is still empty.
        if self.end + size > self.segment_bytes && self.end > format::HEADER_BYTES {
            self.roll(size)?;
        }

        let (bytes, crc) = encode_record(self.chain, self.synced, &payload);
        self.disk.write_at(&segment_name(self.active()), self.end, &bytes)?;
        self.end += size;
        self.chain = crc;

        if let Some(segment) = self.segments.last_mut() {
            let last = record.entries.last().map_or(0, |entry: &LogEntry| entry.index);
            segment.last_index = segment.last_index.max(last);
        }
        Ok(())
    }

    fn sync_segment(&mut self) -> Result<(), WalError> {
        let segment = self.active();
        self.disk.sync(&segment_name(segment))?;
        self.synced = Position { segment, offset: self.end };
        Ok(())
    }

    /// Starts the next segment. The previous one is synced first, so that a bad record in it is
    /// always corruption, never a torn write.
    fn roll(&mut self, needed: u64) -> Result<(), WalError> {
        self.sync_segment()?;
        self.start_segment(self.active() + 1, needed)
    }

    fn start_segment(&mut self, number: u64, needed: u64) -> Result<(), WalError> {
        let header = SegmentHeader { member: self.member, number, chain: self.chain };
        let size = self.segment_bytes.max(format::HEADER_BYTES + needed);
        self.disk.create(&segment_name(number), &header.encode(), size)?;

        self.segments.push(Segment { number, last_index: 0 });
        self.end = format::HEADER_BYTES;
        self.synced = Position { segment: number, offset: self.end };
        Ok(())
    }

    fn write_snapshot(&mut self, snapshot: &SnapshotRecord) -> Result<(), WalError> {
        write_snapshot(&mut self.disk, snapshot)?;
        self.keep_newer_snapshot(snapshot.index)
    }

    /// Retains only the newer of the current snapshot and the one at `index`.
    fn keep_newer_snapshot(&mut self, index: u64) -> Result<(), WalError> {
        let older = self.snapshot.min(index);
        self.snapshot = self.snapshot.max(index);
        if older != 0 && older != self.snapshot {
            self.disk.remove(&snapshot_name(older))?;
        }
        Ok(())
    }
}

/// Writes a snapshot file that the log finds when it is opened. Meant for a background thread: see
/// [`Wal::snapshot_written`].
pub fn write_snapshot(disk: &mut impl Disk, snapshot: &SnapshotRecord) -> Result<(), DiskError> {
    let bytes = format::encode_snapshot(snapshot);
    disk.create(&snapshot_name(snapshot.index), &bytes, bytes.len() as u64)
}

/// Like [`write_snapshot`], but encodes the state while writing it, so that its encoding is never
/// all in memory. Returns the snapshot's index.
pub fn stream_snapshot(disk: &mut impl Disk, snapshot: Unencoded) -> Result<u64, DiskError> {
    let Unencoded { label, state } = snapshot;
    disk.create_in_parts(&snapshot_name(label.index), |write| {
        // The prefix contains the state's length and CRC, so it is written last, into the space that
        // is left for it here.
        let start = format::snapshot_prefix(&label, 0, 0).len();
        let mut length = 0;
        let mut crc = 0;

        state.stream(|part| {
            let offset = start + length;
            length += part.len();
            crc = crc32c::crc32c_append(crc, part);
            write(offset, part)
        })?;

        write(0, &format::snapshot_prefix(&label, length, crc))
    })?;
    Ok(label.index)
}
