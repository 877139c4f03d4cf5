//! The client's persistent sync state for a sandbox: the base (common ancestor) of each path, and
//! the sandbox's last known tree.
//!
//! The state is one file, readable only by its owner: a snapshot in several records, followed by a
//! log of changes. When the log reaches half the snapshot's size, the file is replaced atomically.
//! Unreadable records are discarded; both trees are then compared by content, which loses nothing.

mod base;
mod tracked_map;
mod unflushed;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message as _;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use towline_filesync::{Entry, TreePath, entry};
use towline_proto::v1;
use towline_system::files::flush_drive;
use towline_system::time::Poll;

use super::link::SyncError;
use crate::memory;
pub(super) use base::Base;
pub(super) use tracked_map::TrackedMap;

/// The file's name in the state directory.
const FILE: &str = "state";

/// The file format version. A file of another version is ignored.
const VERSION: u32 = 2;

/// Maximum wait for the lock held by another `tow`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// Interval between attempts to take the lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Paths of each tree per snapshot record. A large folder takes more memory as one message than as
/// state.
const PART: usize = 4096;

/// Free memory is returned to the system after reading or writing more than this many bytes.
const TRIM_THRESHOLD: u64 = 1 << 20;

/// Before each record: its length (u64, little endian) and the BLAKE3 of its bytes.
const HEADER: usize = 8 + 32;

/// The state other than the sandbox's tree and the bases.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) incarnation: Vec<u8>,
    pub(super) index: Option<v1::FilesIndex>,
    /// Paths ignored locally when the sandbox changed the ignore rules, as older versions stored
    /// them. See `withheld.rs`.
    pub(super) kept_back: BTreeSet<TreePath>,
    /// Paths that were local-only when the sandbox committed.
    pub(super) committed: BTreeSet<TreePath>,
}

/// The state of one sandbox's folder.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) head: Head,
    pub(super) guest: TrackedMap<Entry>,
    pub(super) bases: TrackedMap<Base>,
    /// Paths whose base a killed process may have superseded.
    pub(super) maybe_stale: BTreeSet<TreePath>,
    saved: Saved,
}

/// A summary of the state file's content.
#[derive(Debug, Default)]
struct Saved {
    head: Head,
    /// Size of the snapshot; zero if the file cannot be appended to.
    whole: u64,
    /// Bytes of all records.
    length: u64,
}

impl State {
    /// Discards the tree and the bases, for a new incarnation.
    pub(super) fn reset(&mut self, incarnation: Vec<u8>) {
        self.head.incarnation = incarnation;
        self.head.index = None;
        self.guest.clear();
        self.bases.clear();
    }

    /// Removes the bases recorded since the last save. Returns each path's latest base, followed by
    /// the one that it replaced, if any.
    pub(super) fn take_unsaved_bases(&mut self) -> Vec<(TreePath, Vec<Base>)> {
        let mut taken = Vec::new();
        for path in self.bases.changed().clone() {
            let Some(latest) = self.bases.get(&path) else { continue };
            let versions = std::iter::once(latest).chain(self.bases.replaced(&path));
            taken.push((path.clone(), versions.cloned().collect()));
            self.bases.remove(&path);
        }
        taken
    }

    /// Marks the whole state as saved.
    fn note_saved(&mut self) {
        self.saved.head = self.head.clone();
        if self.bases.is_mostly_new() && self.bases.len() > PART {
            self.compact();
        }
        self.guest.saved();
        self.bases.saved();
    }

    /// Compacts the maps. Incremental insertion leaves B-tree nodes half empty and scatters them
    /// over pages that cannot be released, so all are freed before any is reallocated.
    fn compact(&mut self) {
        let guest = Vec::from_iter(std::mem::take(&mut self.guest));
        let bases = Vec::from_iter(std::mem::take(&mut self.bases));
        memory::trim_malloc();
        self.guest = guest.into_iter().collect();
        self.bases = bases.into_iter().collect();
    }

    pub(super) fn has_unsaved_bases(&self) -> bool {
        !self.bases.changed().is_empty()
    }

    pub(super) fn is_saved(&self) -> bool {
        self.saved.whole > 0
            && self.head == self.saved.head
            && self.guest.changed().is_empty()
            && self.bases.changed().is_empty()
    }
}

/// The locked state directory of a sandbox.
#[derive(Debug)]
pub(super) struct Store {
    directory: PathBuf,
    _lock: File,
}

impl Store {
    /// Opens and locks the directory. Calls `waiting` if the lock is contended.
    pub(super) fn open(directory: &Path, waiting: impl FnOnce()) -> Result<Self, SyncError> {
        Ok(Self { directory: directory.to_owned(), _lock: lock_directory(directory, waiting)? })
    }

    /// Loads the state; empty if the file is missing or invalid.
    pub(super) fn load(&self) -> State {
        let bytes = fs::read(self.file()).unwrap_or_default();
        let mut state = decode(&bytes).unwrap_or_default();
        self.load_unflushed(&bytes, &mut state);
        release_memory(bytes.len() as u64);
        state
    }

    /// Saves the unsaved changes.
    pub(super) fn save(&self, state: &mut State) -> Result<(), SyncError> {
        if state.is_saved() {
            return Ok(());
        }
        let path = self.file();
        let failed = |error| SyncError::local(format!("save `{}`", path.display()))(error);
        let written = match self.add_changes(state).map_err(failed)? {
            Some(added) => {
                state.saved.length += added;
                added
            }
            None => {
                let whole = self.replace(snapshot(state)).map_err(failed)?;
                (state.saved.whole, state.saved.length) = (whole, whole);
                whole
            }
        };
        state.note_saved();
        release_memory(written);
        Ok(())
    }

    /// Appends the changes and returns their size; `None` if a new snapshot is due.
    fn add_changes(&self, state: &State) -> io::Result<Option<u64>> {
        let Saved { whole, length, .. } = state.saved;
        let changed = state.guest.changed().len() + state.bases.changed().len();
        if whole == 0 || changed > (state.guest.len() + state.bases.len()) / 2 {
            return Ok(None);
        }
        let added = record(&changes(state));
        let pays = length - whole + added.len() as u64 <= whole / 2;
        let is_added = pays && self.append(length, &added, Durability::PowerLoss)?;
        Ok(is_added.then_some(added.len() as u64))
    }

    /// Writes an intent record, in case this process is killed before it saves: the withheld paths,
    /// and that these paths are about to change. Otherwise a reverted edit would look unchanged and
    /// be overwritten by the sandbox's copy.
    ///
    /// The record is not flushed: after a power failure the files are equally old.
    pub(super) fn write_intent<'a>(
        &self,
        state: &mut State,
        paths: impl IntoIterator<Item = &'a TreePath>,
    ) -> Result<(), SyncError> {
        let saved = paths.into_iter().filter(|path| state.bases.is_saved(path));
        let paths: Vec<TreePath> = saved.cloned().collect();
        let now = &state.head;
        let noted = &mut state.saved.head;
        if now.committed != noted.committed {
            noted.committed.clone_from(&now.committed);
        } else if paths.is_empty() {
            return Ok(());
        }
        let failed = |error| SyncError::local(format!("save `{}`", self.file().display()))(error);
        let noted = v1::SyncState {
            bases: paths
                .iter()
                .map(|path| v1::SyncBase {
                    doubtful: true,
                    ..base_to_wire(path, state.bases.get(path))
                })
                .collect(),
            ..head(&state.saved.head)
        };
        let note = record(&noted);
        if state.saved.whole > 0
            && self.append(state.saved.length, &note, Durability::ProcessCrash).map_err(failed)?
        {
            state.saved.length += note.len() as u64;
            paths.into_iter().for_each(|path| state.bases.unsaved(path));
        } else {
            // The file cannot be appended to. The next save writes the rest, including the tree
            // that the index refers to.
            state.saved.head.index = None;
            let length = self.replace([head(&state.saved.head)]).map_err(failed)?;
            (state.saved.whole, state.saved.length) = (length, length);
            state.guest.all_unsaved();
            state.bases.all_unsaved();
        }
        Ok(())
    }

    /// Appends a record. Returns false if the file is missing or has an unexpected length.
    fn append(&self, length: u64, record: &[u8], durability: Durability) -> io::Result<bool> {
        let mut file = match File::options().append(true).open(self.file()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        };
        if file.metadata()?.len() != length {
            return Ok(false);
        }
        file.write_all(record)?;
        if durability == Durability::PowerLoss {
            flush_drive(&file)?;
        }
        Ok(true)
    }

    /// Replaces the file with one record per message and returns its size.
    fn replace(&self, messages: impl IntoIterator<Item = v1::SyncState>) -> io::Result<u64> {
        let path = self.file();
        let new = path.with_extension("new");
        let mut file =
            File::options().create(true).truncate(true).write(true).mode(0o600).open(&new)?;
        let mut length = 0;
        for message in messages {
            let record = record(&message);
            file.write_all(&record)?;
            length += record.len() as u64;
        }
        flush_drive(&file)?;
        fs::rename(&new, &path)?;
        Ok(length)
    }

    fn file(&self) -> PathBuf {
        self.directory.join(FILE)
    }
}

/// Reads the saved head in a state directory, without its lock.
pub(super) fn saved_head(directory: &Path) -> Option<Head> {
    decode(&fs::read(directory.join(FILE)).ok()?).map(|state| state.head)
}

/// Creates a directory and locks it exclusively until the returned file is closed.
pub(super) fn lock_directory(directory: &Path, waiting: impl FnOnce()) -> Result<File, SyncError> {
    let shown = directory.display();
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(SyncError::local(format!("create `{shown}`")))?;
    let lock = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(directory.join("lock"))
        .map_err(SyncError::local(format!("open the lock in `{shown}`")))?;
    wait_for_lock(&lock, waiting)?;
    Ok(lock)
}

fn wait_for_lock(lock: &File, waiting: impl FnOnce()) -> Result<(), SyncError> {
    let poll = Poll::new(LOCK_TIMEOUT, LOCK_POLL_INTERVAL);
    let mut waiting = Some(waiting);
    loop {
        match flock(lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK | Errno::INTR) => {}
            Err(error) => return Err(SyncError::local("lock the sync state")(error.into())),
        }
        if let Some(waiting) = waiting.take() {
            waiting();
        }
        if !poll.pause() {
            return Err(SyncError::Busy(LOCK_TIMEOUT));
        }
    }
}

/// Returns the records of a snapshot. The last one has no paths but the head, without which the
/// others are invalid.
fn snapshot(state: &State) -> impl Iterator<Item = v1::SyncState> {
    let mut guest = state.guest.iter().map(|(path, entry)| entry.to_wire(path));
    let mut bases = state.bases.iter().map(move |(path, base)| v1::SyncBase {
        doubtful: state.maybe_stale.contains(path),
        ..base_to_wire(path, Some(base))
    });
    let parts = std::iter::from_fn(move || {
        let part = v1::SyncState {
            version: VERSION,
            guest: guest.by_ref().take(PART).collect(),
            bases: bases.by_ref().take(PART).collect(),
            ..v1::SyncState::default()
        };
        has_paths(&part).then_some(part)
    });
    parts.chain([head(&state.head)])
}

fn has_paths(message: &v1::SyncState) -> bool {
    !message.guest.is_empty() || !message.bases.is_empty()
}

fn changes(state: &State) -> v1::SyncState {
    let guest = state.guest.changed().iter();
    let bases = state.bases.changed().iter();
    v1::SyncState {
        guest: guest.map(|path| entry::to_wire(path, state.guest.get(path))).collect(),
        bases: bases
            .map(|path| v1::SyncBase {
                doubtful: state.maybe_stale.contains(path),
                ..base_to_wire(path, state.bases.get(path))
            })
            .collect(),
        ..head(&state.head)
    }
}

fn head(head: &Head) -> v1::SyncState {
    v1::SyncState {
        version: VERSION,
        incarnation: head.incarnation.clone(),
        index: head.index.clone(),
        kept_back: head.kept_back.iter().map(towline_filesync::wire::path).collect(),
        committed: head.committed.iter().map(towline_filesync::wire::path).collect(),
        ..v1::SyncState::default()
    }
}

/// The worst failure that an appended record must survive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    ProcessCrash,
    PowerLoss,
}

fn base_to_wire(path: &TreePath, base: Option<&Base>) -> v1::SyncBase {
    v1::SyncBase {
        laptop: Some(entry::to_wire(path, base.map(Base::laptop).as_ref())),
        guest: Some(entry::to_wire(path, base.map(Base::guest).as_ref())),
        doubtful: false,
    }
}

fn record(message: &v1::SyncState) -> Vec<u8> {
    let body = message.encode_to_vec();
    let mut record = Vec::with_capacity(HEADER + body.len());
    record.extend((body.len() as u64).to_le_bytes());
    record.extend(blake3::hash(&body).as_bytes());
    record.extend(body);
    record
}

/// Decodes records up to the end of the file or the first corrupt one. The older state is still
/// valid, but nothing may be appended after the corruption.
fn decode(bytes: &[u8]) -> Option<State> {
    let mut state = State::default();
    let mut rest = bytes;
    while let Some((message, length)) = first_record(rest) {
        let is_part = message.incarnation.is_empty() && has_paths(&message);
        apply(&mut state, message)?;
        rest = &rest[length..];
        state.saved.length += length as u64;
        if state.saved.whole == 0 && !is_part {
            state.saved.whole = state.saved.length;
        }
    }
    if state.saved.whole == 0 {
        return None;
    }
    if !rest.is_empty() {
        state.saved.whole = 0;
    }
    state.note_saved();
    Some(state)
}

fn first_record(bytes: &[u8]) -> Option<(v1::SyncState, usize)> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_at_checked(32)?;
    let body = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    if blake3::hash(body).as_bytes() != sum {
        return None;
    }
    let message = v1::SyncState::decode(body).ok()?;
    (message.version == VERSION).then_some((message, HEADER + body.len()))
}

/// Decodes saved paths; `None` if one is invalid.
pub(super) fn paths(paths: &[v1::FilesPath]) -> Option<BTreeSet<TreePath>> {
    paths.iter().map(|path| TreePath::from_components(&path.path).ok()).collect()
}

fn apply(state: &mut State, message: v1::SyncState) -> Option<()> {
    state.head = Head {
        incarnation: message.incarnation,
        index: message.index,
        kept_back: paths(&message.kept_back)?,
        committed: paths(&message.committed)?,
    };
    for entry in message.guest {
        let (path, entry) = Entry::from_wire(entry).ok()?;
        state.guest.set(path, entry);
    }
    for base in message.bases {
        let (path, laptop) = Entry::from_wire(base.laptop?).ok()?;
        let (_, guest) = Entry::from_wire(base.guest?).ok()?;
        if base.doubtful {
            state.maybe_stale.insert(path.clone());
        } else {
            state.maybe_stale.remove(&path);
        }
        state.bases.set(path, laptop.zip(guest).map(|(laptop, guest)| Base::new(laptop, guest)));
    }
    Some(())
}

/// Releases the memory used to read or write this many bytes.
fn release_memory(bytes: u64) {
    if bytes > TRIM_THRESHOLD {
        memory::trim_malloc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use towline_filesync::{ContentId, Kind};

    fn path(number: usize) -> TreePath {
        TreePath::from_bytes(format!("d/{number}").as_bytes()).unwrap()
    }

    fn filled(store: &Store, entries: usize) -> State {
        let mut state = store.load();
        let entry = Entry::new(Kind::File, 0o644);
        for number in 0..entries {
            state.guest.insert(path(number), entry.clone());
            let laptop = entry.clone().with_content(Some(ContentId::of(&number.to_le_bytes())));
            let base = Base::new(laptop, entry.clone());
            state.bases.insert(path(number), base);
        }
        state.head.incarnation = vec![1];
        state.head.index = Some(v1::FilesIndex { id: vec![1], sequence: 1 });
        store.save(&mut state).unwrap();
        state
    }

    fn same(a: &State, b: &State) -> bool {
        a.head == b.head && *a.guest == *b.guest && *a.bases == *b.bases
    }

    #[test]
    fn changes_are_appended_until_a_snapshot_is_due() {
        let scratch = tempfile::tempdir().unwrap();
        let store =
            Store::open(&scratch.path().join("a/b"), || panic!("the lock is free")).unwrap();
        let mut state = filled(&store, 200);
        let size = || fs::metadata(store.file()).unwrap().len();
        let whole = size();
        let mut longest = whole;
        for number in 0..200 {
            state.bases.remove(&path(number));
            state.guest.insert(path(number), Entry::new(Kind::Directory, 0o700));
            let before = size();
            store.save(&mut state).unwrap();
            assert!(size() < before + 300, "one change costs no more than itself");
            longest = longest.max(size());
            assert!(same(&store.load(), &state));
        }
        assert!(longest <= whole + whole / 2 && size() < longest, "{whole} {longest}");
        let before = size();
        store.save(&mut state).unwrap();
        assert_eq!(size(), before, "nothing changed");
    }

    #[test]
    fn a_large_snapshot_is_valid_only_when_complete() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(scratch.path(), || panic!("the lock is free")).unwrap();
        let all = 2 * PART + 1;
        let saved = filled(&store, all);
        assert!(saved.bases.values().all(|base| base.laptop().content().is_some()));
        let whole = fs::read(store.file()).unwrap();
        let mut state = store.load();
        assert_eq!((state.guest.len(), state.bases.len()), (all, all));
        state.bases.remove(&path(3));
        store.save(&mut state).unwrap();
        let added = fs::metadata(store.file()).unwrap().len() - whole.len() as u64;
        assert!((1..300).contains(&added), "{added}: the change is appended");
        assert!(same(&store.load(), &state));
        // Without the last record, the others belong to no known tree.
        fs::write(store.file(), &whole[..whole.len() - 1]).unwrap();
        assert!(same(&store.load(), &State::default()));
    }

    #[test]
    fn intent_records_mark_bases_as_possibly_stale() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(scratch.path(), || panic!("the lock is free")).unwrap();
        let mut state = filled(&store, 20);
        store.write_intent(&mut state, [&path(3), &path(99)]).unwrap();
        let size = fs::metadata(store.file()).unwrap().len();
        store.write_intent(&mut state, [&path(3)]).unwrap();
        assert_eq!(fs::metadata(store.file()).unwrap().len(), size, "once is enough");
        let mut next = store.load();
        assert_eq!(next.maybe_stale, BTreeSet::from([path(3)]));
        next.bases.remove(&path(4));
        store.save(&mut next).unwrap();
        assert_eq!(store.load().maybe_stale, next.maybe_stale, "until it is verified");
        // It was not changed after all.
        assert!(!state.is_saved());
        store.save(&mut state).unwrap();
        assert!(same(&store.load(), &state) && state.bases.contains_key(&path(3)));

        fs::remove_file(store.file()).unwrap();
        state.head.committed.insert(path(5));
        store.write_intent(&mut state, []).unwrap();
        let next = store.load();
        assert_eq!((next.head.committed.len(), next.bases.len()), (1, 0), "what stays is known");
        assert_eq!(next.head.index, None, "its tree is not");
        store.save(&mut state).unwrap();
        assert!(same(&store.load(), &state));
    }

    #[test]
    fn corruption_discards_later_records_and_prevents_appending() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(scratch.path(), || panic!("the lock is free")).unwrap();
        let mut state = filled(&store, 20);
        let whole = fs::read(store.file()).unwrap().len();
        state.bases.remove(&path(3));
        store.save(&mut state).unwrap();
        let mut bytes = fs::read(store.file()).unwrap();
        bytes.pop();
        fs::write(store.file(), &bytes).unwrap();
        let mut torn = store.load();
        assert_eq!((torn.bases.len(), torn.guest.len()), (20, 20), "the whole record still counts");
        torn.bases.remove(&path(4));
        store.save(&mut torn).unwrap();
        assert!(same(&store.load(), &torn));
        bytes[whole / 2] ^= 1;
        fs::write(store.file(), &bytes).unwrap();
        assert!(same(&store.load(), &State::default()));
    }
}
