//! Tests of log recovery after truncation, torn writes, corruption and reordering at every byte.

use std::collections::BTreeMap;

use super::*;
use crate::raft::wal::DiskError;

/// In-memory files. Every write is durable, and the tests corrupt the bytes directly.
#[derive(Debug, Clone, Default)]
struct Memory {
    files: BTreeMap<String, Vec<u8>>,
    fail_sync: bool,
    /// Whether there was a write since the last sync.
    unsynced: bool,
}

impl Disk for Memory {
    fn list(&mut self) -> Result<Vec<String>, DiskError> {
        Ok(self.files.keys().cloned().collect())
    }

    fn read(&mut self, name: &str) -> Result<Vec<u8>, DiskError> {
        Ok(self.files[name].clone())
    }

    fn create(&mut self, name: &str, start: &[u8], size: u64) -> Result<(), DiskError> {
        let mut bytes = start.to_vec();
        bytes.resize(usize::try_from(size).unwrap(), 0);
        self.files.insert(name.to_owned(), bytes);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let file = self.files.get_mut(name).unwrap();
        let at = usize::try_from(offset).unwrap();
        file[at..at + bytes.len()].copy_from_slice(bytes);
        self.unsynced = true;
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), DiskError> {
        if self.fail_sync {
            return Err(DiskError { what: "sync", name: name.into(), reason: "EIO".into() });
        }
        self.unsynced = false;
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), DiskError> {
        self.files.remove(name);
        Ok(())
    }
}

const SEGMENT: u64 = 2048;

fn open(disk: &Memory) -> Result<Opened<Memory>, WalError> {
    Wal::open_sized(disk.clone(), 1, SEGMENT)
}

fn record(index: u64) -> WalRecord {
    let data = vec![b'x'; usize::try_from(index % 40).unwrap()].into();
    let entry = LogEntry { index, term: 1, kind: 0, data, ..Default::default() };
    let hard_state = Some(HardState { term: 1, vote: 1, commit: index - 1 });
    WalRecord { entries: vec![entry], hard_state, restored: 0 }
}

/// Returns a log with entries 1 to `n`, each synced.
fn log_of(n: u64) -> Memory {
    let (mut wal, _) = open(&Memory::default()).unwrap();
    for index in 1..=n {
        wal.append(&record(index)).unwrap();
        wal.sync().unwrap();
    }
    wal.disk_mut().clone()
}

fn last_of(recovered: &Recovered) -> u64 {
    recovered.entries.last().map_or(0, |entry| entry.index)
}

#[test]
fn records_round_trip_across_segments() {
    let disk = log_of(100);
    assert!(disk.files.len() > 3);
    let (mut wal, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries.len(), 100);
    assert_eq!(recovered.hard_state.commit, 99);
    wal.append(&record(101)).unwrap();
    wal.sync().unwrap();
    let (_, recovered) = open(wal.disk_mut()).unwrap();
    assert_eq!(last_of(&recovered), 101);
}

#[test]
fn truncation_at_any_byte_loses_only_the_tail() {
    for keep in [1, 10] {
        let before = log_of(keep);
        let after = log_of(keep + 1);
        let name = segment_name(1);
        let old = &before.files[&name];
        let new = &after.files[&name];
        let start = (0..new.len()).find(|at| old[*at] != new[*at]).unwrap();
        let end = (0..new.len()).rfind(|at| new[*at] != 0).unwrap() + 1;
        for cut in start..=end {
            for garbage in [0u8, 0xff] {
                let mut disk = after.clone();
                let file = disk.files.get_mut(&name).unwrap();
                let filled = file.len().min(cut + 64);
                file[cut..].fill(0);
                file[cut..filled].fill(garbage);
                let (mut wal, recovered) = open(&disk).unwrap();
                // A record is intact once its last byte before the padding is present.
                let whole = cut >= end;
                assert_eq!(last_of(&recovered), keep + u64::from(whole), "cut at {cut}");
                let next = last_of(&recovered) + 1;
                wal.append(&record(next)).unwrap();
                wal.sync().unwrap();
                let (_, again) = open(wal.disk_mut()).unwrap();
                assert_eq!(last_of(&again), next, "cut at {cut}");
            }
        }
    }
}

#[test]
fn a_changed_byte_below_an_acknowledged_record_is_refused() {
    let disk = log_of(20);
    let name = segment_name(1);
    let (_, whole) = open(&disk).unwrap();
    // No later record proves that the newest was acknowledged, so corruption in it counts as a torn
    // tail.
    let before = &log_of(19).files[&name];
    let after = &disk.files[&name];
    let newest = (0..after.len()).find(|at| before[*at] != after[*at]).unwrap();
    for at in 0..newest {
        let mut disk = disk.clone();
        disk.files.get_mut(&name).unwrap()[at] ^= 0x10;
        match open(&disk) {
            Err(WalError::Damaged { .. }) => {}
            Err(other) => panic!("byte {at}: {other}"),
            // The checksum does not cover padding between records.
            Ok((_, recovered)) => assert_eq!(recovered, whole, "byte {at}"),
        }
    }
    let mut disk = disk;
    disk.files.get_mut(&name).unwrap()[60] ^= 1;
    let message = open(&disk).unwrap_err().to_string();
    assert!(message.contains("under a new id"), "{message}");
}

#[test]
fn a_write_torn_in_its_middle_is_a_torn_tail() {
    // Of three unsynced records, the disk persisted the last and lost the first.
    let (mut wal, _) = open(&log_of(5)).unwrap();
    let before = wal.disk_mut().clone();
    for index in 6..=8 {
        wal.append(&record(index)).unwrap();
    }
    let mut disk = wal.disk_mut().clone();
    let name = segment_name(1);
    let old = &before.files[&segment_name(1)];
    let file = disk.files.get_mut(&name).unwrap();
    let start = (0..file.len()).find(|at| old[*at] != file[*at]).unwrap();
    file[start..start + 40].fill(0);
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(last_of(&recovered), 5);
}

#[test]
fn a_missing_segment_and_a_damaged_snapshot_are_refused() {
    let mut disk = log_of(100);
    disk.files.remove(&segment_name(2));
    assert!(matches!(open(&disk), Err(WalError::Damaged { .. })));
    let (mut wal, _) = open(&log_of(3)).unwrap();
    let snapshot = SnapshotRecord { index: 2, term: 1, ..Default::default() };
    wal.save_snapshot(&snapshot).unwrap();
    let mut disk = wal.disk_mut().clone();
    disk.files.get_mut(&snapshot_name(2)).unwrap()[21] ^= 1;
    assert!(open(&disk).unwrap_err().to_string().contains("checksum"));
    assert!(matches!(
        Wal::open_sized(log_of(1), 2, SEGMENT),
        Err(WalError::Foreign { found: 1, expected: 2 })
    ));
}

#[test]
fn compaction_deletes_covered_segments() {
    let (mut wal, _) = open(&log_of(100)).unwrap();
    for index in [50, 90] {
        wal.save_snapshot(&SnapshotRecord { index, term: 1, ..Default::default() }).unwrap();
        wal.compact(index).unwrap();
    }
    let disk = wal.disk_mut().clone();
    assert!(disk.files.len() < log_of(100).files.len());
    assert!(!disk.files.contains_key(&snapshot_name(50)));
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.snapshot.map(|s| s.index), Some(90));
    assert_eq!(recovered.entries.first().map(|e| e.index), Some(91));
    assert_eq!(recovered.entries.last().map(|e| e.index), Some(100));
}

#[test]
fn installed_snapshot_replaces_the_log() {
    let (mut wal, _) = open(&log_of(10)).unwrap();
    let snapshot = SnapshotRecord { index: 7, term: 3, ..Default::default() };
    let hard_state = Some(HardState { term: 3, vote: 0, commit: 7 });
    wal.install(&snapshot, WalRecord { hard_state, ..Default::default() }).unwrap();
    let (_, recovered) = open(wal.disk_mut()).unwrap();
    assert!(recovered.entries.is_empty(), "entries 8 to 10 were another history");
    assert_eq!(recovered.hard_state.term, 3);
}

#[test]
fn overwritten_entries_stay_overwritten() {
    let (mut wal, _) = open(&log_of(10)).unwrap();
    let mut newer = record(4);
    newer.entries[0].term = 2;
    wal.append(&newer).unwrap();
    wal.sync().unwrap();
    let (_, recovered) = open(wal.disk_mut()).unwrap();
    assert_eq!(last_of(&recovered), 4);
    assert_eq!(recovered.entries[3].term, 2);
}

#[test]
fn a_failed_sync_is_final() {
    let (mut wal, _) = open(&log_of(1)).unwrap();
    wal.disk_mut().fail_sync = true;
    wal.append(&record(2)).unwrap();
    assert!(matches!(wal.sync(), Err(WalError::Disk(_))));
    wal.disk_mut().fail_sync = false;
    assert_eq!(wal.sync(), Err(WalError::Poisoned));
    assert_eq!(wal.append(&record(3)), Err(WalError::Poisoned));
}

#[test]
fn open_syncs_records_of_a_killed_process() {
    let (mut killed, _) = open(&log_of(3)).unwrap();
    killed.append(&record(4)).unwrap();
    assert!(killed.disk_mut().unsynced);
    let (mut next, recovered) = open(killed.disk_mut()).unwrap();
    assert_eq!(last_of(&recovered), 4);
    assert!(!next.disk_mut().unsynced, "a power cut would take an acknowledged entry");
}

#[test]
fn a_streamed_snapshot_holds_the_same_message_as_an_encoded_one() {
    use towline_proto::v1::{AuditEntry, DedupRecord, StateSnapshot};

    use crate::formats::snapshot::{self, Frozen, Unencoded};

    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/golden");
    for (file, count) in std::fs::read_dir(golden).unwrap().zip(0u64..) {
        let bytes = std::fs::read(file.unwrap().path()).unwrap();
        // Enlarge the state, so that it takes a varying number of parts.
        let mut message = StateSnapshot::decode(&bytes[..]).unwrap();
        let keys = (0..count * 20).map(|key| key.to_be_bytes().repeat(100));
        message.dedup.extend(keys.map(|key| DedupRecord { key, ..Default::default() }));
        if let Some(audit) = &mut message.audit {
            let next = audit.dropped_sequence + audit.entries.len() as u64 + 1;
            let entry = |sequence| AuditEntry { sequence, ..Default::default() };
            audit.entries.extend((next..next + 200).map(entry));
        }
        let state = snapshot::decode(1, &message.encode_to_vec()).unwrap();

        let mut disk = log_of(3);
        let label = SnapshotRecord { index: 2, term: 1, ..Default::default() };
        let unencoded = Unencoded { label: label.clone(), state: Frozen::of(&state) };
        assert_eq!(crate::raft::wal::stream_snapshot(&mut disk, unencoded), Ok(2));
        let mut read = open(&disk).unwrap().1.snapshot.unwrap();
        let streamed = std::mem::take(&mut read.state);
        assert_eq!(read, label);
        let encoded = snapshot::encode(&state);
        assert_eq!(StateSnapshot::decode(&streamed[..]), StateSnapshot::decode(&encoded[..]));
        assert_eq!(snapshot::decode(2, &streamed).unwrap(), state);
    }
}
