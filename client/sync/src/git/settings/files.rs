//! The files from which git takes its configuration. While they keep their content, git would give the
//! same settings, and reading them is much faster than starting git.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::{Record, path_variable, user_directory};
use crate::git::worktree::{Worktree, read_bounded};

/// Git is asked every time about a configuration with a larger file.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The system's configuration, where the usual builds of git look for it. Any other place is known
/// only while its file has a setting.
const SYSTEM_FILES: [&str; 3] =
    ["/etc/gitconfig", "/usr/local/etc/gitconfig", "/opt/homebrew/etc/gitconfig"];

/// The digest of each file's content. A missing file counts as empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Contents(BTreeMap<PathBuf, blake3::Hash>);

impl Contents {
    /// Returns `None` if a file is unreadable or too large.
    pub(super) fn read(files: &BTreeSet<PathBuf>) -> Option<Self> {
        let digests = files.iter().map(|file| Some((file.clone(), digest(file).ok()?)));
        digests.collect::<Option<_>>().map(Self)
    }

    pub(super) fn has_all(&self, files: &BTreeSet<PathBuf>) -> bool {
        files.iter().all(|file| self.0.contains_key(file))
    }
}

fn digest(file: &Path) -> io::Result<blake3::Hash> {
    let content = read_bounded(file, FILE_BYTES_MAX)?;
    if content.len() > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(blake3::hash(&content))
}

/// Returns the files that git reads if they exist, without those that they include.
pub(super) fn standard(worktree: Option<&Worktree>) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::from(SYSTEM_FILES.map(PathBuf::from));
    files.extend(path_variable("GIT_CONFIG_SYSTEM"));
    files.extend(path_variable("GIT_CONFIG_GLOBAL"));
    files.extend(path_variable("HOME").map(|home| home.join(".gitconfig")));
    files.extend(user_directory().map(|directory| directory.join("config")));

    if let Some(worktree) = worktree {
        files.insert(worktree.config());
        files.insert(worktree.git_directory.join("config.worktree"));
    }
    files
}

/// Returns the files that have these settings, and those that they include, which may be empty or
/// missing. Returns `None` if the settings depend on anything else.
pub(super) fn behind(records: &[Record<'_>]) -> Option<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    for record in records {
        let origin = record.origin.strip_prefix(b"file:").map(as_path);
        if let Some(origin) = origin {
            if origin.is_relative() {
                return None;
            }
            files.insert(origin.to_owned());
        }

        if record.key.starts_with(b"includeif.onbranch:") {
            return None;
        }
        let is_include = record.key == b"include.path"
            || record.key.starts_with(b"includeif.") && record.key.ends_with(b".path");
        if is_include {
            files.insert(included_file(record.value?, origin)?);
        }
    }
    Some(files)
}

/// Resolves the path of an include as git does. Returns `None` for `~user` and `%(prefix)`.
fn included_file(value: &[u8], origin: Option<&Path>) -> Option<PathBuf> {
    match value {
        [b'~', b'/', in_home @ ..] => Some(path_variable("HOME")?.join(as_path(in_home))),
        [b'~' | b'%', ..] => None,
        [b'/', ..] => Some(as_path(value).to_owned()),
        _ => Some(origin?.parent()?.join(as_path(value))),
    }
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
