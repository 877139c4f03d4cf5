//! What no sandbox of a folder gets, because one of them changed what git ignores or tracks.
//!
//! One note for the folder, which outlives its sandboxes and which all who sync it share. It is written before
//! the rules change, and read after the folder was listed: whoever sees the new rules knows of it. What a file of
//! rules keeps back is released when that holds something else than sandboxes left in it, which only the user can
//! bring about.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use prost::Message as _;
use towline_filesync::reconcile::below;
use towline_filesync::tree::{Root, content_of};
use towline_filesync::{Kind, TreePath, wire};
use towline_proto::v1;
use towline_sdk::config::write_private;

use super::link::SyncError;
use super::state::{paths, take_turn};

const NOTE: &str = "kept";
/// Locked, shared, by all who are changing rules.
const CHANGING: &str = "changing";

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Note {
    by_rules: BTreeMap<TreePath, Changed>,
    committed: BTreeSet<TreePath>,
}

/// A file of rules that a sandbox changed.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Changed {
    /// See [`holds`]; `None` until it was looked at after the change.
    left: Option<Vec<u8>>,
    /// What was ignored before, where its rules count.
    ignored: BTreeSet<TreePath>,
}

/// A folder's note, as one engine knows it.
#[derive(Debug)]
pub(super) struct Kept {
    directory: PathBuf,
    note: Arc<Note>,
    /// What that was read from. While it is open, no newer one has its inode.
    file: Option<File>,
    /// The note before the folder was listed. What was released since may be listed by the sandbox's rules.
    earlier: Arc<Note>,
}

/// While somebody has this, no change of rules passes for the user's.
#[derive(Debug)]
pub(super) struct Changing(File);

impl Drop for Changing {
    fn drop(&mut self) {
        // A child that is being started has the descriptor, too.
        drop(self.0.unlock());
    }
}

impl Kept {
    /// Of the note in a directory, which is made when there is something to note.
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, note: Arc::default(), file: None, earlier: Arc::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.notes().all(|note| *note == Note::default())
    }

    /// Whether a path was ignored until a sandbox changed rules.
    pub(super) fn was_ignored(&self, path: &TreePath) -> bool {
        let mut all = self.notes().flat_map(|note| note.by_rules.values());
        all.any(|changed| changed.ignored.contains(path))
    }

    /// Whether a path stayed here when a sandbox committed.
    pub(super) fn was_committed(&self, path: &TreePath) -> bool {
        self.note.committed.contains(path)
    }

    /// Has the folder be listed, and knows afterwards what of that list stays here.
    pub(super) fn around<T>(
        &mut self,
        root: &Root,
        list: impl FnOnce() -> T,
    ) -> Result<T, SyncError> {
        self.look_at_rules(root)?;
        self.earlier = self.note.clone();
        let listed = list();
        self.read()?;
        Ok(listed)
    }

    /// Notes that a sandbox is about to change these files of rules, under which `ignored` stayed here.
    pub(super) fn before_change(
        &mut self,
        files: &[TreePath],
        ignored: impl IntoIterator<Item = TreePath>,
    ) -> Result<Changing, SyncError> {
        let ignored: BTreeMap<TreePath, ()> = ignored.into_iter().map(|path| (path, ())).collect();
        self.edit(|note, changing| {
            changing.0.try_lock_shared()?;
            for file in files {
                let scope = file.parent().filter(|_| file.name() == b".gitignore");
                let changed = note.by_rules.entry(file.clone()).or_default();
                changed.left = None;
                match scope {
                    Some(scope) => changed.ignored.extend(below(&ignored, &scope).cloned()),
                    None => changed.ignored.extend(ignored.keys().cloned()),
                }
            }
            note.by_rules.retain(|_, changed| !changed.ignored.is_empty());
            Ok(changing)
        })
    }

    /// Notes what sandboxes have left in files of rules, and releases those that the user has edited since.
    pub(super) fn look_at_rules(&mut self, root: &Root) -> Result<(), SyncError> {
        self.read()?;
        let mut all = self.note.by_rules.iter();
        if all.all(|(file, changed)| changed.left == holds(root, file)) {
            return Ok(());
        }
        self.edit(|note, changing| {
            // Else whoever is done last looks.
            if changing.0.try_lock().is_ok() {
                note.by_rules.retain(|file, changed| {
                    holds(root, file)
                        .is_none_or(|now| *changed.left.get_or_insert(now.clone()) == now)
                });
            }
            Ok(())
        })
    }

    /// Notes what stayed here when a sandbox committed.
    pub(super) fn commit(&mut self, stayed: &BTreeSet<TreePath>) -> Result<(), SyncError> {
        if stayed.is_subset(&self.note.committed) {
            return Ok(());
        }
        self.edit(|note, _| {
            note.committed.extend(stayed.iter().cloned());
            Ok(())
        })
    }

    fn notes(&self) -> impl Iterator<Item = &Note> {
        [&*self.note, &*self.earlier].into_iter()
    }

    /// Changes the newest note, in our turn.
    fn edit<T>(
        &mut self,
        edit: impl FnOnce(&mut Note, Changing) -> io::Result<T>,
    ) -> Result<T, SyncError> {
        let _turn = take_turn(&self.directory, || {})?;
        self.read()?;
        let path = self.directory.join(NOTE);
        let failed = || SyncError::local(format!("save `{}`", path.display()));
        let mut options = File::options();
        let changing = options.create(true).read(true).append(true);
        let changing = changing.open(self.directory.join(CHANGING)).map_err(failed())?;
        let mut note = Note::clone(&self.note);
        let done = edit(&mut note, Changing(changing)).map_err(failed())?;
        if note != *self.note {
            write_private(&path, &note.to_wire().encode_to_vec()).map_err(failed())?;
            self.read()?;
        }
        Ok(done)
    }

    /// A note that cannot be read is an error: without it, secrets would go up.
    fn read(&mut self) -> Result<(), SyncError> {
        let path = self.directory.join(NOTE);
        let mut read = || {
            let inode = match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                found => Some(found?.ino()),
            };
            let known = self.file.as_ref().map(File::metadata).transpose()?;
            if inode == known.map(|known| known.ino()) {
                return Ok(());
            }
            let mut file = inode.map(|_| File::open(&path)).transpose()?;
            let mut bytes = Vec::new();
            if let Some(file) = &mut file {
                file.read_to_end(&mut bytes)?;
            }
            let damaged = "it is damaged; see that .gitignore is as you want it, and remove it";
            let note = Note::decode(&bytes).ok_or_else(|| io::Error::other(damaged))?;
            (self.note, self.file) = (Arc::new(note), file);
            Ok(())
        };
        read().map_err(|error| SyncError::local(format!("read `{}`", path.display()))(error))
    }
}

/// The id of a file's content, or no bytes where there is no file; `None`: it cannot be told now.
fn holds(root: &Root, file: &TreePath) -> Option<Vec<u8>> {
    match root.look(file).ok()? {
        Some(found) if found.kind == Kind::File => Some(content_of(root, file).ok()??.to_wire()),
        _ => Some(Vec::new()),
    }
}

impl Note {
    fn to_wire(&self) -> v1::SyncKept {
        let rules = self.by_rules.iter().map(|(file, changed)| v1::SyncRules {
            path: file.to_wire(),
            left: changed.left.clone(),
            ignored: changed.ignored.iter().map(wire::path).collect(),
        });
        let committed = self.committed.iter().map(wire::path).collect();
        v1::SyncKept { rules: rules.collect(), committed }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let message = v1::SyncKept::decode(bytes).ok()?;
        let by_rules = message.rules.into_iter().map(|rules| {
            let changed = Changed { left: rules.left, ignored: paths(&rules.ignored)? };
            Some((TreePath::from_components(&rules.path).ok()?, changed))
        });
        Some(Self {
            by_rules: by_rules.collect::<Option<_>>()?,
            committed: paths(&message.committed)?,
        })
    }
}
