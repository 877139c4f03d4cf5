//! The common ancestor of each repository, in one file of the sandbox's state directory.
//!
//! A new version is written at once as `NAME.new`, so that it survives a killed daemon. It replaces
//! `NAME` when both disks have been flushed. If either machine restarts before that, it is dropped:
//! a ref that the crash rolled back would otherwise look like a `git reset`.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use prost::Message as _;
use towline_filesync::TreePath;
use towline_proto::v1;
use towline_system::boot_id;
use towline_system::files::flush_drive;

use super::crashes;

/// The directory of the files, in a state directory.
pub const REPOSITORIES: &str = "repositories";

/// The extension of the empty file that marks a repository from a checkpoint.
const RESTORED: &str = "restored";

/// The file format version. A file is the BLAKE3 of a `SyncRepository`, followed by that message.
pub(crate) const VERSION: u32 = 1;

#[derive(Debug)]
pub(crate) struct Ancestors {
    state_directory: PathBuf,
    directory: PathBuf,
    /// The files whose `.new` version is valid.
    unflushed: BTreeSet<PathBuf>,
}

impl Ancestors {
    pub(crate) fn new(state: &Path) -> Self {
        Self {
            state_directory: state.to_owned(),
            directory: state.join(REPOSITORIES),
            unflushed: BTreeSet::new(),
        }
    }

    fn file(&self, repository: &TreePath) -> PathBuf {
        self.directory.join(&blake3::hash(repository.as_bytes()).to_hex()[..32])
    }

    /// Returns whether a repository has an ancestor that is valid after any crash.
    pub(crate) fn is_flushed(&self, repository: &TreePath) -> bool {
        let file = self.file(repository);
        file.exists() && !file.with_extension("new").exists()
    }

    /// Loads an ancestor, if there is one. `index_id` changes when the guest restarts.
    pub(crate) fn load(
        &mut self,
        repository: &TreePath,
        index_id: &[u8],
    ) -> Option<v1::SyncRepository> {
        let file = self.file(repository);
        let new = read_record(&file.with_extension("new"));
        match new.filter(|new| new.index_id == index_id && new.boot_id == boot_id()) {
            Some(new) => {
                self.unflushed.insert(file);
                Some(new)
            }
            None => {
                self.unflushed.remove(&file);
                let _ = fs::remove_file(file.with_extension("new"));
                read_record(&file)
            }
        }
    }

    pub(crate) fn save(
        &mut self,
        repository: &TreePath,
        ancestor: v1::SyncRepository,
        index_id: &[u8],
    ) -> io::Result<()> {
        let file = self.file(repository);
        let record = v1::SyncRepository {
            boot_id: boot_id().to_vec(),
            index_id: index_id.to_vec(),
            ..ancestor
        };

        // Only the owner can enter the state directory.
        match fs::create_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other?,
        }

        fs::write(file.with_extension("tmp"), encode_record(&record))?;
        crashes::write(&self.state_directory, || {
            fs::rename(file.with_extension("tmp"), file.with_extension("new"))
        })?;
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
            crashes::write(&self.state_directory, || {
                fs::rename(file.with_extension("new"), &file)
            })?;
        }
        Ok(())
    }

    /// Stops trusting the new versions until they are loaded again, because the guest may have
    /// restarted.
    pub(crate) fn distrust_unflushed(&mut self) {
        self.unflushed.clear();
    }

    pub(crate) fn remove(&mut self, repository: &TreePath) {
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
    pub(crate) fn is_restored(&self, repository: &TreePath) -> bool {
        self.file(repository).with_extension(RESTORED).exists()
    }

    pub(crate) fn remove_all(&mut self) {
        self.unflushed.clear();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn read_record(file: &Path) -> Option<v1::SyncRepository> {
    decode_record(&fs::read(file).ok()?)
}

pub(crate) fn encode_record(record: &v1::SyncRepository) -> Vec<u8> {
    let body = record.encode_to_vec();
    [blake3::hash(&body).as_bytes(), &body[..]].concat()
}

pub(crate) fn decode_record(bytes: &[u8]) -> Option<v1::SyncRepository> {
    let (sum, body) = bytes.split_first_chunk()?;
    if blake3::hash(body) != *sum {
        return None;
    }
    v1::SyncRepository::decode(body).ok().filter(|record| record.version == VERSION)
}
