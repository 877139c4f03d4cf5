//! The names under which a repository syncs when it lies outside its folder. Pure.
//!
//! Linked worktrees, submodules and subdirectories have such an *outer* repository. Both ends graft its
//! common directory into the tree as `.git`, so every rule for an ordinary `.git` applies to it. The
//! object directories that a repository borrows from are grafted below that.

pub use towline_proto::v1::OuterRepository;

use crate::path::TreePath;

/// Maximum number of object directories that a repository may borrow from.
pub const BORROWED_MAX: usize = 16;

/// The file with the patterns of a sparse checkout, in the checkout's git directory.
pub const SPARSE_PATTERNS: &str = "info/sparse-checkout";

/// The start of the name of a borrowed object directory in `.git`.
const BORROWED_PREFIX: &str = "borrowed-";

/// The names in a git directory that all worktrees share (gitrepository-layout(5)).
const SHARED_NAMES: &str = "annex config crypt description gc.log git-crypt hooks \
    info lfs logs lost-found objects packed-refs refs reftable remotes rr-cache shallow svn worktrees";

/// The names that each worktree has for itself, apart from those like `MERGE_HEAD`.
const CHECKOUT_NAMES: &str = "HEAD commondir config.worktree gitdir index locked modules \
    rebase-apply rebase-merge sequencer";

/// Returns each grafted path of the tree with the absolute path of its directory, parents first.
pub fn directories(outer: &OuterRepository) -> Vec<(TreePath, &[u8])> {
    let mut named = Vec::new();
    if !outer.common_directory.is_empty() {
        named.push((".git".to_owned(), &outer.common_directory[..]));
    }
    for (number, directory) in outer.borrowed.iter().take(BORROWED_MAX).enumerate() {
        named.push((format!(".git/{BORROWED_PREFIX}{number}"), directory));
    }

    named
        .into_iter()
        .filter_map(|(name, place)| Some((TreePath::from_bytes(name.as_bytes()).ok()?, place)))
        .collect()
}

/// Returns whether a path is a borrowed object directory, or lies in one.
pub fn is_borrowed(path: &TreePath) -> bool {
    let inner = path.as_bytes().strip_prefix(b".git/");
    inner.is_some_and(|inner| inner.starts_with(BORROWED_PREFIX.as_bytes()))
}

/// Splits a path in a common directory, or a ref name, into its checkout's prefix and the rest. The
/// prefix is `worktrees/NAME/` for a linked worktree, and empty for the main one.
pub fn split_checkout(path: &[u8]) -> (&[u8], &[u8]) {
    let rest = path.strip_prefix(b"worktrees/");
    let slash = rest.and_then(|rest| rest.iter().position(|byte| *byte == b'/'));
    path.split_at(slash.map_or(0, |at| "worktrees/".len() + at + 1))
}

/// Returns the prefix of the checkout that owns a path in a common directory, or a ref. Returns `None`
/// if all checkouts share it.
pub fn owner_of(path: &[u8]) -> Option<&[u8]> {
    let (prefix, inside) = split_checkout(path.strip_suffix(b".lock").unwrap_or(path));
    if !prefix.is_empty() {
        return Some(prefix);
    }

    let names: Vec<&[u8]> = inside.split(|byte| *byte == b'/').take(3).collect();
    let is_of_main_checkout = match names[..] {
        [b"logs", b"HEAD"] | [b"info", b"sparse-checkout"] => true,
        [b"refs", kind, ..] | [b"logs", b"refs", kind] => {
            matches!(kind, b"bisect" | b"rewritten" | b"worktree")
        }
        [name, ..] => is_checkout_name(name),
        [] => false,
    };
    if is_of_main_checkout { Some(b"") } else { None }
}

/// Returns whether a path in a grafted repository stays on its own side.
pub(crate) fn hides(outer: &OuterRepository, path: &TreePath) -> bool {
    let Some(inner) = path.as_bytes().strip_prefix(b".git/") else { return false };
    if outer.common_directory.is_empty() || is_borrowed(path) {
        return false;
    }

    let (prefix, inside) = split_checkout(inner);
    let is_own_checkout = prefix == outer.checkout;
    // A linked worktree has the directory `info` only for these patterns.
    let has_patterns =
        inside == SPARSE_PATTERNS.as_bytes() || inside == b"info" && !prefix.is_empty();
    if is_own_checkout && has_patterns {
        return !outer.sparse_patterns.is_empty();
    }

    // The submodules of another checkout are repositories that the folder has no use for.
    let name = inside.split(|byte| *byte == b'/').next().unwrap_or_default();
    if name == b"modules" {
        return !is_own_checkout;
    }

    // `git init` creates this directory, but git no longer uses it. Whatever is in it is the user's, such
    // as the worktree `branches/fix` of a bare repository.
    if name == b"branches" {
        return inside != name;
    }

    // People keep worktrees and other files in a bare repository's directory, and some tools put
    // worktrees into `.git`. Only git's own names sync, so that the sandbox gets none of those files.
    !is_one_of(SHARED_NAMES, name) && !is_checkout_name(name)
}

fn is_checkout_name(name: &[u8]) -> bool {
    let is_like_merge_head =
        name.contains(&b'_') && name.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'_');
    is_like_merge_head || name.starts_with(b"sharedindex.") || is_one_of(CHECKOUT_NAMES, name)
}

fn is_one_of(names: &str, name: &[u8]) -> bool {
    names.split_ascii_whitespace().any(|known| known.as_bytes() == name)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn git_agrees_about_the_paths_that_worktrees_share() {
        let paths = "HEAD index index.lock MERGE_HEAD FETCH_HEAD logs/HEAD logs/HEAD.lock config \
            logs/refs/heads/a logs/refs/bisect/a refs/heads/HEAD refs/heads/a.lock refs/bisect/bad \
            refs/worktree/a refs/rewritten/a refs/stash packed-refs packed-refs.lock info/exclude \
            info/sparse-checkout objects/12/34 hooks/a modules/a/HEAD rebase-merge/onto shallow \
            sequencer/todo config.worktree rr-cache/1 sharedindex.1f";
        let script = format!(
            "git init -q; git -c user.name=A -c user.email=a@example.org commit -qm a --allow-empty
            git worktree add -q linked; for path in {paths}; do git -C linked rev-parse --git-path $path; done"
        );
        let scratch = tempfile::tempdir().unwrap();
        let output = Command::new("sh").args(["-ec", &script]).current_dir(&scratch).output();
        let places = String::from_utf8(output.unwrap().stdout).unwrap();

        assert_eq!(places.lines().count(), paths.split_whitespace().count());
        for (path, place) in paths.split_whitespace().zip(places.lines()) {
            let is_private = place.contains("/worktrees/linked/");
            assert_eq!(owner_of(path.as_bytes()).is_some(), is_private, "{path}");
        }
    }
}
