//! Visits the entries of a copy's source in the order of their paths, without following symlinks.

use std::io;

use rustix::fs::{self as sys, AtFlags, FileType, Stat};

use super::resolve::Source;
use super::{CopyError, ENTRIES_MAX, at, printable, restricted};
use crate::path::TreePath;
use crate::restrictions::Restrictions;

/// An entry that can be copied.
pub(super) enum Item {
    File,
    Directory,
    /// A symlink, with its target.
    Symlink(Vec<u8>),
}

/// A walk over a source.
pub(super) struct Walk<'a> {
    source: &'a Source,
    rules: Restrictions,
    select: &'a dyn Fn(&TreePath) -> bool,
    visited: u64,
    skipped: u64,
}

type Visit<'a> = dyn FnMut(&TreePath, &Stat, Item) -> Result<(), CopyError> + 'a;

impl<'a> Walk<'a> {
    /// Prepares a walk that leaves out what `rules` hide, and each path for which `select` is false.
    pub(super) fn new(
        source: &'a Source,
        rules: Restrictions,
        select: &'a dyn Fn(&TreePath) -> bool,
    ) -> Self {
        Self { source, rules, select, visited: 0, skipped: 0 }
    }

    /// Calls `visit` for each entry, with a directory before its content. Returns the number of
    /// entries that were left out.
    pub(super) fn run(mut self, visit: &mut Visit<'_>) -> Result<u64, CopyError> {
        let Some(name) = &self.source.name else {
            self.content(None, visit)?;
            return Ok(self.skipped);
        };

        let path = TreePath::from_components(&[name]).map_err(|error| invalid(name, &error))?;
        if self.rules.hides(&path) {
            return Err(restricted(name, "the sandbox's policy hides it"));
        }

        let (stat, item) = self.examine(&path).map_err(at(name))?;
        self.item(&path, &stat, item, visit)?;
        Ok(self.skipped)
    }

    fn content(
        &mut self,
        directory: Option<&TreePath>,
        visit: &mut Visit<'_>,
    ) -> Result<(), CopyError> {
        let display_path = directory.map_or(b".".as_slice(), TreePath::as_bytes);
        let mut names = self.source.root.names(directory).map_err(at(display_path))?;
        names.sort_unstable();

        for name in names {
            let path = match directory {
                Some(directory) => directory.join(&name),
                None => TreePath::from_components(&[&name]),
            };
            let path = path.map_err(|error| invalid(&name, &error))?;
            if self.rules.hides(&path) || !(self.select)(&path) {
                self.skipped += 1;
                continue;
            }

            match self.examine(&path) {
                Ok((stat, item)) => self.item(&path, &stat, item, visit)?,
                // A running program has removed it since the directory was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(at(path.as_bytes())(error)),
            }
        }
        Ok(())
    }

    fn item(
        &mut self,
        path: &TreePath,
        stat: &Stat,
        item: Option<Item>,
        visit: &mut Visit<'_>,
    ) -> Result<(), CopyError> {
        if self.visited >= ENTRIES_MAX {
            let why = format!("exceeds the limit of {ENTRIES_MAX} entries");
            return Err(CopyError::Refused { name: printable(path.as_bytes()), why });
        }
        let Some(item) = item else {
            self.skipped += 1;
            return Ok(());
        };

        let is_directory = matches!(item, Item::Directory);
        self.visited += 1;
        visit(path, stat, item)?;

        if is_directory {
            self.content(Some(path), visit)?;
        }
        Ok(())
    }

    /// Returns the metadata of a path. A device, a socket or a pipe has no item.
    fn examine(&self, path: &TreePath) -> io::Result<(Stat, Option<Item>)> {
        let parent = self.source.root.parent(path)?;
        let stat = sys::statat(&parent, path.name(), AtFlags::SYMLINK_NOFOLLOW)?;

        let item = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => Some(Item::File),
            FileType::Directory => Some(Item::Directory),
            FileType::Symlink => {
                let target = sys::readlinkat(&parent, path.name(), Vec::new())?;
                Some(Item::Symlink(target.into_bytes()))
            }
            _ => None,
        };
        Ok((stat, item))
    }
}

fn invalid(name: &[u8], error: &crate::path::PathError) -> CopyError {
    CopyError::Refused { name: printable(name), why: format!("cannot be copied: {error}") }
}
