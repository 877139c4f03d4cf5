//! Walks the upper and lower trees together, in byte order of paths.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use rustix::fs::Dir;
use towline_proto::limits::PATH_DEPTH_MAX;

use super::compare::{Lookup, OpenFile, is_opaque, lookup};
use super::links::Links;
use super::{
    AgentPaths, Change, ChangeKind, Differences, Excluded, Kind, Visitor, WalkError, WalkOptions,
};

/// Maximum entries in one directory.
const ENTRIES_MAX: usize = 4 << 20;

/// Visits the differences between an overlay's `upper` directory and the image `below` it.
pub(crate) fn walk(
    upper: &OwnedFd,
    below: &OwnedFd,
    own: &AgentPaths,
    visitor: &mut dyn Visitor,
) -> Result<(), WalkError> {
    walk_with(upper, below, own, &WalkOptions::default(), visitor)
}

/// Like [`walk`], with options. If the whole tree is requested, every file is visited as added, and
/// unchanged and volatile paths come from the image.
pub(crate) fn walk_with(
    upper: &OwnedFd,
    below: &OwnedFd,
    own: &AgentPaths,
    options: &WalkOptions,
    visitor: &mut dyn Visitor,
) -> Result<(), WalkError> {
    let links = Links::new(upper, below);
    let (path, ancestors) = Default::default();
    let mut walk =
        Walk { own, options, visitor, links, path, ancestors, depth: 0, in_image: false };
    walk.folder(Some(upper), Some(below), false)
}

struct Walk<'a> {
    own: &'a AgentPaths,
    options: &'a WalkOptions,
    visitor: &'a mut dyn Visitor,
    links: Links<'a>,
    /// The current path, relative to the root.
    path: Vec<u8>,
    /// Unchanged ancestors that have not been visited yet: the length of each path, and the image's
    /// directory.
    ancestors: Vec<(usize, OpenFile)>,
    depth: usize,
    /// Whether the walk is currently emitting files from the image.
    in_image: bool,
}

/// The action for one name in a directory.
#[derive(Debug, Clone, Copy)]
enum Action {
    /// Compare an entry of the upper directory.
    Entry,
    /// Report an image entry that an opaque directory hides.
    Hidden,
    /// Descend into a directory. The key ends in a slash, so that its content sorts correctly.
    Descend(Visited),
    /// Emit the image's entry.
    FromImage,
    /// Descend into the image's directory.
    DescendImage,
}

/// Whether a directory has been passed to the visitor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visited {
    Yes,
    /// The directory is unchanged.
    No,
}

impl Walk<'_> {
    /// Walks one directory. `hides` is set if an ancestor is opaque. `upper` is `None` if the
    /// directory is walked only to reach the workspace folder.
    fn folder(
        &mut self,
        upper: Option<&OwnedFd>,
        below: Option<&OwnedFd>,
        hides: bool,
    ) -> Result<(), WalkError> {
        let mut hides = hides;
        if !hides && let Some(upper) = upper {
            hides = is_opaque(upper.as_fd()).map_err(|error| self.at(error))?;
        }

        // An action on a directory adds the descent into it as another action. The map places that
        // after siblings such as `a-b`, which sort between `a` and `a/`.
        let mut actions = self.actions(upper, below, hides)?;
        while let Some((name, action)) = actions.pop_first() {
            let len = self.path.len();
            if len > 0 {
                self.path.push(b'/');
            }
            self.path.extend_from_slice(name.strip_suffix(b"/").unwrap_or(&name));

            match action {
                Action::Entry if !self.in_image && self.own.is_excluded(&self.path) => {
                    self.visitor.excluded(Excluded::Volatile);
                }
                Action::Entry => {
                    if let Some(visited) = self.entry(upper, below, &name)? {
                        actions.insert([&name[..], b"/"].concat(), Action::Descend(visited));
                    }
                }
                Action::Hidden if self.own.is_excluded(&self.path) => {}
                Action::Hidden => {
                    let hidden = self.below(below, &name)?;
                    self.removed(hidden.as_ref())?;
                }
                Action::Descend(visited) => {
                    self.descend(upper, below, &name[..name.len() - 1], hides, visited)?;
                }
                Action::FromImage => {
                    if self.in_image(|walk| walk.entry(below, None, &name))?.is_some() {
                        actions.insert([&name[..], b"/"].concat(), Action::DescendImage);
                    }
                }
                Action::DescendImage => {
                    let name = &name[..name.len() - 1];
                    self.in_image(|walk| walk.descend(below, None, name, false, Visited::Yes))?;
                }
            }

            self.path.truncate(len);
        }
        Ok(())
    }

    /// Returns the actions for one directory, ordered by name.
    fn actions(
        &self,
        upper: Option<&OwnedFd>,
        below: Option<&OwnedFd>,
        hides: bool,
    ) -> Result<BTreeMap<Vec<u8>, Action>, WalkError> {
        let names = upper.map(|upper| self.names(upper)).transpose()?.unwrap_or_default();
        let mut actions = BTreeMap::new();

        // Under an opaque directory, the image's entries are removed. Those that the upper directory
        // also has are overwritten with `Action::Entry` below.
        if hides
            && !self.options.whole
            && let Some(below) = below
        {
            let hidden = self.names(below)?;
            actions.extend(hidden.into_iter().map(|name| (name, Action::Hidden)));
        }

        // The way to the workspace folder must be walked even if the upper directory lacks it.
        if let Some((name, is_last)) = self.to_project()
            && !names.contains(name)
        {
            if is_last || self.options.whole {
                actions.insert(name.to_vec(), Action::Entry);
            } else {
                actions.insert([name, b"/"].concat(), Action::Descend(Visited::No));
            }
        }
        actions.extend(names.into_iter().map(|name| (name, Action::Entry)));

        // The whole tree also has the image's entries that the workload has left alone.
        if self.options.whole
            && let Some(below) = below
        {
            for name in self.names(below)? {
                let is_volatile = self.own.is_excluded(&self.join(&name));
                if is_volatile || (!hides && !actions.contains_key(&name)) {
                    actions.insert(name, Action::FromImage);
                }
            }
        }
        Ok(actions)
    }

    /// Handles one entry. For a directory to descend into, returns whether it was visited.
    fn entry(
        &mut self,
        upper: Option<&OwnedFd>,
        below: Option<&OwnedFd>,
        name: &[u8],
    ) -> Result<Option<Visited>, WalkError> {
        self.visitor.progress(true)?;
        let entry = match (self.project(), upper) {
            (Some(folder), _) => lookup(folder, b"."),
            (None, Some(upper)) => lookup(upper, name),
            (None, None) => Ok(Lookup::Nothing),
        };
        let entry = entry.map_err(|error| self.at(error))?;
        let before = self.below(below, name)?;

        let file = match entry {
            Lookup::File(file) => file,
            // Renamed or removed concurrently, or only an ancestor of the workspace folder.
            Lookup::Nothing => return self.unchanged(before.as_ref()),
            Lookup::Socket => {
                self.visitor.excluded(Excluded::Socket);
                self.removed(before.as_ref())?;
                return Ok(None);
            }
            Lookup::Whiteout => {
                self.removed(before.as_ref())?;
                return Ok(None);
            }
        };

        // A generated file counts without the lines that the guest agent has added.
        let file = match self.own.edited(&self.path) {
            Some(content) if !self.in_image => {
                file.with_content(content).map_err(|error| self.at(error))?
            }
            _ => file,
        };

        let now = file.meta;
        let what = match before {
            None if self.is_agent_made(&file)? => return Ok(None),
            None => ChangeKind::Added(now),
            Some(before) => {
                let path = &self.path;
                let visitor = &mut *self.visitor;
                let mut differs = file
                    .differs(&before, &mut || visitor.progress(false).map_err(CompareError::Walk))
                    .map_err(|stop| stop.at(path))?;
                if differs == Differences::default() {
                    differs.links = self.links.differ(path, &file, &before)?;
                }

                let is_recompiled = self.options.bytecode
                    && name.ends_with(b".py")
                    && now.modified_s != before.meta.modified_s
                    && upper.map_or(Ok(None), |upper| self.open(upper, b"__pycache__"))?.is_some();
                if differs == Differences::default() && !is_recompiled {
                    return self.unchanged(Some(&before));
                }

                if self.options.whole {
                    ChangeKind::Added(now)
                } else {
                    ChangeKind::Changed { before: before.meta, now, differs }
                }
            }
        };

        self.emit(what, Some(&file))?;
        Ok((now.kind == Kind::Directory).then_some(Visited::Yes))
    }

    /// Handles an unchanged entry. For a directory, returns whether it was visited.
    fn unchanged(&mut self, image: Option<&OpenFile>) -> Result<Option<Visited>, WalkError> {
        let Some(image) = image else { return Ok(None) };
        let mut visited = Visited::No;
        if self.options.whole {
            self.emit(ChangeKind::Added(image.meta), Some(image))?;
            visited = Visited::Yes;
        }
        Ok((image.meta.kind == Kind::Directory).then_some(visited))
    }

    fn emit(&mut self, what: ChangeKind, now: Option<&OpenFile>) -> Result<(), WalkError> {
        for (len, folder) in self.ancestors.drain(..) {
            self.visitor.ancestor(&self.path[..len], &folder)?;
        }
        self.visitor.change(Change { path: self.path.clone(), what }, now)
    }

    fn descend(
        &mut self,
        upper: Option<&OwnedFd>,
        below: Option<&OwnedFd>,
        name: &[u8],
        hides: bool,
        visited: Visited,
    ) -> Result<(), WalkError> {
        if self.depth == PATH_DEPTH_MAX {
            return Err(WalkError::TooDeep { path: self.path.clone(), max: PATH_DEPTH_MAX });
        }

        // The workspace folder hides everything under its mount point.
        let (folder, hides) = match self.project() {
            Some(folder) => (self.open(folder, b".")?, true),
            None => (upper.map_or(Ok(None), |upper| self.open(upper, name))?, hides),
        };
        if folder.is_none() && self.to_project().is_none() {
            return Ok(());
        }

        let image = self.below(below, name)?.filter(|image| image.meta.kind == Kind::Directory);
        let below =
            image.as_ref().map(OpenFile::folder).transpose().map_err(|error| self.at(error))?;

        // An unchanged directory is only reported if a change turns up inside it.
        let ancestors = self.ancestors.len();
        if visited == Visited::No
            && let Some(image) = image
        {
            self.ancestors.push((self.path.len(), image));
        }

        self.depth += 1;
        self.folder(folder.as_ref(), below.as_ref(), hides)?;
        self.depth -= 1;

        // Drop this directory, unless a change inside it has already flushed it.
        self.ancestors.truncate(ancestors);
        Ok(())
    }

    /// Opens a subdirectory for reading. Returns `None` if the name is not a directory.
    fn open(&self, parent: &OwnedFd, name: &[u8]) -> Result<Option<OwnedFd>, WalkError> {
        match lookup(parent, name).map_err(|error| self.at(error))? {
            Lookup::File(file) if file.meta.kind == Kind::Directory => {
                file.folder().map(Some).map_err(|error| self.at(error))
            }
            Lookup::File(_) | Lookup::Socket | Lookup::Whiteout | Lookup::Nothing => Ok(None),
        }
    }

    fn below(&self, below: Option<&OwnedFd>, name: &[u8]) -> Result<Option<OpenFile>, WalkError> {
        let Some(below) = below else { return Ok(None) };
        match lookup(below, name).map_err(|error| self.at(error))? {
            Lookup::File(file) => Ok(Some(file)),
            Lookup::Socket | Lookup::Whiteout | Lookup::Nothing => Ok(None),
        }
    }

    fn removed(&mut self, before: Option<&OpenFile>) -> Result<(), WalkError> {
        match before {
            Some(before) if !self.options.whole => {
                self.emit(ChangeKind::Removed(before.meta), None)
            }
            _ => Ok(()),
        }
    }

    /// Runs a closure in the mode that emits the image's files.
    fn in_image<T>(&mut self, lookup: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::replace(&mut self.in_image, true);
        let result = lookup(self);
        self.in_image = before;
        result
    }

    /// Returns the workspace folder if it is included and mounted at the current path.
    fn project(&self) -> Option<&OwnedFd> {
        let project = self.options.project.as_ref()?;
        (project.path == self.path).then_some(&project.folder)
    }

    /// If the workspace folder is included and lies under the current path, returns the next
    /// component towards it and whether that is the last one.
    fn to_project(&self) -> Option<(&[u8], bool)> {
        let path = &self.options.project.as_ref()?.path[..];
        let rest = if self.path.is_empty() {
            path
        } else {
            path.strip_prefix(&self.path[..])?.strip_prefix(b"/")?
        };
        let name = rest.split(|&byte| byte == b'/').next()?;
        Some((name, name.len() == rest.len()))
    }

    fn join(&self, name: &[u8]) -> Vec<u8> {
        if self.path.is_empty() { name.to_vec() } else { [&self.path, &b"/"[..], name].concat() }
    }

    /// Returns whether the guest agent created this entry and it contains nothing to report.
    fn is_agent_made(&self, file: &OpenFile) -> Result<bool, WalkError> {
        if self.in_image || self.project().is_some() || self.to_project().is_some() {
            return Ok(false);
        }
        self.is_agent_made_at(&self.path, file)
    }

    fn is_agent_made_at(&self, path: &[u8], file: &OpenFile) -> Result<bool, WalkError> {
        if !self.own.could_have_created(path, &file.meta) {
            return Ok(false);
        }
        if file.meta.kind != Kind::Directory {
            return Ok(true);
        }

        let folder = file.folder().map_err(|error| WalkError::at(path, error))?;
        for name in self.names(&folder)? {
            let inside = [path, b"/", &name].concat();
            if self.own.is_excluded(&inside) {
                continue;
            }
            let is_agent_made =
                match lookup(&folder, &name).map_err(|error| WalkError::at(path, error))? {
                    // The recursion is limited by the depth of the guest agent's own paths.
                    Lookup::File(file) => self.is_agent_made_at(&inside, &file)?,
                    Lookup::Socket | Lookup::Whiteout | Lookup::Nothing => true,
                };
            if !is_agent_made {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn names(&self, folder: &OwnedFd) -> Result<BTreeSet<Vec<u8>>, WalkError> {
        names(folder, &self.path)
    }

    fn at(&self, source: io::Error) -> WalkError {
        WalkError::at(&self.path, source)
    }
}

/// Lists a directory. `path` is used for errors.
pub(super) fn names(folder: &OwnedFd, path: &[u8]) -> Result<BTreeSet<Vec<u8>>, WalkError> {
    let mut names = BTreeSet::new();
    for entry in Dir::read_from(folder).map_err(|error| WalkError::at(path, error))? {
        let entry = entry.map_err(|error| WalkError::at(path, error))?;
        let name = entry.file_name().to_bytes();
        if name == b"." || name == b".." {
            continue;
        }
        if names.len() == ENTRIES_MAX {
            return Err(WalkError::TooMany { path: path.to_vec(), max: ENTRIES_MAX });
        }
        names.insert(name.to_vec());
    }
    Ok(names)
}

/// An error during a comparison, from IO or from the visitor.
enum CompareError {
    Io(io::Error),
    Walk(WalkError),
}

impl From<io::Error> for CompareError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl CompareError {
    fn at(self, path: &[u8]) -> WalkError {
        match self {
            Self::Io(source) => WalkError::At { path: path.to_vec(), source },
            Self::Walk(error) => error,
        }
    }
}

#[cfg(test)]
mod tests;
