//! Builds the input trees of reconciliation from listings, bases and exclusions.
//!
//! An unlisted path is distinguished from a deleted one: a path that exists but is ignored, secret
//! or unreadable on either side is left unchanged on both.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::classes::OWN_NAMES;
use towline_filesync::decide::{Content, Node, NodeKind};
use towline_filesync::reconcile::{Nodes, below, region, zip_trees};
use towline_filesync::tree::{Features, Root};
use towline_filesync::{Entry, Kind, TreePath};

use super::link::SyncError;
use super::state::Base;

/// The three trees of one round.
#[derive(Debug, Default)]
pub(super) struct Trees {
    pub(super) bases: Nodes,
    pub(super) laptop: Nodes,
    pub(super) guest: Nodes,
}

/// The listings from which the trees are built.
#[derive(Debug, Clone, Copy)]
pub(super) struct Listings<'a> {
    pub(super) bases: &'a BTreeMap<TreePath, Base>,
    pub(super) laptop: &'a BTreeMap<TreePath, Entry>,
    pub(super) guest: &'a BTreeMap<TreePath, Entry>,
    /// The features of the laptop's file system.
    pub(super) features: Features,
}

impl Trees {
    /// Builds the region of the trees that a plan needs, without excluded paths.
    pub(super) fn new(
        listings: Listings<'_>,
        unsettled: &BTreeSet<TreePath>,
        excluded: &BTreeSet<TreePath>,
    ) -> Self {
        let Listings { bases, laptop, guest, features } = listings;
        let is_directory = |path: &TreePath| {
            let kinds =
                [laptop.get(path), guest.get(path)].map(|entry| entry.map(|entry| entry.kind));
            kinds == [Some(Kind::Directory); 2]
        };
        let mut trees = Self::default();
        for path in region(unsettled, bases, laptop, guest, is_directory) {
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

    /// Makes the sandbox's modes stand in for those that the laptop cannot store.
    fn take_modes_from_guest(&mut self) {
        let copy_modes = |from: &Nodes, to: &mut Nodes| {
            for (path, node) in to {
                let other = from.get(path).filter(|other| other.kind() == node.kind());
                node.mode = other.map_or(node.mode, |other| other.mode);
            }
        };
        copy_modes(&self.guest, &mut self.bases);
        copy_modes(&self.bases, &mut self.laptop);
        copy_modes(&self.guest, &mut self.laptop);
    }
}

/// Returns those of the given paths, or of all paths, on which the sides may disagree. Others need
/// no step.
pub(super) fn unsettled(
    dirty_paths: Option<BTreeSet<TreePath>>,
    listings: Listings<'_>,
) -> BTreeSet<TreePath> {
    let Listings { bases, laptop, guest, features } = listings;
    let settled = |base: Option<&Base>, local: Option<&Entry>, remote: Option<&Entry>| {
        base.zip(local)
            .zip(remote)
            .is_some_and(|((base, local), remote)| is_settled(base, local, remote, features))
    };
    if let Some(mut paths) = dirty_paths {
        let seen = |path: &TreePath| {
            bases.contains_key(path) || laptop.contains_key(path) || guest.contains_key(path)
        };
        paths.retain(|path| {
            seen(path) && !settled(bases.get(path), laptop.get(path), guest.get(path))
        });
        return paths;
    }
    zip_trees(bases, laptop, guest)
        .filter(|(_, base, local, remote)| !settled(*base, *local, *remote))
        .map(|(path, ..)| path.clone())
        .collect()
}

fn is_settled(base: &Base, local: &Entry, remote: &Entry, features: Features) -> bool {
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

/// Returns the paths that exist locally but are not listed.
pub(super) fn unlisted_local(
    root: &Root,
    unsettled: &BTreeSet<TreePath>,
    listings: Listings<'_>,
) -> BTreeSet<TreePath> {
    unsettled
        .iter()
        .filter(|path| !listings.laptop.contains_key(*path))
        // A path that cannot be checked is assumed to exist.
        .filter(|path| root.exists(path).unwrap_or(true))
        .cloned()
        .collect()
}

/// Returns the local directories that contain only ignored paths, at any depth, and that the
/// sandbox does not have.
pub(super) fn ignored_only_directories(
    unsettled: &BTreeSet<TreePath>,
    listings: Listings<'_>,
) -> BTreeSet<TreePath> {
    let Listings { bases, laptop, guest, .. } = listings;
    let mut directories = BTreeSet::new();
    let is_local_only = |path: &&TreePath| !bases.contains_key(*path) && !guest.contains_key(*path);
    for path in unsettled.iter().rev().filter(is_local_only) {
        let Some(entry) = laptop.get(path).filter(|entry| entry.kind == Kind::Directory) else {
            continue;
        };
        let has_entries = below(laptop, path).next().is_some();
        if entry.only_ignored
            || has_entries && below(laptop, path).all(|inside| directories.contains(inside))
        {
            directories.insert(path.clone());
        }
    }
    directories
}

/// Returns the paths that appear deleted in the sandbox. A lookup must confirm each.
pub(super) fn missing_remote(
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

/// Rejects an entry from the sandbox that is in one of Towline's own directories.
pub(super) fn check(path: &TreePath) -> Result<(), SyncError> {
    if path.components().next().is_some_and(|first| OWN_NAMES.contains(&first)) {
        return Err(SyncError::Protocol(format!("listing contains the reserved path `{path}`")));
    }
    Ok(())
}
