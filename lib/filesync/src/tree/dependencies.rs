//! Finds the dependency directories among the ignored paths of the client's listing.

use std::collections::BTreeSet;
use std::io;

use super::{Listing, Root};
use crate::dependencies::{
    Dependencies, MARKERS, VIRTUALENV, is_named, is_named_file, may_be_environment,
};
use crate::entry::Kind;
use crate::path::TreePath;

/// Maximum number of dependency directories in a folder.
const DEPENDENCIES_MAX: usize = 4096;

impl Listing {
    /// Returns the dependency directories that git ignores, and those in `known`, except any that a
    /// `.towignore` decides about.
    ///
    /// A known directory counts even if it is missing or no longer ignored. Otherwise a sandbox
    /// could have its changes there downloaded, by editing a `.gitignore`.
    pub fn find_dependencies(
        &mut self,
        root: &Root,
        known: &Dependencies,
    ) -> io::Result<Dependencies> {
        let mut directories = Vec::new();
        for path in known.iter().cloned().chain(self.candidates(root)) {
            if directories.len() < DEPENDENCIES_MAX
                && self.query_rules(root, &path, |rules| rules.is_in_towignore(&path, true))?
                    == Some(false)
                && (known.contains(&path) || self.is_ignored_by_git(root, &path)?)
            {
                directories.push(path);
            }
        }
        Ok(directories.into_iter().collect())
    }

    /// Returns whether a path exists, git ignores all of it, and no `.towignore` decides about it.
    #[doc(hidden)] // internal
    pub fn is_generated(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        Ok(root.exists(path)?
            && self.query_rules(root, path, |rules| rules.is_in_towignore(path, true))?
                == Some(false)
            && self.is_ignored_by_git(root, path)?)
    }

    /// Returns the paths that look like dependencies, and that are ignored or have ignored content.
    fn candidates(&self, root: &Root) -> Vec<TreePath> {
        let scan = self.scan();
        let ignored = scan.ignored_directories.keys().filter(|path| may_be_environment(path));
        let directories: BTreeSet<TreePath> =
            ignored.flat_map(|path| [Some(path.clone()), path.parent()]).flatten().collect();

        let mut candidates = Vec::new();
        for directory in directories {
            // Yarn's archives are found inside `.yarn`, unless git ignores all of that directory.
            let is_yarn = directory.name() == b".yarn" && scan.left.contains_key(&directory);
            if is_named(&directory)
                || is_yarn
                || MARKERS.iter().any(|name| {
                    directory.join(name).is_ok_and(|marker| root.exists(&marker).unwrap_or(false))
                })
            {
                candidates.push(directory);
            }
        }

        // The folder may itself be a virtualenv.
        let is_virtualenv = TreePath::from_bytes(b"pyvenv.cfg")
            .is_ok_and(|marker| root.exists(&marker).unwrap_or(false));
        let others = scan.ignored().filter(|path| {
            is_named_file(path) || is_virtualenv && VIRTUALENV.contains(&path.as_bytes())
        });
        candidates.extend(others.cloned());
        candidates
    }

    /// Returns whether git tracks nothing in a path, and ignores it or every name in it. The
    /// virtualenvs of uv and of recent Pythons have a `.gitignore` with `*`.
    fn is_ignored_by_git(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        let is_directory = root.stat(path)?.is_some_and(|entry| entry.kind == Kind::Directory);
        let verdict = self.query_rules(root, path, |rules| {
            (rules.tracks_below(path), rules.git_ignores(path, is_directory))
        })?;

        // Only a pattern for every name would match the name `\x01`.
        match (verdict, path.join(b"\x01")) {
            (Some((false, true)), _) => Ok(true),
            (Some((false, false)), Ok(any)) if is_directory => {
                Ok(self.query_rules(root, &any, |rules| rules.git_ignores(&any, true))?
                    == Some(true))
            }
            _ => Ok(false),
        }
    }
}
