//! Builds the input trees of reconciliation from listings, bases and exclusions.
//!
//! An unlisted path is distinguished from a deleted one: a path that exists but is ignored, secret
//! or unreadable on either side is left unchanged on both.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::decide::{Content, Node, NodeKind, Side};
use towline_filesync::direction::DirectionRules;
use towline_filesync::reconcile::{Nodes, below, region, zip_trees};
use towline_filesync::tree::Features;
use towline_filesync::{Entry, Kind, TreePath};

use crate::ledger::{Base, Gap, Note, Origin};

/// The three trees of one round.
#[derive(Debug, Default)]
pub(crate) struct Trees {
    pub(crate) bases: Nodes,
    pub(crate) laptop: Nodes,
    pub(crate) guest: Nodes,
}

/// The listings from which the trees are built.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Listings<'a> {
    pub(crate) bases: &'a BTreeMap<TreePath, Base>,
    pub(crate) laptop: &'a BTreeMap<TreePath, Entry>,
    pub(crate) guest: &'a BTreeMap<TreePath, Entry>,
    pub(crate) notes: &'a BTreeMap<TreePath, Note>,
    /// The features of the laptop's file system.
    pub(crate) features: Features,
}

impl<'a> Listings<'a> {
    /// Returns the present tree of a side.
    pub(crate) fn of(self, side: Side) -> &'a BTreeMap<TreePath, Entry> {
        match side {
            Side::Laptop => self.laptop,
            Side::Guest => self.guest,
        }
    }

    /// Returns a side's entry from when both last agreed.
    pub(crate) fn synced(self, side: Side, path: &TreePath) -> Option<Entry> {
        let base = self.bases.get(path)?;
        Some(match side {
            Side::Laptop => base.laptop(),
            Side::Guest => base.guest(),
        })
    }

    pub(crate) fn origin(self, path: &TreePath) -> Origin {
        self.notes.get(path).map_or(Origin::User, |note| note.origin)
    }

    /// Returns whether the sandbox has a directory only because it had ignored files when the user
    /// removed it.
    pub(crate) fn is_kept_directory(self, path: &TreePath) -> bool {
        self.notes.get(path).is_some_and(|note| note.gap == Some(Gap::KeptForIgnored))
            && self.guest.get(path).is_some_and(|remote| remote.kind == Kind::Directory)
    }
}

impl Trees {
    /// Builds the region of the trees that a plan needs, without excluded paths.
    pub(crate) fn new(
        listings: Listings<'_>,
        unsettled: &BTreeSet<TreePath>,
        excluded: &BTreeSet<TreePath>,
    ) -> Self {
        let Listings { bases, laptop, guest, features, .. } = listings;
        let paths = region(unsettled, bases, laptop, guest, |path: &TreePath| {
            let kinds =
                [laptop.get(path), guest.get(path)].map(|entry| entry.map(|entry| entry.kind));
            kinds == [Some(Kind::Directory); 2]
        });

        let mut trees = Self::default();
        for path in paths {
            if excluded.contains(&path) {
                continue;
            }
            let base = bases.get(&path);
            let local = laptop.get(&path);
            let remote = guest.get(&path);

            if let Some(base) = base.map(Base::laptop) {
                let content = base.content().map_or(Content::Base, Content::Known);
                trees.bases.insert(path.clone(), node(&base, content));
            }
            // The user has removed this directory, and the sandbox has kept it for its ignored files.
            // With a base, it counts as a local deletion again, which succeeds once it is empty.
            if let Some(remote) = remote
                && listings.is_kept_directory(&path)
            {
                trees.bases.insert(path.clone(), node(remote, Content::Base));
            }

            if let Some(local) = local {
                let content = content(local, base.map(Base::laptop).as_ref());
                trees.laptop.insert(path.clone(), node(local, content));
            }
            if let Some(remote) = remote {
                let content = content(remote, base.map(Base::guest).as_ref());
                trees.guest.insert(path, node(remote, content));
            }
        }

        if !features.has_modes {
            trees.take_modes_from_guest();
        }
        trees
    }

    /// Removes the paths that the policy hides, so that neither side's copy changes.
    pub(crate) fn remove_hidden(&mut self, path_rules: &DirectionRules) {
        if !path_rules.may_hide() {
            return;
        }
        for tree in [&mut self.bases, &mut self.laptop, &mut self.guest] {
            tree.retain(|path, _| !path_rules.hides(path));
        }
    }

    /// Makes the sandbox's modes stand in for those that the laptop cannot store.
    fn take_modes_from_guest(&mut self) {
        copy_modes(&self.guest, &mut self.bases);
        copy_modes(&self.bases, &mut self.laptop);
        copy_modes(&self.guest, &mut self.laptop);
    }
}

/// Gives each node of `to` the mode of the node of the same path and kind in `from`, if there is one.
fn copy_modes(from: &Nodes, to: &mut Nodes) {
    for (path, node) in to {
        let other = from.get(path).filter(|other| other.kind() == node.kind());
        node.mode = other.map_or(node.mode, |other| other.mode);
    }
}

/// Returns those of the given paths, or of all paths, on which the sides may disagree. Others need
/// no step.
pub(crate) fn unsettled(
    dirty_paths: Option<BTreeSet<TreePath>>,
    listings: Listings<'_>,
) -> BTreeSet<TreePath> {
    let Listings { bases, laptop, guest, features, .. } = listings;
    if let Some(mut paths) = dirty_paths {
        paths.retain(|path| {
            let is_known =
                bases.contains_key(path) || laptop.contains_key(path) || guest.contains_key(path);
            is_known && !is_settled(bases.get(path), laptop.get(path), guest.get(path), features)
        });
        return paths;
    }

    zip_trees(bases, laptop, guest)
        .filter(|(_, base, local, remote)| !is_settled(*base, *local, *remote, features))
        .map(|(path, ..)| path.clone())
        .collect()
}

/// Returns whether both sides still have the base's version of a path, and agree on its metadata.
fn is_settled(
    base: Option<&Base>,
    local: Option<&Entry>,
    remote: Option<&Entry>,
    features: Features,
) -> bool {
    let (Some(base), Some(local), Some(remote)) = (base, local, remote) else { return false };
    local.is_version(&base.laptop())
        && remote.is_version(&base.guest())
        && local.kind == remote.kind
        && (local.mode == remote.mode || !features.has_modes)
        && (local.kind != Kind::File
            || features.stores_time(remote.stamp.mtime_ns, local.stamp.mtime_ns))
}

fn node(entry: &Entry, content: Content) -> Node {
    let what = match entry.kind {
        Kind::Directory => NodeKind::Directory,
        Kind::Symlink => NodeKind::Symlink(entry.target().to_vec()),
        Kind::File => NodeKind::File { content, size: entry.stamp.size },
    };
    Node { what, mode: entry.mode }
}

/// Returns the state of a file's content without reading it. Equal size and time on both sides
/// prove nothing: both files may have been written in one clock tick, or given that time.
fn content(entry: &Entry, base: Option<&Entry>) -> Content {
    if base.is_some_and(|base| entry.has_content_of(base)) {
        Content::Base
    } else if let Some(id) = entry.content() {
        Content::Known(id)
    } else {
        Content::Unread
    }
}

/// Returns the directories that contain only ignored paths, at any depth, and that are to stay on
/// their side: new local ones, and those that the sandbox has kept after the user removed them.
pub(crate) fn ignored_only_directories(
    unsettled: &BTreeSet<TreePath>,
    listings: Listings<'_>,
) -> BTreeSet<TreePath> {
    let Listings { bases, laptop, guest, .. } = listings;
    let mut directories = BTreeSet::new();

    // Children come first, because a parent counts only if all of its children do.
    for path in unsettled.iter().rev().filter(|path| !bases.contains_key(*path)) {
        let tree = match (laptop.get(path), guest.get(path)) {
            (Some(local), None) if local.kind == Kind::Directory => laptop,
            (None, Some(_)) if listings.is_kept_directory(path) => guest,
            _ => continue,
        };
        let has_entries = below(tree, path).next().is_some();
        if tree[path].only_ignored
            || has_entries && below(tree, path).all(|inside| directories.contains(inside))
        {
            directories.insert(path.clone());
        }
    }
    directories
}

/// Returns the paths that appear deleted in the sandbox. A lookup must confirm each.
pub(crate) fn missing_remote(
    unsettled: &BTreeSet<TreePath>,
    listings: Listings<'_>,
) -> Vec<TreePath> {
    let Listings { bases, laptop, guest, .. } = listings;
    unsettled
        .iter()
        .filter(|path| bases.contains_key(*path) && laptop.contains_key(*path))
        .filter(|path| !guest.contains_key(*path))
        .cloned()
        .collect()
}
