//! Paths withheld from all sandboxes of a folder, because one of them changed git's ignore rules or
//! tracked set.
//!
//! Each folder has one record, which outlives its sandboxes and is shared by all of its engines. It
//! is written before the rules change and read after each scan, so an engine that sees the new
//! rules also sees the record. A rule file's paths are released when its content differs from the
//! content that sandboxes left, which only the user can cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;
use towline_filesync::reconcile::below;
use towline_filesync::tree::{Root, content_of};
use towline_filesync::{Kind, TreePath, wire};
use towline_proto::v1;
use towline_sdk::config::write_private;

use super::records::paths;
use super::store::lock_directory;
use crate::error::SyncError;

pub(super) const RECORD_FILE: &str = "kept";
/// The file that engines lock in shared mode while they change rules.
const LOCK_FILE: &str = "changing";

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Record {
    by_rules: BTreeMap<TreePath, ChangedRules>,
    committed: BTreeSet<TreePath>,
}

/// A rule file that a sandbox changed.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct ChangedRules {
    /// The result of [`content_hash`] after the change; `None` until it has been read.
    hash_after_change: Option<Vec<u8>>,
    /// The paths in the file's scope that were ignored before.
    ignored: BTreeSet<TreePath>,
}

/// One engine's view of a folder's record.
#[derive(Debug)]
pub(crate) struct Withheld {
    directory: PathBuf,
    record: Arc<Record>,
    /// The file that was read. While it is open, no newer file can reuse its inode.
    file: Option<File>,
    /// The record before the scan. Paths released since then may have been listed under the
    /// sandbox's rules.
    earlier: Arc<Record>,
}

/// While this lock exists, no engine attributes a change of the rules to the user.
#[derive(Debug)]
pub(crate) struct RuleChangeLock(File);

impl Drop for RuleChangeLock {
    fn drop(&mut self) {
        // Unlock explicitly, because a child process that is being spawned shares the descriptor.
        drop(self.0.unlock());
    }
}

impl Withheld {
    /// Opens the record in a directory, which is created on the first write.
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, record: Arc::default(), file: None, earlier: Arc::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records().all(|record| *record == Record::default())
    }

    /// Returns whether a path was ignored until a sandbox changed the rules.
    pub(crate) fn was_ignored(&self, path: &TreePath) -> bool {
        let mut changed_rules = self.records().flat_map(|record| record.by_rules.values());
        changed_rules.any(|changed| changed.ignored.contains(path))
    }

    /// Returns whether a path was local-only when a sandbox committed.
    pub(crate) fn was_committed(&self, path: &TreePath) -> bool {
        self.record.committed.contains(path)
    }

    /// Reads the record before a scan.
    pub(crate) fn before_scan(&mut self, root: &Root) -> Result<(), SyncError> {
        self.refresh_rules(root)?;
        self.earlier = self.record.clone();
        Ok(())
    }

    /// Reads the record again after the scan, which may have seen rules that changed meanwhile.
    pub(crate) fn after_scan(&mut self) -> Result<(), SyncError> {
        self.read()
    }

    /// Runs a scan, reading the record before and after it.
    pub(crate) fn with_scan<T>(
        &mut self,
        root: &Root,
        list: impl FnOnce() -> T,
    ) -> Result<T, SyncError> {
        self.before_scan(root)?;
        let result = list();
        self.after_scan()?;
        Ok(result)
    }

    /// Records that a sandbox is about to change these rule files, under which `ignored` was
    /// excluded.
    pub(crate) fn before_change(
        &mut self,
        files: &[TreePath],
        ignored: impl IntoIterator<Item = TreePath>,
    ) -> Result<RuleChangeLock, SyncError> {
        let ignored: BTreeMap<TreePath, ()> = ignored.into_iter().map(|path| (path, ())).collect();
        self.edit(|record, lock| {
            lock.0.try_lock_shared()?;
            for file in files {
                // A nested `.gitignore` affects only its directory. Other rule files affect all paths.
                let scope = if file.name() == b".gitignore" { file.parent() } else { None };
                let changed = record.by_rules.entry(file.clone()).or_default();
                changed.hash_after_change = None;
                match scope {
                    Some(scope) => changed.ignored.extend(below(&ignored, &scope).cloned()),
                    None => changed.ignored.extend(ignored.keys().cloned()),
                }
            }
            record.by_rules.retain(|_, changed| !changed.ignored.is_empty());
            Ok(lock)
        })
    }

    /// Records the content that sandboxes left in rule files, and releases the files that the user
    /// has edited since.
    pub(crate) fn refresh_rules(&mut self, root: &Root) -> Result<(), SyncError> {
        self.read()?;
        let mut changed_rules = self.record.by_rules.iter();
        if changed_rules
            .all(|(file, changed)| changed.hash_after_change == content_hash(root, file))
        {
            return Ok(());
        }

        self.edit(|record, lock| {
            // If another engine is changing rules, the last one to finish does this.
            if lock.0.try_lock().is_ok() {
                record.by_rules.retain(|file, changed| {
                    // The first hash that can be read is the sandbox's. Any other is the user's edit.
                    content_hash(root, file).is_none_or(|hash| {
                        *changed.hash_after_change.get_or_insert(hash.clone()) == hash
                    })
                });
            }
            Ok(())
        })
    }

    /// Records the paths that were local-only when a sandbox committed.
    pub(crate) fn commit(&mut self, local_only: &BTreeSet<TreePath>) -> Result<(), SyncError> {
        if local_only.is_subset(&self.record.committed) {
            return Ok(());
        }
        self.edit(|record, _| {
            record.committed.extend(local_only.iter().cloned());
            Ok(())
        })
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        [&*self.record, &*self.earlier].into_iter()
    }

    /// Updates the latest record under the directory lock.
    fn edit<T>(
        &mut self,
        edit: impl FnOnce(&mut Record, RuleChangeLock) -> io::Result<T>,
    ) -> Result<T, SyncError> {
        let _directory_lock = lock_directory(&self.directory, || {})?;
        self.read()?;

        let path = self.directory.join(RECORD_FILE);
        let action = format!("save `{}`", path.display());
        let mut options = File::options();
        options.create(true).read(true).append(true);
        let lock_file =
            options.open(self.directory.join(LOCK_FILE)).map_err(SyncError::local(&action))?;

        let mut record = Record::clone(&self.record);
        let result =
            edit(&mut record, RuleChangeLock(lock_file)).map_err(SyncError::local(&action))?;
        if record != *self.record {
            write_private(&path, &record.to_wire().encode_to_vec())
                .map_err(SyncError::local(&action))?;
            self.read()?;
        }
        Ok(result)
    }

    /// Reloads the record. An unreadable record is an error, because secrets could be uploaded
    /// without it.
    fn read(&mut self) -> Result<(), SyncError> {
        let path = self.directory.join(RECORD_FILE);
        self.read_if_replaced(&path)
            .map_err(|error| SyncError::local(format!("read `{}`", path.display()))(error))
    }

    fn read_if_replaced(&mut self, path: &Path) -> io::Result<()> {
        // Each write replaces the file, so the same inode means the same record.
        let inode = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            metadata => Some(metadata?.ino()),
        };
        let open_file = self.file.as_ref().map(File::metadata).transpose()?;
        if inode == open_file.map(|metadata| metadata.ino()) {
            return Ok(());
        }

        let mut file = if inode.is_some() { Some(File::open(path)?) } else { None };
        let mut bytes = Vec::new();
        if let Some(file) = &mut file {
            file.read_to_end(&mut bytes)?;
        }

        let damaged = "the file is corrupt; review .gitignore, then remove the file";
        let record = Record::decode(&bytes).ok_or_else(|| io::Error::other(damaged))?;
        self.record = Arc::new(record);
        self.file = file;
        Ok(())
    }
}

/// Returns a file's content hash, empty if there is no file; `None` if it cannot be read now.
fn content_hash(root: &Root, file: &TreePath) -> Option<Vec<u8>> {
    match root.stat(file).ok()? {
        Some(entry) if entry.kind == Kind::File => Some(content_of(root, file).ok()??.to_wire()),
        _ => Some(Vec::new()),
    }
}

impl Record {
    fn to_wire(&self) -> v1::SyncKept {
        let rules = self.by_rules.iter().map(|(file, changed)| v1::SyncRules {
            path: file.to_wire(),
            left: changed.hash_after_change.clone(),
            ignored: changed.ignored.iter().map(wire::path).collect(),
        });
        let committed = self.committed.iter().map(wire::path).collect();
        v1::SyncKept { rules: rules.collect(), committed }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let message = v1::SyncKept::decode(bytes).ok()?;
        let by_rules = message.rules.into_iter().map(|rules| {
            let changed =
                ChangedRules { hash_after_change: rules.left, ignored: paths(&rules.ignored)? };
            Some((TreePath::from_components(&rules.path).ok()?, changed))
        });
        Some(Self {
            by_rules: by_rules.collect::<Option<_>>()?,
            committed: paths(&message.committed)?,
        })
    }
}
