//! The subset of a folder that an incremental plan needs.
//!
//! A path on which both sides still agree needs no step, unless one of its ancestors is no longer a
//! directory on both sides.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::iter::Peekable;
use std::ops::Bound;

use crate::path::TreePath;

/// A path and its value in each of three trees.
pub type Row<'a, A, B, C> = (&'a TreePath, Option<&'a A>, Option<&'a B>, Option<&'a C>);

/// Iterates over three trees in lockstep, in path order.
pub fn zip_trees<'a, A, B, C>(
    a: &'a BTreeMap<TreePath, A>,
    b: &'a BTreeMap<TreePath, B>,
    c: &'a BTreeMap<TreePath, C>,
) -> impl Iterator<Item = Row<'a, A, B, C>> {
    let mut a = a.iter().peekable();
    let mut b = b.iter().peekable();
    let mut c = c.iter().peekable();
    std::iter::from_fn(move || {
        let next = [a.peek().map(|i| i.0), b.peek().map(|i| i.0), c.peek().map(|i| i.0)];
        let path = next.into_iter().flatten().min()?;
        Some((path, at(&mut a, path), at(&mut b, path), at(&mut c, path)))
    })
}

fn at<'a, T>(
    tree: &mut Peekable<btree_map::Iter<'a, TreePath, T>>,
    path: &TreePath,
) -> Option<&'a T> {
    tree.next_if(|(next, _)| *next == path).map(|(_, value)| value)
}

/// Returns the paths that a plan needs if only `unsettled` paths may require a step. `is_directory`
/// reports whether a path is a directory on both sides.
pub fn region<A, B, C>(
    unsettled: &BTreeSet<TreePath>,
    bases: &BTreeMap<TreePath, A>,
    laptop: &BTreeMap<TreePath, B>,
    guest: &BTreeMap<TreePath, C>,
    is_directory: impl Fn(&TreePath) -> bool,
) -> BTreeSet<TreePath> {
    let mut region = unsettled.clone();
    let mut covered: Option<&TreePath> = None;
    for path in unsettled {
        if covered.is_some_and(|above| path.is_below(above)) || is_directory(path) {
            continue;
        }
        covered = Some(path);
        region.extend(
            below(bases, path).chain(below(laptop, path)).chain(below(guest, path)).cloned(),
        );
    }
    region.extend(git_markers(unsettled).filter(|path| laptop.contains_key(path)));
    region
}

/// Returns the descendants of a path in a tree.
pub fn below<'a, T>(
    tree: &'a BTreeMap<TreePath, T>,
    path: &'a TreePath,
) -> impl Iterator<Item = &'a TreePath> {
    let after = (Bound::Excluded(path), Bound::Unbounded);
    tree.range::<TreePath, _>(after)
        .map(|(other, _)| other)
        .take_while(|other| other.is_below(path))
}

/// Returns the paths that would mark an ancestor of these paths as a repository or as the git
/// directory of a linked worktree.
fn git_markers(paths: &BTreeSet<TreePath>) -> impl Iterator<Item = TreePath> {
    let mut directories = BTreeSet::new();
    for path in paths {
        let mut parent = path.parent();
        while let Some(directory) = parent {
            parent = directory.parent();
            if !directories.insert(directory) {
                break;
            }
        }
    }
    let at_root = [&b"HEAD"[..], b"objects"].map(|name| TreePath::from_components(&[name]).ok());
    let nested = directories.into_iter().flat_map(|directory| {
        let names = [&b"HEAD"[..], b"objects", b"gitdir"];
        names.into_iter().filter_map(move |name| directory.join(name).ok())
    });
    at_root.into_iter().flatten().chain(nested)
}
