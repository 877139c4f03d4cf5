//! Creates the entries of a copy beneath its destination, and enforces the rules for doing so.
//!
//! Each method takes the entry's `path` in the destination, and its `name` at the source for errors.

use super::resolve::Destination;
use super::{CopyError, at, printable, restricted, rules_at};
use crate::path::{PATH_BYTES_MAX, TreePath};
use crate::restrictions::Restrictions;
use crate::tree::{Owner, Stage, StagedFile};

/// A destination that is being written.
pub(super) struct CopyWriter<'a> {
    place: &'a Destination,
    rules: Restrictions,
    pub(super) stage: Stage,
    /// Modes and times of new directories, applied after their content.
    directories: Vec<(TreePath, u32, i64)>,
}

impl<'a> CopyWriter<'a> {
    /// Starts to write a destination. Fails if the rules protect the destination itself.
    pub(super) fn open(
        place: &'a Destination,
        owner: Owner,
        rules: &Restrictions,
    ) -> Result<Self, CopyError> {
        let rules = rules_at(&place.root, rules)?;
        if let Some((_, name)) = &place.only
            && TreePath::from_components(&[name]).is_ok_and(|path| rules.protects(&path, false))
        {
            return Err(restricted(
                name,
                "the sandbox's policy protects it; copy to another place",
            ));
        }

        let stage = Stage::open(&place.root, owner, false).map_err(at(b"."))?;
        Ok(Self { place, rules, stage, directories: Vec::new() })
    }

    /// Returns an entry's destination path; `None` for the root itself.
    pub(super) fn path(&self, name: &[u8]) -> Result<Option<TreePath>, CopyError> {
        if name.first() == Some(&b'/') {
            return Err(refused(name, "has an absolute name"));
        }

        let names = name.split(|&b| b == b'/').filter(|name| !name.is_empty() && *name != b".");
        let mut names: Vec<&[u8]> = names.collect();
        let Some(first) = names.first_mut() else { return Ok(None) };
        if let Some((from, to)) = &self.place.only {
            if *first != &from[..] {
                return Err(refused(name, "was not requested"));
            }
            *first = to;
        }

        let path = TreePath::from_components(&names);
        path.map(Some).map_err(|error| refused(name, format!("has an invalid path: {error}")))
    }

    /// Returns whether the sandbox's policy forbids writing a path.
    pub(super) fn is_protected(&self, path: &TreePath, is_symlink: bool) -> bool {
        self.rules.protects(path, is_symlink)
    }

    /// Fails if only a directory may be created at this path.
    pub(super) fn check_non_directory(
        &self,
        path: &TreePath,
        name: &[u8],
    ) -> Result<(), CopyError> {
        if self.place.directory_only && path.depth() == 1 {
            return Err(refused(name, "is not a directory, but the destination ends in a slash"));
        }
        Ok(())
    }

    /// Starts a file in the stage, if the destination has room for it.
    pub(super) fn start_file(
        &mut self,
        path: &TreePath,
        name: &[u8],
        size: u64,
    ) -> Result<StagedFile, CopyError> {
        let free = self.place.root.free_bytes().map_err(at(name))?;
        if size > free {
            return Err(refused(
                name,
                format!("has {size} bytes; the destination has {free} free"),
            ));
        }

        self.make_parents(path, name)?;
        self.stage.file(size).map_err(at(name))
    }

    /// Gives a file from [`Self::start_file`] its mode, its time and its name.
    pub(super) fn finish_file(
        &mut self,
        path: &TreePath,
        name: &[u8],
        file: StagedFile,
        mode: u32,
        mtime_ns: i64,
    ) -> Result<(), CopyError> {
        let staged = self.stage.finish(file, mode, mtime_ns).map_err(at(name))?;
        self.stage.replace(path, staged).map_err(at(name))
    }

    /// Creates a directory. One that exists keeps its mode and time.
    pub(super) fn directory(
        &mut self,
        path: &TreePath,
        name: &[u8],
        mode: u32,
        mtime_ns: i64,
    ) -> Result<(), CopyError> {
        self.make_parents(path, name)?;
        if self.stage.make_directory(path).map_err(at(name))? {
            self.directories.push((path.clone(), mode, mtime_ns));
        }
        Ok(())
    }

    /// Creates or replaces a symlink.
    pub(super) fn symlink(
        &mut self,
        path: &TreePath,
        name: &[u8],
        target: &[u8],
    ) -> Result<(), CopyError> {
        if target.is_empty() || target.len() > PATH_BYTES_MAX || target.contains(&0) {
            return Err(refused(name, "is a symlink with an invalid target"));
        }

        self.make_parents(path, name)?;
        let staged = self.stage.symlink(target).map_err(at(name))?;
        self.stage.replace(path, staged).map_err(at(name))
    }

    /// Removes the stage, and sets the modes and times of the new directories.
    pub(super) fn finish(mut self) -> Result<(), CopyError> {
        // The deepest first: their parents may become read-only.
        while let Some((path, mode, mtime_ns)) = self.directories.pop() {
            self.stage.finish_directory(&path, mode, mtime_ns).map_err(at(path.as_bytes()))?;
        }
        self.stage.close().map_err(at(b"."))
    }

    /// Creates parent directories that the sender has omitted.
    fn make_parents(&mut self, path: &TreePath, name: &[u8]) -> Result<(), CopyError> {
        let mut missing = Vec::new();
        let mut parent = path.parent();
        while let Some(directory) = parent {
            if self.place.root.exists(&directory).map_err(at(name))? {
                break;
            }
            parent = directory.parent();
            missing.push(directory);
        }

        for directory in missing.iter().rev() {
            self.stage.make_directory(directory).map_err(at(name))?;
        }
        Ok(())
    }
}

/// Returns the error for an unacceptable entry.
pub(super) fn refused(name: &[u8], why: impl Into<String>) -> CopyError {
    CopyError::Refused { name: printable(name), why: why.into() }
}
