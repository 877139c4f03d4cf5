//! The state file, which has the state as of the last flush of both disks.
//!
//! It is readable only by its owner, and consists of a snapshot in several records, followed by a
//! log of changes. When the log reaches half the snapshot's size, the file is replaced atomically.
//! Unreadable records are discarded. Both trees are then compared by content, which loses nothing.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message as _;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use towline_filesync::{TreePath, entry};
use towline_proto::v1;
use towline_system::files::flush_drive;
use towline_system::memory;
use towline_system::time::Poll;

use super::base::Base;
use super::crashes;
use super::doubts::Intents;
use super::facts::Note;
use super::records::{self, base_from_wire, base_to_wire};
use super::state::{Head, PART, Saved, State, VERSION};
use crate::error::SyncError;

/// The file's name in the state directory.
pub(super) const FILE: &str = "state";

/// The file that a session locks, in the state directory.
pub(super) const LOCK_FILE: &str = "lock";

/// Maximum wait for another `tow` to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// Interval between attempts to take the lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Free memory is returned to the system after reading or writing more than this many bytes.
const TRIM_THRESHOLD: u64 = 1 << 20;

/// The locked state directory of a sandbox.
#[derive(Debug)]
pub(super) struct Store {
    directory: PathBuf,
    _lock: File,
}

/// The worst failure that an appended record must survive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    ProcessCrash,
    PowerLoss,
}

impl Store {
    /// Opens and locks the directory. Calls `waiting` if the lock is contended.
    pub(super) fn open(directory: &Path, waiting: impl FnOnce()) -> Result<Self, SyncError> {
        Ok(Self { directory: directory.to_owned(), _lock: lock_directory(directory, waiting)? })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the state and the file's bytes. The state is empty if the file is missing or invalid.
    pub(super) fn load(&self, intents: &mut Intents) -> (State, Vec<u8>) {
        let bytes = fs::read(self.file()).unwrap_or_default();
        (decode(&bytes, intents).unwrap_or_default(), bytes)
    }

    /// Saves the unsaved changes. The bases of `intents` are marked as doubtful.
    pub(super) fn save(&self, state: &mut State, intents: &Intents) -> Result<(), SyncError> {
        if state.is_saved() {
            return Ok(());
        }

        let bytes_written = self.write_changes(state, intents).map_err(self.failure())?;
        state.saved.doubtful = intents.keys().cloned().collect();
        state.note_saved();
        release_memory(bytes_written);
        Ok(())
    }

    /// Appends the changes, or writes a new snapshot if that is due. Returns the bytes written.
    fn write_changes(&self, state: &mut State, intents: &Intents) -> io::Result<u64> {
        let Saved { snapshot_bytes, bytes, .. } = state.saved;
        let changed = state.guest.changed().len() + state.bases.changed().len();
        if snapshot_bytes > 0 && changed <= (state.guest.len() + state.bases.len()) / 2 {
            let record = records::encode(&changes(state, intents));
            let is_log_short = bytes - snapshot_bytes + record.len() as u64 <= snapshot_bytes / 2;
            if is_log_short && self.append(bytes, &record, Durability::PowerLoss)? {
                state.saved.add(&record[8..records::HEADER_BYTES], record.len());
                return Ok(record.len() as u64);
            }
        }

        state.saved = self.replace(snapshot(state, intents))?;
        Ok(state.saved.bytes)
    }

    /// Marks saved bases as doubtful, because their paths are about to change.
    ///
    /// The journal says the same in more detail. This is for readers that have none: an older client,
    /// or this one after a power failure. To them, a reverted edit would otherwise look unchanged,
    /// and the other side's version would overwrite it.
    ///
    /// Returns false if the file could not be extended, and has been emptied instead.
    pub(super) fn mark_doubtful(
        &self,
        state: &mut State,
        bases: &[(TreePath, Base)],
    ) -> Result<bool, SyncError> {
        let doubtful = bases
            .iter()
            .map(|(path, base)| v1::SyncBase { doubtful: true, ..base_to_wire(path, Some(base)) });
        let head = state.saved.head.to_wire();
        let record =
            records::encode(&v1::SyncState { bases: doubtful.collect(), is_intent: true, ..head });

        if state.saved.snapshot_bytes > 0 {
            let appended = self.append(state.saved.bytes, &record, Durability::ProcessCrash);
            if appended.map_err(self.failure())? {
                state.saved.bytes += record.len() as u64;
                return Ok(true);
            }
        }

        // The emptied file has neither the sandbox's tree nor, therefore, its index. The next save
        // writes everything again.
        let mut head = Head { index: None, ..state.saved.head.clone() };
        head.facts.has_unknown_past = true;
        state.saved = self.replace([head.to_wire()]).map_err(self.failure())?;
        state.saved.head = head;
        state.note_lost_file();
        Ok(false)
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

        crashes::write(&self.directory, || file.write_all(record))?;
        if durability == Durability::PowerLoss {
            flush_drive(&file)?;
        }
        Ok(true)
    }

    /// Replaces the file with one record per message, and returns its summary without the head.
    fn replace(&self, messages: impl IntoIterator<Item = v1::SyncState>) -> io::Result<Saved> {
        let path = self.file();
        let new = path.with_extension("new");
        let mut file =
            File::options().create(true).truncate(true).write(true).mode(0o600).open(&new)?;

        let mut saved = Saved::default();
        for message in messages {
            let record = records::encode(&message);
            file.write_all(&record)?;
            saved.add(&record[8..records::HEADER_BYTES], record.len());
        }
        saved.snapshot_bytes = saved.bytes;

        flush_drive(&file)?;
        crashes::write(&self.directory, || fs::rename(&new, &path))?;
        Ok(saved)
    }

    pub(super) fn file(&self) -> PathBuf {
        self.directory.join(FILE)
    }

    fn failure(&self) -> impl FnOnce(io::Error) -> SyncError {
        SyncError::local(format!("save `{}`", self.file().display()))
    }
}

impl Saved {
    /// Accounts for a record that is not an intent.
    fn add(&mut self, checksum: &[u8], bytes: usize) {
        self.digest = blake3::Hasher::new().update(&self.digest).update(checksum).finalize().into();
        self.bytes += bytes as u64;
    }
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
        .open(directory.join(LOCK_FILE))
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

/// Returns the records of a snapshot. The last one has the head, without which the others are
/// invalid.
fn snapshot(state: &State, intents: &Intents) -> impl Iterator<Item = v1::SyncState> {
    let mut guest = state.guest.iter().map(|(path, entry)| entry.to_wire(path));
    let mut bases = state.bases.keys().map(|path| marked_base(state, intents, path));
    let parts = std::iter::from_fn(move || {
        let part = v1::SyncState {
            version: VERSION,
            guest: guest.by_ref().take(PART).collect(),
            bases: bases.by_ref().take(PART).collect(),
            ..v1::SyncState::default()
        };
        if has_paths(&part) { Some(part) } else { None }
    });

    let notes = state.notes.iter().map(|(path, note)| Note::to_wire(path, Some(note)));
    parts.chain([v1::SyncState { notes: notes.collect(), ..state.head().to_wire() }])
}

fn has_paths(message: &v1::SyncState) -> bool {
    !message.guest.is_empty() || !message.bases.is_empty()
}

/// Returns the changes since the last save.
pub(super) fn changes(state: &State, intents: &Intents) -> v1::SyncState {
    let guest = state.guest.changed().iter();
    let bases = state.bases.changed().union(&state.saved.doubtful);
    let notes = state.notes.changed().iter();
    v1::SyncState {
        guest: guest.map(|path| entry::to_wire(path, state.guest.get(path))).collect(),
        bases: bases.map(|path| marked_base(state, intents, path)).collect(),
        notes: notes.map(|path| Note::to_wire(path, state.notes.get(path))).collect(),
        ..state.head().to_wire()
    }
}

fn marked_base(state: &State, intents: &Intents, path: &TreePath) -> v1::SyncBase {
    let doubtful = intents.contains_key(path);
    v1::SyncBase { doubtful, ..base_to_wire(path, state.bases.get(path)) }
}

/// Decodes records up to the end of the file or the first corrupt one. The older state is still
/// valid, but nothing may be appended after the corruption.
pub(super) fn decode(bytes: &[u8], intents: &mut Intents) -> Option<State> {
    let mut state = State::default();
    let mut rest = bytes;
    while let Some(record) = records::first(rest) {
        let Some(message) = decode_message(record.body) else { break };
        rest = &rest[record.bytes()..];

        if message.is_intent {
            state.saved.bytes += record.bytes() as u64;
        } else {
            state.saved.add(record.checksum, record.bytes());
        }

        // The snapshot ends with the first record that has the head.
        let is_part_of_snapshot = message.incarnation.is_empty() && has_paths(&message);
        if state.saved.snapshot_bytes == 0 && !is_part_of_snapshot {
            state.saved.snapshot_bytes = state.saved.bytes;
        }
        apply(&mut state, message, intents)?;
    }

    if state.saved.snapshot_bytes == 0 {
        return None;
    }
    if !rest.is_empty() {
        state.saved.snapshot_bytes = 0;
    }
    state.saved.doubtful = intents.keys().cloned().collect();
    state.note_saved();
    Some(state)
}

pub(super) fn decode_message(body: &[u8]) -> Option<v1::SyncState> {
    v1::SyncState::decode(body).ok().filter(|message| message.version == VERSION)
}

/// Applies one record; `None` if it is invalid.
pub(super) fn apply(
    state: &mut State,
    message: v1::SyncState,
    intents: &mut Intents,
) -> Option<()> {
    // An older client has synced since, and has not kept the notes current.
    if message.facts.is_none() {
        state.notes.clear();
    }
    *state.head_mut() = Head::from_wire(&message)?;
    state.apply_guest(message.guest)?;
    state.apply_notes(message.notes)?;

    for encoded in message.bases {
        let is_doubtful = encoded.doubtful;
        let (path, base) = base_from_wire(encoded)?;
        if is_doubtful {
            intents.insert(path.clone(), None);
        } else {
            intents.remove(&path);
        }
        state.bases.set(path, base);
    }
    Some(())
}

/// Releases the memory used to read or write this many bytes.
pub(super) fn release_memory(bytes: u64) {
    if bytes > TRIM_THRESHOLD {
        memory::trim_malloc();
    }
}
