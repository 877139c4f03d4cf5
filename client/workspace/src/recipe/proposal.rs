//! A copy of a workspace folder with a sandbox's changes, for building them before their review.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use tempfile::TempDir;
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{Root, read_blocks};
use towline_filesync::{Kind, TreePath};
use towline_sdk::{config, env_vars};
use towline_sync::Uploadable;
use towline_sync::review::{Changes, Mode};

use super::shown;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;

/// A temporary folder with the files that sync would upload, after a sandbox's changes to them.
#[derive(Debug)]
pub struct Proposal {
    directory: TempDir,
}

impl Proposal {
    /// Copies `folder` under a policy's file rules, and applies `changes` to the copy. Blocks.
    pub fn new(folder: &Path, rules: Restrictions, changes: &Changes) -> Result<Self> {
        let cache = env_vars::cache_dir()?;
        config::ensure_private_dir(&cache)?;
        let directory =
            tempfile::Builder::new().prefix(".build-").tempdir_in(cache.canonicalize()?)?;
        let this = Self { directory };

        let mut entries = Uploadable::list(folder, rules).map_err(Failure::other)?.entries;
        for change in &changes.files {
            entries.remove(&change.path);
            let Some(version) = &change.new else { continue };

            // A link in the place of the Dockerfile would have this machine read one of its own files.
            if version.mode == Mode::Symlink {
                let path = shown(change.path.as_path());
                return Err(Failure::new(format!("the changes make `{path}` a symbolic link")));
            }
            let mode = if version.mode == Mode::Executable { 0o755 } else { 0o644 };
            this.create(&change.path, mode)?
                .write_all_at(version.content().unwrap_or_default(), 0)?;
        }

        // The folder's own links come last, so that nothing is written through one.
        let root = Root::open_canonical(folder)?;
        let mut links = BTreeMap::new();
        for (path, entry) in &entries {
            let copy = this.directory.path().join(path.as_path());
            match entry.kind {
                Kind::Directory if copy.exists() => {}
                Kind::Directory => fs::create_dir_all(copy)?,
                Kind::File => {
                    let file = this.create(path, entry.mode)?;
                    let read =
                        read_blocks(&root, path, |_, at, block| file.write_all_at(block, at))?;
                    file.set_len(read.entry.stamp.size)?;
                }
                Kind::Symlink => _ = links.insert(copy, entry.target()),
            }
        }
        for (path, target) in links {
            symlink(OsStr::from_bytes(target), path)?;
        }
        Ok(this)
    }

    /// Returns the copy as a workspace folder. It gets a builder of its own.
    pub fn folder(&self) -> ProjectFolder {
        ProjectFolder { path: self.directory.path().to_owned(), device: 0, inode: 0 }
    }

    fn create(&self, path: &TreePath, mode: u32) -> Result<File> {
        let path = self.directory.path().join(path.as_path());
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        let file = File::create(path)?;
        file.set_permissions(Permissions::from_mode(mode & 0o777))?;
        Ok(file)
    }
}
