//! The common ancestor of each repository, in one file of the sandbox's state directory.
//!
//! A new version is written at once as `NAME.new`, so that it survives a killed daemon. It replaces
//! `NAME` when both disks have been flushed. If either machine restarts before that, it is dropped:
//! a ref that the crash rolled back would otherwise look like a `git reset`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use prost::Message as _;
use towline_filesync::{ContentId, Entry, TreePath};
use towline_proto::v1;
use towline_system::boot_id;
use towline_system::files::flush_drive;

use super::snapshot::{File, Snapshot};

/// The directory of the files, in a state directory.
pub const REPOSITORIES: &str = "repositories";

/// The extension of the empty file that marks a repository from a checkpoint.
const RESTORED: &str = "restored";

/// The file format version. A file is the BLAKE3 of a `SyncRepository`, followed by that message.
const VERSION: u32 = 1;

/// The sandbox's side of a repository, as the laptop last merged or wrote it.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Ancestor {
    /// Its entries are the sandbox's.
    pub(super) snapshot: Snapshot,
    /// By the prefix of each checkout: the content that the laptop's index staged at that time.
    /// `None` if the index must be uploaded.
    pub(super) staged: BTreeMap<Vec<u8>, Option<ContentId>>,
}

#[derive(Debug)]
pub(crate) struct Ancestors {
    directory: PathBuf,
    /// The files whose `.new` version is valid.
    unflushed: BTreeSet<PathBuf>,
}

impl Ancestors {
    pub(super) fn new(state: &Path) -> Self {
        Self { directory: state.join(REPOSITORIES), unflushed: BTreeSet::new() }
    }

    fn file(&self, repository: &TreePath) -> PathBuf {
        self.directory.join(&blake3::hash(repository.as_bytes()).to_hex()[..32])
    }

    /// Returns whether a repository has an ancestor that is valid after any crash.
    pub(super) fn is_flushed(&self, repository: &TreePath) -> bool {
        let file = self.file(repository);
        file.exists() && !file.with_extension("new").exists()
    }

    /// Loads an ancestor; empty if there is none. `index_id` changes when the guest restarts.
    pub(super) fn load(&mut self, repository: &TreePath, index_id: &[u8]) -> Ancestor {
        let file = self.file(repository);
        let read = |path: &Path| decode_record(&fs::read(path).ok()?);
        let new = read(&file.with_extension("new"));
        let record = match new.filter(|new| new.index_id == index_id && new.boot_id == boot_id()) {
            Some(new) => {
                self.unflushed.insert(file);
                Some(new)
            }
            None => {
                self.unflushed.remove(&file);
                let _ = fs::remove_file(file.with_extension("new"));
                read(&file)
            }
        };
        record.and_then(from_wire).unwrap_or_default()
    }

    pub(super) fn save(
        &mut self,
        repository: &TreePath,
        ancestor: &Ancestor,
        index_id: &[u8],
    ) -> io::Result<()> {
        let file = self.file(repository);
        let record = v1::SyncRepository {
            boot_id: boot_id().to_vec(),
            index_id: index_id.to_vec(),
            ..to_wire(ancestor)
        };
        // Only the owner can enter the state directory.
        match fs::create_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other?,
        }
        fs::write(file.with_extension("tmp"), encode_record(&record))?;
        fs::rename(file.with_extension("tmp"), file.with_extension("new"))?;
        self.unflushed.insert(file);
        Ok(())
    }

    pub(crate) fn has_unflushed(&self) -> bool {
        !self.unflushed.is_empty()
    }

    /// Makes the new versions permanent. Both disks must have been flushed.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        for file in std::mem::take(&mut self.unflushed) {
            flush_drive(fs::File::open(file.with_extension("new"))?)?;
            fs::rename(file.with_extension("new"), file)?;
        }
        Ok(())
    }

    /// Stops trusting the new versions until they are loaded again, because the guest may have
    /// restarted.
    pub(super) fn distrust_unflushed(&mut self) {
        self.unflushed.clear();
    }

    pub(super) fn remove(&mut self, repository: &TreePath) {
        let file = self.file(repository);
        self.unflushed.remove(&file);
        let _ = fs::remove_file(file.with_extension("new"));
        let _ = fs::remove_file(file.with_extension(RESTORED));
        let _ = fs::remove_file(file);
    }

    /// Removes all ancestors, and records that the sandbox has these repositories from a checkpoint.
    pub(crate) fn mark_restored(&mut self, repositories: &BTreeSet<TreePath>) -> io::Result<()> {
        self.remove_all();
        repositories.iter().try_for_each(|repository| {
            fs::create_dir_all(&self.directory)?;
            flush_drive(fs::File::create(self.file(repository).with_extension(RESTORED))?)
        })
    }

    /// Returns whether the sandbox got a repository from a checkpoint.
    pub(super) fn is_restored(&self, repository: &TreePath) -> bool {
        self.file(repository).with_extension(RESTORED).exists()
    }

    pub(crate) fn remove_all(&mut self) {
        self.unflushed.clear();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn encode_record(record: &v1::SyncRepository) -> Vec<u8> {
    let body = record.encode_to_vec();
    [blake3::hash(&body).as_bytes(), &body[..]].concat()
}

fn decode_record(bytes: &[u8]) -> Option<v1::SyncRepository> {
    let (sum, body) = bytes.split_first_chunk()?;
    let record = (blake3::hash(body) == *sum).then(|| v1::SyncRepository::decode(body).ok())??;
    (record.version == VERSION).then_some(record)
}

fn to_wire(ancestor: &Ancestor) -> v1::SyncRepository {
    let files = ancestor.snapshot.0.iter().map(|(path, file)| v1::SyncRepositoryFile {
        entry: Some(file.entry.to_wire(path)),
        content: file.bytes.to_vec(),
    });
    let checkouts = ancestor.staged.iter().map(|(prefix, staged)| v1::SyncCheckout {
        prefix: prefix.clone(),
        staged: staged.map(ContentId::to_wire).unwrap_or_default(),
    });
    v1::SyncRepository {
        version: VERSION,
        files: files.collect(),
        checkouts: checkouts.collect(),
        ..v1::SyncRepository::default()
    }
}

fn from_wire(record: v1::SyncRepository) -> Option<Ancestor> {
    let mut ancestor = Ancestor::default();
    for file in record.files {
        let (path, entry) = Entry::from_wire(file.entry?).ok()?;
        ancestor.snapshot.0.insert(path, File { entry: entry?, bytes: file.content.into() });
    }
    for checkout in record.checkouts {
        ancestor.staged.insert(checkout.prefix, ContentId::from_wire(&checkout.staged));
    }
    Some(ancestor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> TreePath {
        TreePath::from_bytes(text.as_bytes()).unwrap()
    }

    fn on_branch(branch: &str) -> Ancestor {
        let mut ancestor = Ancestor::default();
        ancestor
            .snapshot
            .set(&path("HEAD"), Some(File::new(format!("ref: refs/heads/{branch}\n"))));
        ancestor.snapshot.set(&path("refs/heads/main"), Some(File::new("1".repeat(40))));
        ancestor.staged.insert(Vec::new(), Some(ContentId::of(b"staged")));
        ancestor.staged.insert(b"worktrees/fix/".to_vec(), None);
        ancestor
    }

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_bytes!("../../tests/golden/repository-1");
        assert_eq!(decode_record(golden).and_then(from_wire), Some(on_branch("main")));
        assert_eq!(encode_record(&to_wire(&on_branch("main"))), golden);
    }

    #[test]
    fn an_unflushed_version_survives_the_daemon_but_not_the_guest() {
        let state = tempfile::tempdir().unwrap();
        let repository = path(".git");
        let mut ancestors = Ancestors::new(state.path());
        ancestors.save(&repository, &on_branch("old"), b"boot 1").unwrap();
        ancestors.flush().unwrap();
        ancestors.save(&repository, &on_branch("new"), b"boot 1").unwrap();
        let mut next = Ancestors::new(state.path());
        assert_eq!(next.load(&repository, b"boot 1"), on_branch("new"));
        assert_eq!(next.load(&repository, b"boot 2"), on_branch("old"));
        assert!(next.is_flushed(&repository));
    }
}
