use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::bail;
use proptest::prelude::*;
use towline_proto::ids::ClusterId;
use towline_proto::v1::SnapshotRecord;

use super::destination::Destination;
use super::format::PART_BYTES;
use super::name::{BackupId, Object};
use super::*;
use crate::keys::MemberFile;
use crate::recovery::MemberData;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const HOUR_MS: u64 = 3_600_000;
const KEY: &str = "a-key-that-protects-only-test-data";

/// A member's machine, with a configuration and a key.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        fs::write(machine.path("key"), KEY).unwrap();
        fs::create_dir(machine.path("backups")).unwrap();
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn load(&self, table: &str) -> Result<Config> {
        let member = format!(
            "data_dir = {:?}\nlisten = '127.0.0.1:0'\nmember_name = 'm1'",
            self.path("data")
        );
        fs::write(self.path("config"), format!("{member}\n[backup]\nkey_file = 'key'\n{table}"))?;
        Config::load(&self.path("config"))
    }

    fn config(&self) -> Config {
        self.load(&format!("directory = {:?}", self.path("backups"))).unwrap()
    }

    fn repository(&self) -> Repository {
        open(&self.config()).unwrap()
    }

    fn file(&self, id: BackupId, object: Object) -> PathBuf {
        self.path("backups").join(id.object_name(object))
    }

    fn files(&self) -> BTreeSet<PathBuf> {
        fs::read_dir(self.path("backups")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

fn write(repository: &Repository, cluster: ClusterId, hour: u64, state: &[u8]) -> Result<BackupId> {
    let member = MemberFile {
        cluster_id: cluster.to_string(),
        member: 1,
        voters: vec![1],
        peers: Vec::new(),
        backup_ms: Some(hour * HOUR_MS),
    };
    let mut data = MemberData { member, keys: Default::default(), log: Default::default() };
    data.log.snapshot = Some(SnapshotRecord { state: state.to_vec(), ..Default::default() });
    Ok(repository.write(data, "m1".into())?.0)
}

/// The files are those of a throwaway cluster, and never change.
#[test]
fn a_golden_backup_is_restored() {
    let machine = Machine::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/backup-1");
    let config = machine.load(&format!("directory = {golden:?}")).unwrap();
    let listed = &list(&config).unwrap()["backups"][0];
    let report = restore(&config, listed["name"].as_str().unwrap()).unwrap();
    assert_eq!(report["cluster_id"], listed["cluster_id"]);
    assert!(report["snapshot"] != 0 && report["last"] != report["snapshot"], "{report}");
    let recovered = crate::recovery::recover(&config, true).unwrap();
    assert_eq!(recovered["review"][0]["names"], json!(["ada"]));
}

#[test]
fn parts_are_encrypted_and_open_only_in_their_place() {
    let machine = Machine::new();
    let repository = machine.repository();
    let state = b"private".repeat(PART_BYTES / 3);
    let id = write(&repository, CLUSTER, 1, &state).unwrap();
    assert!(repository.read(id).unwrap().log.snapshot.unwrap().state == state);
    let first = fs::read(machine.file(id, Object::Part(0))).unwrap();
    assert!(!String::from_utf8_lossy(&first[..4096]).contains("private"));
    fs::write(machine.file(id, Object::Part(1)), first).unwrap();
    assert!(repository.read(id).is_err());
}

#[test]
fn a_changed_truncated_or_renamed_backup_is_refused() {
    let machine = Machine::new();
    let repository = machine.repository();
    let id = write(&repository, CLUSTER, 1, b"state").unwrap();
    let later = BackupId { unix_s: id.unix_s + 1, ..id };
    for object in [Object::Manifest, Object::Part(0)] {
        let path = machine.file(id, object);
        let intact = fs::read(&path).unwrap();
        for position in 0..intact.len() {
            let mut changed = intact.clone();
            changed[position] ^= 1;
            for damaged in [&changed, &intact[..position]] {
                fs::write(&path, damaged).unwrap();
                assert!(repository.read(id).is_err(), "{object:?} at {position}");
            }
        }
        fs::write(&path, &intact).unwrap();
        fs::write(machine.file(later, object), &intact).unwrap();
    }
    assert!(repository.read(id).is_ok() && repository.read(later).is_err());
    assert_eq!(list(&machine.config()).unwrap()["unusable"], 1);
}

/// A destination that fails after a number of changes, or silently truncates what it stores.
struct Faulty {
    inner: Box<dyn Destination>,
    changes_left: Cell<usize>,
    truncates: bool,
}

impl Faulty {
    fn has_failed(&self) -> bool {
        self.changes_left.replace(self.changes_left.get().saturating_sub(1)) == 0
    }
}

impl Destination for Faulty {
    fn list(&self, each: &mut dyn FnMut(&str, u64)) -> Result<()> {
        self.inner.list(each)
    }

    fn get(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>> {
        self.inner.get(name, limit)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        if !self.has_failed() {
            self.inner.put(name, bytes)
        } else if self.truncates {
            self.inner.put(name, bytes[..20].to_vec())
        } else {
            bail!("failed")
        }
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        ensure!(self.truncates || !self.has_failed(), "failed");
        self.inner.delete(names)
    }
}

#[test]
fn a_failure_at_any_step_leaves_only_whole_backups_and_is_cleaned_up() {
    for (changes, truncates) in
        [(0, true), (1, true), (0, false), (1, false), (2, false), (3, false)]
    {
        let machine = Machine::new();
        let healthy = machine.repository();
        write(&healthy, CLUSTER, 1, b"old").unwrap();
        let mut faulty = machine.repository();
        faulty.destination =
            Box::new(Faulty { inner: faulty.destination, changes_left: changes.into(), truncates });
        assert!(write(&faulty, CLUSTER, 2, b"new").and_then(|id| faulty.prune(id, 1)).is_err());

        let mut visible = healthy.list().unwrap();
        visible.retain(|_, objects| name::has_manifest(objects));
        assert!(!visible.is_empty() && visible.keys().all(|id| healthy.read(*id).is_ok()));
        healthy.delete_abandoned(CLUSTER, 9 * HOUR_MS).unwrap();
        healthy.prune(write(&healthy, CLUSTER, 9, b"next").unwrap(), 1).unwrap();
        assert_eq!(machine.files().len(), 2);
    }
}

#[test]
fn only_this_clusters_superseded_files_are_deleted() {
    let machine = Machine::new();
    let repository = machine.repository();
    let neighbour = write(&repository, ClusterId::from_bytes([2; 16]), 1, b"").unwrap();
    fs::write(machine.path("key"), KEY.to_uppercase()).unwrap();
    let other_key = write(&machine.repository(), CLUSTER, 1, b"").unwrap();
    write(&repository, CLUSTER, 1000, b"from a wrong clock").unwrap();
    let verified = write(&repository, CLUSTER, 9, b"").unwrap();
    let part = |id: BackupId| BackupId { random: !id.random, ..id }.object_name(Object::Part(0));
    let add = |name: &str| fs::write(machine.path("backups").join(name), "x").unwrap();
    for name in
        ["notes.new", &part(neighbour), &part(verified), &format!("{}.copy", part(other_key))]
    {
        add(name);
    }
    let kept = machine.files();

    write(&repository, CLUSTER, 2, b"").unwrap();
    add(&format!("{}.new", part(other_key)));
    repository.delete_abandoned(CLUSTER, 10 * HOUR_MS).unwrap();
    repository.prune(verified, 1).unwrap();
    assert_eq!(machine.files(), kept);
}

#[test]
fn only_a_complete_and_current_backup_delays_the_next() {
    let machine = Machine::new();
    let repository = machine.repository();
    let ids = [1, 2, 1000].map(|hour| write(&repository, CLUSTER, hour, b"").unwrap());
    fs::remove_file(machine.file(ids[1], Object::Part(0))).unwrap();
    let newest = repository.newest(CLUSTER, 2 * HOUR_MS).unwrap();
    let is_due = |rotated_ms, now_ms| policy::is_due(newest.as_ref(), 3600, rotated_ms, now_ms);
    assert!(!is_due(0, 2 * HOUR_MS - 1));
    assert!(is_due(0, 2 * HOUR_MS) && is_due(0, 0) && is_due(1, HOUR_MS));
}

#[tokio::test(start_paused = true)]
async fn a_step_that_hangs_fails_and_no_second_one_starts() {
    let machine = Machine::new();
    let worker = schedule::Worker::new(machine.config().backup.unwrap());
    let (_release, released) = std::sync::mpsc::channel::<()>();
    let error = worker.run(move |_| Ok(released.recv()?)).await.unwrap_err();
    assert!(error.to_string().contains("did not finish in 30m"), "{error}");
    let (start, started) = std::sync::mpsc::channel();
    assert!(worker.run(move |_| Ok(start.send(())?)).await.is_err());
    assert!(started.recv().is_err());
}

#[test]
fn invalid_settings_are_named_in_errors() {
    let machine = Machine::new();
    let bucket = "[backup.bucket]\ncredentials_file = 'c'\nurl = 'http://a:hunter2@127.0.0.1:1/b'";
    for (table, expected) in [
        ("", "exactly one"),
        (&format!("directory = '/b'\n{bucket}"), "exactly one"),
        (bucket, "no credentials"),
        ("directory = 'b'", "absolute"),
        (&format!("directory = {:?}", machine.path("data/b")), "outside data_dir"),
        ("keep = 0", "keep must"),
        ("interval_s = 0", "interval_s must"),
        ("interval = '1h'", "interval_s"),
    ] {
        let error = format!("{:#}", machine.load(table).unwrap_err());
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
    fs::write(machine.path("key"), "short").unwrap();
    assert!(list(&machine.config()).unwrap_err().to_string().contains("32 to 256"));
}

proptest! {
    #[test]
    fn members_that_prune_at_once_keep_enough_complete_backups(
        mut history in prop::collection::btree_map(0..30u64, any::<bool>(), 0..20),
        verified in prop::collection::btree_set(0..30u64, 1..4),
        keep in 1..6usize,
    ) {
        let id = |unix_s: &u64| BackupId { unix_s: *unix_s, random: 0, cluster: CLUSTER };
        history.extend(verified.iter().map(|time| (*time, true)));
        let all = history.iter().map(|(time, is_complete)| (id(time), *is_complete)).collect();
        let deleted: Vec<_> =
            verified.iter().flat_map(|time| policy::expired(&all, id(time), keep)).collect();
        let newest = id(verified.last().unwrap());
        prop_assert!(deleted.iter().all(|id| *id < newest));
        let complete = all.range(..=newest).filter(|(_, is_complete)| **is_complete);
        let left = complete.clone().filter(|(id, _)| !deleted.contains(id));
        prop_assert_eq!(left.count(), keep.min(complete.count()));
    }

    #[test]
    fn a_name_parses_only_in_its_exact_form(
        unix_s in 0..250_000_000_000u64,
        random: u32,
        position in 0..62usize,
        inserted in "[^1-9]",
    ) {
        let id = BackupId { unix_s, random, cluster: CLUSTER };
        let mut text = id.object_name(Object::Part(7));
        prop_assert_eq!(name::parse(&text), Some((id, Object::Part(7))));
        text.insert_str(position, &inserted);
        prop_assert_eq!(name::parse(&text), None);
    }
}
