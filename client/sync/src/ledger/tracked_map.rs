//! A map of paths that tracks its changes since the last save, and since the last record of the
//! journal.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Deref;

use towline_filesync::TreePath;

/// Dereferences to a map for reading. All writes go through its methods.
#[derive(Debug)]
pub(super) struct TrackedMap<T> {
    tree: BTreeMap<TreePath, T>,
    changed: BTreeSet<TreePath>,
    /// The paths that have changed since the last record. One may be listed several times.
    unjournaled: Vec<TreePath>,
    /// The first value that was replaced or removed at each path since it was saved.
    replaced: BTreeMap<TreePath, T>,
}

impl<T: Clone + PartialEq> TrackedMap<T> {
    pub(super) fn insert(&mut self, path: TreePath, value: T) {
        match self.tree.entry(path.clone()) {
            btree_map::Entry::Occupied(entry) if *entry.get() == value => return,
            btree_map::Entry::Occupied(mut entry) => {
                self.replaced.entry(path.clone()).or_insert(entry.insert(value));
            }
            btree_map::Entry::Vacant(entry) => {
                entry.insert(value);
            }
        }
        self.note_change(path);
    }

    pub(super) fn remove(&mut self, path: &TreePath) {
        if let Some(value) = self.tree.remove(path) {
            self.replaced.entry(path.clone()).or_insert(value);
            self.note_change(path.clone());
        }
    }

    fn note_change(&mut self, path: TreePath) {
        self.unjournaled.push(path.clone());
        self.changed.insert(path);
    }

    /// Returns the value that the first unsaved change of a path replaced.
    pub(super) fn replaced(&self, path: &TreePath) -> Option<&T> {
        self.replaced.get(path)
    }

    /// Returns a path's value, unless it has changed since the last save.
    pub(super) fn saved_value(&self, path: &TreePath) -> Option<&T> {
        if self.changed.contains(path) { None } else { self.tree.get(path) }
    }

    /// Marks all paths as unsaved.
    pub(super) fn all_unsaved(&mut self) {
        self.changed.extend(self.tree.keys().cloned());
        self.unjournaled.extend(self.tree.keys().cloned());
    }

    /// Inserts or removes a path.
    pub(super) fn set(&mut self, path: TreePath, value: Option<T>) {
        match value {
            Some(value) => self.insert(path, value),
            None => self.remove(&path),
        }
    }

    pub(super) fn clear(&mut self) {
        for path in std::mem::take(&mut self.tree).into_keys() {
            self.note_change(path);
        }
        self.replaced.clear();
    }

    pub(super) fn changed(&self) -> &BTreeSet<TreePath> {
        &self.changed
    }

    pub(super) fn unjournaled(&self) -> &[TreePath] {
        &self.unjournaled
    }

    pub(super) fn journaled(&mut self) {
        self.unjournaled = Vec::new();
    }

    pub(super) fn saved(&mut self) {
        self.changed.clear();
        self.replaced.clear();
    }

    /// Returns whether most paths have changed since the last save.
    pub(super) fn is_mostly_new(&self) -> bool {
        self.changed.len() > self.tree.len() / 2
    }
}

/// Builds a map that counts as saved.
impl<T> FromIterator<(TreePath, T)> for TrackedMap<T> {
    fn from_iter<I: IntoIterator<Item = (TreePath, T)>>(all: I) -> Self {
        Self { tree: all.into_iter().collect(), ..Self::default() }
    }
}

impl<T> IntoIterator for TrackedMap<T> {
    type Item = (TreePath, T);
    type IntoIter = btree_map::IntoIter<TreePath, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.tree.into_iter()
    }
}

impl<T> Default for TrackedMap<T> {
    fn default() -> Self {
        Self {
            tree: BTreeMap::new(),
            changed: BTreeSet::new(),
            unjournaled: Vec::new(),
            replaced: BTreeMap::new(),
        }
    }
}

impl<T> Deref for TrackedMap<T> {
    type Target = BTreeMap<TreePath, T>;

    fn deref(&self) -> &Self::Target {
        &self.tree
    }
}
