//! Locates the repository of a working tree, as gitrepository-layout(5) describes, without running git.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::patterns::RULES_BYTES_MAX;
use towline_filesync::tree::read_after_save;
use towline_sdk::env_vars;

/// Size limit of a file that contains a path, such as `commondir`.
const PATH_FILE_BYTES_MAX: usize = 8 << 10;

/// A git working tree. All paths are canonical.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Worktree {
    pub(crate) top: PathBuf,
    /// Contains `HEAD` and the index.
    pub(crate) git_directory: PathBuf,
    /// Contains the objects, `config` and `info/exclude`. In a linked worktree, it differs from the git
    /// directory.
    pub(crate) common_directory: PathBuf,
}

impl Worktree {
    /// Returns the working tree that a folder is part of.
    pub(crate) fn around(folder: &Path) -> io::Result<Option<Self>> {
        if let Some(worktree) = Self::configured_at(folder)? {
            return Ok(Some(worktree));
        }

        // Git also skips a parent whose `.git` it cannot read.
        let enclosing = folder.ancestors().skip(1).find_map(|top| Self::at(top).ok().flatten());
        match enclosing {
            Some(enclosing) if !enclosing.is_home_that_ignores_all() => Ok(Some(enclosing)),
            _ => Self::at(folder),
        }
    }

    /// Returns whether this is a repository of dotfiles with the usual rule `*`, which would leave
    /// nothing of a project below the home directory.
    fn is_home_that_ignores_all(&self) -> bool {
        let home = env_vars::get(env_vars::HOME).and_then(|home| fs::canonicalize(home).ok());
        let files = [self.top.join(".gitignore"), self.common_directory.join("info/exclude")];
        home.as_ref() == Some(&self.top)
            && files.iter().any(|file| {
                let rules = read_bounded(file, RULES_BYTES_MAX).unwrap_or_default();
                rules.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_end() == b"*")
            })
    }

    /// Returns the working tree at `top`, if its repository has a `config`. A sandbox can create or
    /// remove that file only where nothing is ignored, so it cannot escape the enclosing
    /// repository's ignore rules with `git init`.
    pub(crate) fn configured_at(top: &Path) -> io::Result<Option<Self>> {
        let Some(worktree) = Self::at(top)? else { return Ok(None) };
        let config = worktree.config();
        let metadata = existing(fs::metadata(&config)).map_err(naming(&config))?;
        Ok(metadata.map(|_| worktree))
    }

    fn at(top: &Path) -> io::Result<Option<Self>> {
        let dot_git = top.join(".git");
        existing(Self::locate(top, &dot_git)).map_err(naming(&dot_git))
    }

    /// Follows `.git` and `commondir` to the git directory and the common directory.
    fn locate(top: &Path, dot_git: &Path) -> io::Result<Self> {
        let git_directory = path_in(dot_git, b"gitdir: ")?.unwrap_or_else(|| dot_git.to_owned());
        let git_directory = fs::canonicalize(git_directory)?;
        let common = path_in(&git_directory.join("commondir"), b"")?;
        let common_directory = fs::canonicalize(common.as_ref().unwrap_or(&git_directory))?;
        Ok(Self { top: top.to_owned(), git_directory, common_directory })
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.common_directory.join("config")
    }
}

/// A file's inode, size and change time, which change when the file does.
pub(crate) type FileVersion = Option<(u64, u64, i64, i64)>;

pub(crate) fn version(file: &Path) -> FileVersion {
    let metadata = fs::metadata(file).ok()?;
    Some((metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec()))
}

/// Reads a regular file, up to one byte more than `max`; empty if there is none.
pub(crate) fn read_bounded(path: &Path, max: usize) -> io::Result<Vec<u8>> {
    if existing(fs::metadata(path))?.is_some_and(|metadata| metadata.is_file()) {
        return read_after_save(File::open(path)?, max + 1);
    }
    Ok(Vec::new())
}

/// Returns the path that a file contains after `prefix`, resolved from the file's directory.
pub(crate) fn path_in(file: &Path, prefix: &[u8]) -> io::Result<Option<PathBuf>> {
    let text = read_bounded(file, PATH_FILE_BYTES_MAX)?;
    let path = text.trim_ascii_end().strip_prefix(prefix).filter(|path| !path.is_empty());
    let (Some(path), Some(parent)) = (path, file.parent()) else { return Ok(None) };
    Ok(Some(parent.join(OsStr::from_bytes(path))))
}

fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use rustix::io::Errno;
    match result {
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn naming(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        let text = format!("cannot read `{}` to find git's ignore rules: {error}", path.display());
        io::Error::new(error.kind(), text)
    }
}
