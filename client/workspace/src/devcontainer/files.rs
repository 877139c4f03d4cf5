//! The project's files, as far as a dev container may use them.
//!
//! A sandbox can edit a Compose file, so that file does not decide what leaves this machine. It can name
//! only what sync would upload, and env files in `.devcontainer`, whose changes sync holds.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{Root, read_blocks, read_small};
use towline_filesync::{Kind, TreePath};
use towline_sync::Uploadable;

use super::table::FILE_MAX;
use crate::error::{Context as _, Failure, Result};
use crate::input;
use crate::recipe::{inside, not_uploaded, shown};

/// A workspace folder under a policy's file rules.
pub(super) struct Files {
    pub(super) folder: PathBuf,
    rules: Restrictions,
    listed: Uploadable,
}

impl Files {
    /// Lists the folder. Blocks.
    pub(super) fn list(folder: PathBuf, rules: Restrictions) -> Result<Self> {
        let listed = Uploadable::list(&folder, rules.clone()).map_err(Failure::other)?;
        Ok(Self { folder, rules, listed })
    }

    /// Returns a folder that is not listed, and from which nothing can therefore be copied.
    pub(super) fn unlisted(folder: PathBuf) -> Self {
        Self { folder, rules: Restrictions::default(), listed: Uploadable::default() }
    }

    /// Reads a file of settings, which must be in the folder.
    pub(super) fn settings(&self, path: &Path, what: &str) -> Result<String> {
        let real = self.folder.join(inside(&self.folder, path, what)?);
        input::read(&real, FILE_MAX).map_err(|error| {
            Failure::usage(format!("could not read {what} `{}`", shown(path))).because(error)
        })
    }

    /// Reads an env file. Returns `None` if its content must stay on this machine.
    pub(super) fn variables(&self, path: &Path) -> Result<Option<Vec<u8>>> {
        let relative = inside(&self.folder, path, "the env file")?;
        let path = TreePath::from_bytes(relative.as_os_str().as_bytes()).map_err(Failure::other)?;

        // An env file in `.devcontainer` may be used even if it is ignored, unless the policy hides
        // it. Any other must be one that sync uploads.
        let is_own = relative.starts_with(".devcontainer") && !self.rules.hides(&path);
        if !is_own && !self.listed.entries.contains_key(&path) {
            return Ok(None);
        }

        read_small(&Root::open_canonical(&self.folder)?, &path, FILE_MAX)?
            .with_context(|| format!("`{}` is not a file of at most 256 KiB", shown(&relative)))
            .map(Some)
    }

    /// Copies a file or a directory to the new path `to`, without what sync would leave out.
    pub(super) fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        let from = inside(&self.folder, from, "the path")?;
        let root = Root::open_canonical(&self.folder)?;
        if from.as_os_str().is_empty() {
            fs::create_dir(to)?;
        }

        for (path, entry) in &self.listed.entries {
            let Ok(rest) = path.as_path().strip_prefix(&from) else { continue };
            let copy: PathBuf = to.join(rest).components().collect();
            match entry.kind {
                Kind::Directory => fs::create_dir_all(&copy)?,
                Kind::File => {
                    let file = fs::File::create_new(&copy)?;
                    file.set_len(entry.stamp.size)?;
                    read_blocks(&root, path, |_, offset, block| file.write_all_at(block, offset))?;
                }
                _ => {
                    let target = std::ffi::OsStr::from_bytes(entry.target());
                    std::os::unix::fs::symlink(target, &copy)?;
                    continue;
                }
            }
            fs::set_permissions(&copy, fs::Permissions::from_mode(entry.mode | 0o600))?;
        }

        // Nothing was copied, so sync would not upload the path either.
        if to.symlink_metadata().is_err() {
            return Err(not_uploaded(format!("`{}` is ignored, hidden or secret", shown(&from))));
        }
        Ok(())
    }
}
