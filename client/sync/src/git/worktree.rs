//! Locates the repository of a working tree, as gitrepository-layout(5) describes, without running git.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::patterns::RULES_BYTES_MAX;
use towline_filesync::tree::read_after_save;
use towline_sdk::env_vars;

/// Size limit of a file that holds a path, such as `commondir`.
const PATH_FILE_BYTES_MAX: usize = 8 << 10;

/// A git working tree. All paths are canonical.
#[derive(Debug, Clone)]
pub(crate) struct Worktree {
    pub(crate) top: PathBuf,
    /// Holds `HEAD` and the index.
    pub(crate) git_directory: PathBuf,
    /// Holds the objects, `config` and `info/exclude`. Differs from the git directory in a linked worktree.
    pub(crate) common_directory: PathBuf,
}

impl Worktree {
    /// Returns the working tree that a folder is part of.
    pub(crate) fn around(folder: &Path) -> io::Result<Option<Self>> {
        if let Some(own) = Self::configured_at(folder)? {
            return Ok(Some(own));
        }
        // Git also skips a parent whose `.git` it cannot read.
        let enclosing = folder.ancestors().skip(1).find_map(|top| Self::at(top).ok().flatten());
        let enclosing = enclosing.filter(|enclosing| !enclosing.is_home_that_ignores_all());
        enclosing.map_or_else(|| Self::at(folder), |enclosing| Ok(Some(enclosing)))
    }

    /// Returns whether this is a repository of dotfiles with the usual rule `*`, which would leave
    /// nothing of a project below the home directory.
    fn is_home_that_ignores_all(&self) -> bool {
        let home = env_vars::get(env_vars::HOME).and_then(|home| fs::canonicalize(home).ok());
        let ignores_all = |file: &PathBuf| {
            let rules = read_bounded(file, RULES_BYTES_MAX).unwrap_or_default();
            rules.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_end() == b"*")
        };
        let files = [self.top.join(".gitignore"), self.common_directory.join("info/exclude")];
        home.as_ref() == Some(&self.top) && files.iter().any(ignores_all)
    }

    /// Returns the working tree at `top`, if its repository has a `config`. A sandbox can create or
    /// remove that file only where nothing is ignored, so it cannot escape the enclosing
    /// repository's ignore rules with `git init`.
    pub(crate) fn configured_at(top: &Path) -> io::Result<Option<Self>> {
        let Some(worktree) = Self::at(top)? else { return Ok(None) };
        let config = worktree.config();
        let found = existing(fs::metadata(&config)).map_err(naming(&config))?;
        Ok(found.map(|_| worktree))
    }

    fn at(top: &Path) -> io::Result<Option<Self>> {
        let dot_git = top.join(".git");
        let found = || {
            let git_directory = path_in(&dot_git, b"gitdir: ")?.unwrap_or_else(|| dot_git.clone());
            let git_directory = fs::canonicalize(git_directory)?;
            let common = path_in(&git_directory.join("commondir"), b"")?;
            let common_directory = fs::canonicalize(common.as_ref().unwrap_or(&git_directory))?;
            Ok(Self { top: top.to_owned(), git_directory, common_directory })
        };
        existing(found()).map_err(naming(&dot_git))
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.common_directory.join("config")
    }
}

/// Reads a regular file, up to one byte more than `max`; empty if there is none.
pub(crate) fn read_bounded(path: &Path, max: usize) -> io::Result<Vec<u8>> {
    if existing(fs::metadata(path))?.is_some_and(|found| found.is_file()) {
        return read_after_save(File::open(path)?, max + 1);
    }
    Ok(Vec::new())
}

/// Returns the path that a file holds after `prefix`, resolved from the file's directory.
fn path_in(file: &Path, prefix: &[u8]) -> io::Result<Option<PathBuf>> {
    let text = read_bounded(file, PATH_FILE_BYTES_MAX)?;
    let path = text.trim_ascii_end().strip_prefix(prefix).filter(|path| !path.is_empty());
    Ok(path.zip(file.parent()).map(|(path, parent)| parent.join(OsStr::from_bytes(path))))
}

fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use rustix::io::Errno;
    let is_absent = |error: &io::Error| {
        matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
    };
    match result {
        Err(error) if is_absent(&error) => Ok(None),
        result => result.map(Some),
    }
}

fn naming(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        let text = format!("cannot read `{}` to find git's ignore rules: {error}", path.display());
        io::Error::new(error.kind(), text)
    }
}
