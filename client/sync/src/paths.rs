//! Walks along paths.

use towline_filesync::TreePath;

/// Returns the ancestors of a path, innermost first.
pub(crate) fn ancestors(path: &TreePath) -> impl Iterator<Item = TreePath> + use<> {
    std::iter::successors(path.parent(), TreePath::parent)
}
