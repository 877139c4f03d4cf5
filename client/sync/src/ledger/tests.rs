//! The ledger's files: their formats, and what is left of them after each kind of crash.

use std::fs;

use tempfile::TempDir;
use towline_filesync::{ContentId, Kind};

use super::copies::LedgerCopy;
use super::state::PART;
use super::*;

fn path(number: usize) -> TreePath {
    TreePath::from_bytes(format!("d/{number}").as_bytes()).unwrap()
}

fn file(number: usize) -> Entry {
    Entry::new(Kind::File, 0o644).with_content(Some(ContentId::of(&number.to_le_bytes())))
}

struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join("state").join(name)
    }

    fn size(&self) -> u64 {
        fs::metadata(self.file(store::FILE)).unwrap().len()
    }

    fn open(&self) -> Ledger {
        let target = SyncTarget { folder: self.0.path().to_owned(), state: self.file("") };
        Ledger::open(&target, || panic!("the lock is free")).unwrap()
    }

    /// Returns a ledger that has saved this many bases.
    fn filled(&self, files: usize) -> Ledger {
        let mut ledger = self.open();
        ledger.begin_tree(vec![1]);
        ledger.take_unknown_past();
        ledger.set_index(Some(v1::FilesIndex { id: vec![1], sequence: 1 }));
        for number in 0..files {
            add(&mut ledger, number);
        }
        ledger.save().unwrap();
        ledger
    }

    /// Returns what a ledger of its own finds in a copy of the files.
    fn reloaded(&self) -> Ledger {
        let copy = Self::new();
        LedgerCopy::read(&self.file("")).unwrap().write(&copy.file("")).unwrap();
        copy.open()
    }

    /// Appends a record to the state file as a release before 0.5.0 does.
    fn append_as_older_client(&self, ledger: &Ledger) {
        let head = v1::SyncState { facts: None, ..ledger.state.saved.head.to_wire() };
        let saved = fs::read(self.file(store::FILE)).unwrap();
        fs::write(self.file(store::FILE), [saved, records::encode(&head)].concat()).unwrap();
    }
}

fn add(ledger: &mut Ledger, number: usize) {
    let remote = Entry::new(Kind::File, 0o644);
    ledger.set_guest(path(number), Some(remote.clone()));
    ledger.set_base(&path(number), file(number), remote);
}

/// Records one of everything.
fn add_facts(ledger: &mut Ledger) {
    ledger.set_origin(&path(0), Origin::Sandbox);
    ledger.drop_base(&path(1), Gap::UploadFailed, Some(file(1)));
    ledger.deletions_mut().files_removed = 3;
    ledger.deletions_mut().kept_by_git.insert(path(2));
    let installed_for = Some(ContentId::of(b"lock file"));
    let installation = Installation { changed_ns: 5, installed_for, ..Installation::default() };
    ledger.set_installation(&path(7), Some(installation));
}

fn is_same(a: &Ledger, b: &Ledger) -> bool {
    a.state.head() == b.state.head()
        && (a.guest(), a.bases(), a.notes()) == (b.guest(), b.bases(), b.notes())
}

#[test]
fn changes_are_appended_until_a_snapshot_is_due() {
    let fixture = Fixture::new();
    let mut ledger = fixture.filled(200);
    let snapshot = fixture.size();
    let mut longest = snapshot;
    for number in 0..200 {
        ledger.remove_base(&path(number));
        let before = fixture.size();
        ledger.save().unwrap();
        assert!(fixture.size() < before + 300, "one change costs no more than itself");
        longest = longest.max(fixture.size());
    }
    assert!(is_same(&fixture.reloaded(), &ledger));
    assert!(longest <= snapshot + snapshot / 2 && fixture.size() < longest);

    let before = fixture.size();
    ledger.save().unwrap();
    assert_eq!(fixture.size(), before, "nothing has changed");
}

#[test]
fn a_large_snapshot_is_valid_only_when_complete() {
    let fixture = Fixture::new();
    let ledger = fixture.filled(2 * PART + 1);
    assert!(is_same(&fixture.reloaded(), &ledger));

    let bytes = fs::read(fixture.file(store::FILE)).unwrap();
    fs::write(fixture.file(store::FILE), &bytes[..bytes.len() - 1]).unwrap();
    assert!(fixture.reloaded().bases().is_empty());
}

#[test]
fn a_torn_record_is_dropped_and_the_ledger_goes_on() {
    for name in [store::FILE, journal::FILE] {
        let fixture = Fixture::new();
        let mut ledger = fixture.filled(20);
        add(&mut ledger, 20);
        if name == store::FILE { ledger.save() } else { ledger.commit() }.unwrap();
        drop(ledger);
        let bytes = fs::read(fixture.file(name)).unwrap();
        fs::write(fixture.file(name), &bytes[..bytes.len() - 1]).unwrap();

        let mut ledger = fixture.open();
        assert_eq!(ledger.bases().len(), 20, "{name}");
        ledger.remove_base(&path(4));
        ledger.commit().unwrap();
        assert!(is_same(&fixture.reloaded(), &ledger), "{name}");
    }
}

#[test]
fn the_journal_has_everything_as_provisional_until_it_is_saved() {
    let fixture = Fixture::new();
    let mut ledger = fixture.filled(20);
    add(&mut ledger, 20);
    add_facts(&mut ledger);
    ledger.announce(Intents::from([(path(3), None), (path(99), None)])).unwrap();

    let mut next = fixture.reloaded();
    assert!(is_same(&next, &ledger));
    assert_eq!(*next.provisional_paths(), BTreeSet::from([path(1), path(20)]));
    assert_eq!(Vec::from_iter(next.take_intents().into_keys()), [path(3)]);

    ledger.end_round().unwrap();
    assert!(fixture.reloaded().take_intents().is_empty());
    ledger.save().unwrap();
    let next = fixture.reloaded();
    assert!(is_same(&next, &ledger) && next.is_saved());
}

#[test]
fn a_client_without_the_journal_finds_no_provisional_base_and_doubts_the_changed_ones() {
    let fixture = Fixture::new();
    let mut ledger = fixture.filled(20);
    ledger.announce(Intents::from([(path(3), None)])).unwrap();
    ledger.remove_base(&path(4));
    add(&mut ledger, 20);
    ledger.end_round().unwrap();

    fs::remove_file(fixture.file(journal::FILE)).unwrap();
    let mut next = fixture.reloaded();
    assert_eq!(next.bases().len(), 20);
    assert_eq!(Vec::from_iter(next.take_intents().into_keys()), [path(3), path(4)]);
}

#[test]
fn a_save_by_an_older_client_voids_the_journal_and_the_notes() {
    let fixture = Fixture::new();
    let mut ledger = fixture.filled(20);
    add_facts(&mut ledger);
    ledger.save().unwrap();
    add(&mut ledger, 20);
    ledger.commit().unwrap();

    fixture.append_as_older_client(&ledger);
    let next = fixture.reloaded();
    assert_eq!((next.bases().len(), next.notes().len(), next.installations().len()), (19, 0, 0));
}

#[test]
fn after_a_reboot_only_flushed_changes_count() {
    for is_suspended in [false, true] {
        let fixture = Fixture::new();
        let mut ledger = fixture.filled(20);
        add(&mut ledger, 20);
        ledger.commit().unwrap();
        if is_suspended {
            ledger.suspend().unwrap();
        }

        let (mut decoded, _) = journal::decode(&fs::read(fixture.file(journal::FILE)).unwrap());
        decoded[0].boot_id = b"an earlier boot".to_vec();
        let bytes: Vec<u8> = decoded.iter().flat_map(records::encode).collect();
        fs::write(fixture.file(journal::FILE), bytes).unwrap();

        let mut next = fixture.reloaded();
        assert_eq!(next.provisional_paths().contains(&path(20)), is_suspended);
        assert_eq!(next.take_forgotten().contains(&path(20)), !is_suspended);
    }
}

#[test]
fn the_files_keep_their_formats() {
    let fixture = Fixture::new();
    let mut ledger = fixture.filled(3);
    add_facts(&mut ledger);
    ledger.save().unwrap();
    add(&mut ledger, 3);
    ledger.announce(Intents::from([(path(2), Some(file(2)))])).unwrap();
    ledger.announce_download(&path(4), file(4)).unwrap();
    ledger.journal().announce_uploads(vec![(path(5), file(5))]).unwrap();
    ledger.end_round().unwrap();
    let names: [&[u8]; 3] = [b"src", b"src/a\nb", b"src/caf\xe9"];
    ledger
        .set_held_deletions(names.map(|name| TreePath::from_bytes(name).unwrap()).into())
        .unwrap();
    ledger.set_pruned(&TreePath::from_bytes(b"lib/.git").unwrap(), true).unwrap();

    // The journal's first record names this boot.
    let journal = fs::read(fixture.file(journal::FILE)).unwrap();
    let journal = &journal[records::first(&journal).unwrap().bytes()..];
    let state = fs::read(fixture.file(store::FILE)).unwrap();
    assert_eq!(state, include_bytes!("../../tests/golden/state-2"));
    assert_eq!(journal, include_bytes!("../../tests/golden/journal-1"));
    assert_eq!(
        fs::read(fixture.file("held-deletions.v1")).unwrap(),
        b"src\0src/a\nb\0src/caf\xe9\0"
    );
    assert_eq!(fs::read(fixture.file("pruned-repositories.v1")).unwrap(), b"lib/.git\0");

    let next = fixture.reloaded();
    assert!(is_same(&next, &ledger) && next.held_deletions() == ledger.held_deletions());
    assert_eq!(next.pruned_repositories(), ledger.pruned_repositories());
}
