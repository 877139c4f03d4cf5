//! Guarded paths and symlinks: changes from a sandbox that could run code on the client or escape
//! the folder. They are held and reported instead of applied.
//!
//! Pure. An allowlist applies inside `.git`, a denylist elsewhere. Names are compared as the most
//! permissive file system would compare them ([`fold`]), and `git~1` is `.git`.

#[doc(hidden)] // internal
pub mod annex;
mod tools;
#[doc(hidden)] // internal
pub mod vcs;

use self::vcs::Vcs;
use crate::direction::SyncDirection;
use crate::names::fold;
use crate::path::TreePath;

/// The reason that a change is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Held {
    /// Git would execute the file, or be redirected by it.
    Git,
    /// A tool or shell on the client would execute the file, or it configures Towline.
    Tool,
    /// A symlink that is absolute or leaves the folder.
    Symlink,
    /// A git command holds a lock.
    GitLocked,
    /// Most of the folder was deleted at once.
    MassDeletion,
    /// The path is one of git's files that are never downloaded, such as the index.
    UpOnly,
    /// The path syncs only in this direction and was modified at its destination.
    OneWay(SyncDirection),
    /// The path is download-only, and downloading it would overwrite a local change.
    OtherHere,
    /// The path is the `.git` of a repository, submodule or worktree that was added or removed, and
    /// that is held with all of its files.
    Repository,
    /// The path is the index of a sparse checkout that adds or removes held files.
    SparseCheckout,
    /// The path is an index with new flags that hide changes to files from git.
    IndexFlags,
    /// The path belongs to a git operation that is held whole, under the name of another path.
    PartOfOperation,
}

impl Held {
    /// Returns the reason as text to display after the path.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Git => "git could run code from it",
            Self::Tool => "a tool on this machine could run code from it",
            Self::Symlink => "the symlink leaves the folder",
            Self::GitLocked => "a git command in progress holds a lock",
            Self::MassDeletion => {
                "more than half of the folder was deleted at once; `tow sync accept PATH` deletes \
                 it here too"
            }
            Self::UpOnly | Self::OneWay(SyncDirection::Up) => "upload-only",
            Self::OneWay(SyncDirection::Down) => "download-only",
            Self::OtherHere => "download-only, and the local copy differs",
            Self::Repository => {
                "a repository or worktree was added or removed, and waits with all of its files; \
                 git could run code from it or contact its remotes"
            }
            Self::SparseCheckout => {
                "a sparse checkout adds or removes held files; it waits with the repository's \
                 branches until you accept those files together"
            }
            Self::IndexFlags => {
                "its new skip-worktree or assume-unchanged flags would hide changes from `git status`"
            }
            Self::PartOfOperation => {
                "part of a git operation that is held whole; `tow sync` names it"
            }
        }
    }
}

/// Files that are allowed in a git directory, because git reads them only as data.
const GIT_FILES: &[&str] = &[
    "head",
    "packed-refs",
    "orig_head",
    "fetch_head",
    "merge_head",
    "cherry_pick_head",
    "revert_head",
    "commit_editmsg",
    "merge_msg",
    "squash_msg",
    "tag_editmsg",
    "merge_mode",
    "auto_merge",
    "shallow",
    "description",
];

/// Data directories that are allowed in a git directory.
const GIT_DATA: &[&str] = &["objects", "refs", "logs"];

/// Returns the reason to hold the sandbox's version of a path, if any. `is_git_dir` reports whether
/// a directory has the layout of a bare repository, whose config git also reads.
pub fn guarded(path: &TreePath, is_git_dir: impl Fn(&TreePath) -> bool) -> Option<Held> {
    let names: Vec<String> = path.components().map(fold).collect();
    for (at, name) in names.iter().enumerate() {
        if is_dot_git(name) {
            if is_misspelled_for_git(path) {
                return Some(Held::Git);
            }
            return guarded_in_git(&names[at + 1..]);
        }
        if tools::guards_subtree(name, names.get(at + 1).map(String::as_str))
            || Vcs::folded(name).is_some_and(|vcs| vcs.guards(&names[at + 1..]))
        {
            return Some(Held::Tool);
        }
    }

    if names.last().is_some_and(|name| tools::guards_file(name)) {
        return Some(Held::Tool);
    }
    in_bare_repository(path, &names, is_git_dir)
}

/// Splits a path in a `.git` directory into the depth of its git directory and the components below
/// that. The git directory is the `.git` itself, or a submodule's `.git/modules/NAME`, where a name
/// may have several components.
fn split_at_git_directory(path: &TreePath) -> Option<(usize, Vec<&[u8]>)> {
    if !path.components().any(|name| name == b".git") {
        return None;
    }

    let mut names: Vec<&[u8]> = path.components().collect();
    let mut depth = names.iter().rposition(|name| *name == b".git")? + 1;
    // A linked worktree has submodules of its own.
    if matches!(names[depth..], [b"worktrees", _, b"modules", ..]) {
        depth += 2;
    }
    if matches!(names[depth..], [b"modules", ..]) {
        depth = (depth + 2..names.len()).find(|at| {
            matches!(
                names[*at..],
                [_] | [b"objects" | b"refs" | b"logs" | b"reftable" | b"worktrees", ..]
                    | [b"lfs", b"tmp" | b"incomplete" | b"cache", ..]
                    | [b"annex", b"journal" | b"journal-private", ..]
            )
        })?;
    }
    Some((depth, names.split_off(depth)))
}

/// Returns the git directory that contains a path: a `.git`, or a submodule's below it.
pub fn git_directory(path: &TreePath) -> Option<TreePath> {
    let (depth, _) = split_at_git_directory(path)?;
    TreePath::from_components(&path.components().take(depth).collect::<Vec<_>>()).ok()
}

/// Returns whether this is the index of a repository, submodule or linked worktree, or the shared
/// part of a split index. These are uploaded whole and never downloaded.
pub fn goes_up_only(path: &TreePath) -> bool {
    (path.name() == b"index" || path.name().starts_with(b"sharedindex."))
        && split_at_git_directory(path)
            .is_some_and(|(_, inside)| matches!(inside[..], [_] | [b"worktrees", _, _]))
}

/// Returns whether this is a temporary file, a cache or a crash log of Git LFS.
pub(crate) fn is_lfs_scratch(path: &TreePath) -> bool {
    path.components().any(|name| name == b"lfs")
        && split_at_git_directory(path).is_some_and(|(_, inside)| {
            matches!(inside[..], [b"lfs", b"tmp" | b"incomplete" | b"cache" | b"logs", ..])
        })
}

/// For a data file in a linked worktree's git directory (`.git/worktrees/NAME/HEAD`), returns the
/// `gitdir` file that locates the worktree. All other files in that directory are guarded.
pub fn gitdir_of(path: &TreePath) -> Option<TreePath> {
    let names: Vec<&[u8]> = path.components().collect();
    let directory = path.parent()?;
    let directory = match names[..] {
        [.., b".git", b"worktrees", _, b"logs", b"HEAD"] => directory.parent()?,
        [.., b".git", b"worktrees", _, b"logs"] => directory,
        [.., b".git", b"worktrees", _, name] if GIT_FILES.contains(&fold(name).as_str()) => {
            directory
        }
        _ => return None,
    };
    directory.join(b"gitdir").ok()
}

/// For a loose object (`.git/objects/12/3456…`), returns its repository's pack directory.
pub fn packs_of_loose(path: &TreePath) -> Option<TreePath> {
    let (_, inside) = split_at_git_directory(path)?;
    let [b"objects", [_, _], _] = inside[..] else { return None };
    path.parent()?.parent()?.join(b"pack").ok()
}

/// Returns whether this is a ref or an index, which is not synced while git holds a lock.
pub fn waits_for_git(path: &TreePath) -> bool {
    split_at_git_directory(path).is_some_and(|(_, inside)| match inside[..] {
        [b"worktrees", _, name, ..] | [name, ..] => {
            matches!(name, b"refs" | b"packed-refs" | b"reftable" | b"index")
                || name.ends_with(b"HEAD")
        }
        [] => false,
    })
}

/// Returns whether a file refers to other files of its repository, and so is transferred after them.
#[doc(hidden)] // internal
pub fn is_reference(path: &TreePath) -> bool {
    waits_for_git(path) || vcs::is_reference(path)
}

/// Returns whether a symlink at `path` with this target could escape the folder. No `..` is allowed
/// after the first normal component, which may itself be a symlink.
pub fn leaves(path: &TreePath, target: &[u8]) -> bool {
    if target.is_empty() || target[0] == b'/' {
        return true;
    }

    let mut levels_above = path.depth() - 1;
    let mut went_down = false;
    for component in target.split(|byte| *byte == b'/') {
        match component {
            b"" | b"." => {}
            b".." if went_down || levels_above == 0 => return true,
            b".." => levels_above -= 1,
            _ => went_down = true,
        }
    }
    false
}

/// Returns the reason to hold a symlink, if any. Symlinks in or into the directories of repositories
/// are held, except for those that stand for annexed files.
pub fn symlink_held(path: &TreePath, target: &[u8]) -> Option<Held> {
    let mut names: Vec<String> = path.components().map(fold).collect();
    if !annex::is_link_to_object(target) {
        names.extend(target.split(|byte| *byte == b'/').map(fold));
    }

    if names.iter().any(|name| is_dot_git(name)) {
        return Some(Held::Git);
    }
    if names.iter().any(|name| Vcs::folded(name).is_some()) {
        return Some(Held::Tool);
    }
    if leaves(path, target) {
        return Some(Held::Symlink);
    }

    // A tool follows a link such as `.claude -> docs`, and then reads files whose own paths are not
    // guarded.
    if tools::has_guarded_entries(&fold(path.name())) { Some(Held::Tool) } else { None }
}

fn guarded_in_git(inside: &[String]) -> Option<Held> {
    let Some(first) = inside.first() else {
        // `.git` itself: a directory passes, anything else is caught by `dot_git_held`.
        return None;
    };

    let rest = &inside[1..];
    let is_allowed = match first.as_str() {
        "modules" => return guarded_in_modules(rest),
        "worktrees" if rest.get(1).is_some_and(|name| name == "modules") => {
            return guarded_in_modules(&rest[2..]);
        }
        data if GIT_DATA.contains(&data) => !redirects_git(data, rest),
        "info" => rest.is_empty() || matches!(rest, [name] if name == "exclude" || name == "refs"),
        "annex" => annex::is_data(rest),
        "lfs" => match rest {
            [] => true,
            [objects, names @ ..] => objects == "objects" && names.iter().all(|name| is_hex(name)),
        },
        "reftable" => match rest {
            [] => true,
            [name] => name == "tables.list" || name.ends_with(".ref") || name.ends_with(".log"),
            _ => false,
        },
        "branches" => match rest {
            [] => true,
            [name] => name != "head" && name != "commondir",
            _ => false,
        },
        file => rest.is_empty() && (file == "index" || GIT_FILES.contains(&file)),
    };
    if is_allowed { None } else { Some(Held::Git) }
}

fn is_hex(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether this path would redirect git to other objects, or create a repository inside
/// git's data. Git treats any directory with `HEAD` and `refs` as a repository and reads its
/// config. Branches with such names are held too.
fn redirects_git(data: &str, rest: &[String]) -> bool {
    let is_alternates = data == "objects"
        && rest.first().is_some_and(|name| name == "info")
        && rest.get(1).is_some_and(|name| name.contains("alternates"));
    let names = match rest {
        // Reflogs are named after their refs.
        [name, names @ ..] if data == "logs" && (name == "head" || name == "refs") => names,
        [_, ..] if data == "logs" => return true,
        names => names,
    };

    // For a submodule named `x/objects`, this directory is the git directory.
    let is_interpreted =
        rest.first().is_some_and(|name| name == "hooks" || name.starts_with("config"));
    is_alternates
        || is_interpreted
        || names.iter().any(|name| is_dot_git(name) || name == "refs" || name == "commondir")
}

/// `modules/NAME`, where a name may have several components, is a git directory of its own.
fn guarded_in_modules(rest: &[String]) -> Option<Held> {
    match rest {
        [] => None,
        // A file with such a name would make `modules` itself a git directory.
        [name] => {
            let is_part = is_git_data(name) || ["config", "commondir"].contains(&name.as_str());
            if is_part || is_dot_git(name) { Some(Held::Git) } else { None }
        }
        [_, inside @ ..] => {
            let git_data = inside.iter().position(|name| is_git_data(name));
            match git_data.or_else(|| extension_at_end(inside)) {
                Some(at) if !inside[..at].iter().any(|name| is_dot_git(name)) => {
                    guarded_in_git(&inside[at..])
                }
                // Held unless the path leads to known data.
                _ => Some(Held::Git),
            }
        }
    }
}

/// Returns whether a name is that of a data file or a data directory in a git directory.
fn is_git_data(name: &str) -> bool {
    GIT_DATA.contains(&name) || GIT_FILES.contains(&name) || name == "reftable"
}

/// Returns the position of a final `lfs`, or of the last `annex`. Their `objects` pass as git's do,
/// because either may also end a submodule's name.
fn extension_at_end(names: &[String]) -> Option<usize> {
    if names.last()? == "lfs" {
        return Some(names.len() - 1);
    }
    names.iter().rposition(|name| name == "annex")
}

/// Returns [`Held::Git`] if a non-directory at this path would stand in for a `.git` directory.
pub fn dot_git_held(path: &TreePath) -> Option<Held> {
    if is_dot_git(&fold(path.name())) { Some(Held::Git) } else { None }
}

/// Returns the reason to hold a path if the synced folder itself is a bare repository.
pub(crate) fn guarded_in_bare_root(path: &TreePath) -> Option<Held> {
    guarded_in_git(&path.components().map(fold).collect::<Vec<_>>())
}

fn in_bare_repository(
    path: &TreePath,
    names: &[String],
    is_git_dir: impl Fn(&TreePath) -> bool,
) -> Option<Held> {
    let mut directory = path.parent();
    let mut inside = names.len() - 1;
    while let Some(parent) = directory {
        if is_git_dir(&parent) {
            return guarded_in_git(&names[inside..]);
        }
        inside -= 1;
        directory = parent.parent();
    }
    None
}

fn is_dot_git(folded: &str) -> bool {
    folded == ".git" || folded == "git~1"
}

/// Returns whether a git directory, or a file directly in one, is spelled otherwise than git spells
/// it. A case-insensitive folder gives it to git all the same, but it would escape the rules for
/// refs and indexes, which compare exactly.
fn is_misspelled_for_git(path: &TreePath) -> bool {
    path.components().any(|name| name != b".git" && is_dot_git(&fold(name)))
        || split_at_git_directory(path)
            .is_some_and(|(_, inside)| inside.first().is_some_and(|name| !has_git_spelling(name)))
}

fn has_git_spelling(name: &[u8]) -> bool {
    let folded = fold(name);
    // Git has capitals for `HEAD`, `MERGE_MSG` and the like.
    let has_capitals = folded == "head" || folded.contains('_');
    let spelling = if has_capitals { folded.to_ascii_uppercase() } else { folded };
    name == spelling.as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(path: &str) -> bool {
        let path = TreePath::from_bytes(path.as_bytes()).unwrap();
        guarded(&path, |_| false).is_some()
    }

    #[test]
    fn executable_config_is_held_under_every_spelling() {
        for path in [
            ".git/hooks/pre-commit",
            ".git/hooks",
            ".git/config",
            ".git/config.worktree",
            ".GIT/config",
            ".g\u{200c}it/hooks/x",
            "git~1/config",
            "sub/.git/config",
            ".Git /hooks/x",
            ".git/info/attributes",
            ".git/modules/a/config",
            ".git/modules/a/b/hooks/x",
            ".git/objects/info/alternates",
            ".git/commondir",
            ".git/rebase-merge/git-rebase-todo",
            ".git/worktrees/w/commondir",
            ".envrc",
            "a/.ENVRC",
            ".vscode/tasks.json",
            ".vscode",
            ".idea/x",
            ".husky/pre-push",
            ".devcontainer/devcontainer.json",
            ".cargo/config",
            ".cargo/config.toml",
            "x/.cargo/CONFIG.TOML",
            ".npmrc",
            ".bashrc",
            "home/.zshrc",
            ".config/fish/config.fish",
            ".towignore",
            "towline.toml",
            "ci/agent.policy.toml",
            ".git/unheard-of",
            // Full case folding and normalisation.
            ".v\u{17f}code/tasks.json",
            ".hus\u{212a}y/pre-commit",
            ".cargo/con\u{fb01}g.toml",
            "mi\u{17f}e.toml",
            ".env\u{ad}rc",
            "a.pol\u{131}cy.toml",
            // Git's data, under a name that git does not give it.
            ".GIT",
            ".GIT/index",
            ".git/INDEX",
            ".git/head",
            ".git/ref\u{17f}/heads/main",
            ".git/modules/a/Index",
            ".git/modules/a/config.worktree",
            // A repository nested in another repository's data.
            ".git/refs/x/.git/config",
            ".git/refs/x/refs/heads/a",
            ".git/refs/x/commondir",
            ".git/objects/ab/.GIT/HEAD",
            ".git/logs/refs/refs/x",
            ".git/logs/config",
            ".git/logs/objects/x",
            ".git/modules/a/logs/commondir",
            ".git/reftable/HEAD",
            ".git/branches/commondir",
            ".git/info/refs/config",
            ".git/shallow/config",
            ".git/modules/config",
            ".git/modules/HEAD",
            ".git/modules/a/refs/x/.git/config",
            ".git/modules/a/.git/refs/x",
            "x/commondir",
            ".git/lfs/config",
            ".git/lfs/objects/ab/HEAD",
            ".git/modules/x/lfs/config",
            ".git/modules/x/objects/config",
            ".git/modules/x/refs/hooks/post-commit",
            ".git/modules/x/reftable/config",
        ] {
            assert!(held(path), "{path}");
        }
    }

    #[test]
    fn ordinary_paths_and_git_data_pass() {
        for path in [
            "src/main.rs",
            ".git",
            ".git/HEAD",
            ".git/refs/heads/main",
            ".git/objects/ab/cdef",
            ".git/objects/info/packs",
            ".git/packed-refs",
            ".git/COMMIT_EDITMSG",
            ".git/refs/heads/Index",
            ".git/logs/HEAD",
            ".git/logs/refs/heads/main",
            ".git/refs/remotes/origin/HEAD",
            ".git/refs/heads/objects",
            ".git/objects/info/commit-graphs/commit-graph-chain",
            ".git/info",
            ".git/reftable/tables.list",
            ".git/modules/a/logs/refs/heads/main",
            ".git/modules/a/modules/b/HEAD",
            ".gitignore",
            ".git/modules/a/objects/12/34",
            ".git/lfs",
            ".git/lfs/objects/ab/cd/abcd01",
            ".git/modules/a/b/lfs",
            ".git/modules/a/b/lfs/objects/ab/cd/abcd01",
            ".git/modules/a/reftable/tables.list",
            ".git/modules/a/refs/heads/config",
            ".git/modules",
            ".git/modules/a",
            ".git/info/exclude",
            ".cargo/registry",
            ".cargo",
            "config",
            "hooks/x",
            ".github/workflows/ci.yml",
            ".github/copilot-instructions.md",
            "AGENTS.md",
            ".env",
        ] {
            assert!(!held(path), "{path}");
        }
    }

    #[test]
    fn an_agents_worktrees_pass_but_not_the_settings_in_them() {
        for path in [".claude", ".claude/worktrees", ".claude/worktrees/fix/src/main.rs"] {
            assert!(!held(path), "{path}");
        }
        for path in [
            ".claude/worktrees/fix/.claude/settings.json",
            ".claude/worktrees/fix/.mcp.json",
            ".cursor/worktrees.json",
            ".cursor/hooks.json",
            "web/.Cursor/mcp.json",
        ] {
            assert!(held(path), "{path}");
        }
    }

    #[test]
    fn a_symlink_cannot_stand_in_for_a_directory_with_guarded_entries() {
        for name in [".cargo", ".config", ".github", ".claude", "web/.Codex"] {
            let path = TreePath::from_bytes(name.as_bytes()).unwrap();
            assert_eq!(symlink_held(&path, b"docs"), Some(Held::Tool), "{name}");
        }
    }

    #[test]
    fn bare_repositories_are_guarded() {
        let bare = TreePath::from_bytes(b"a/b").unwrap();
        let check = |path: &[u8]| {
            guarded(&TreePath::from_bytes(path).unwrap(), |directory| *directory == bare).is_some()
        };
        assert!(check(b"a/b/config"));
        assert!(check(b"a/b/hooks/post-checkout"));
        assert!(!check(b"a/b/objects/12/3"));
        assert!(!check(b"a/config"));
    }

    #[test]
    fn worktree_state_files_and_indexes_are_recognised() {
        let path = |text: &str| TreePath::from_bytes(text.as_bytes()).unwrap();
        for name in ["HEAD", "ORIG_HEAD", "COMMIT_EDITMSG", "logs", "logs/HEAD"] {
            let gitdir = gitdir_of(&path(&format!("a/.git/worktrees/w/{name}")));
            assert_eq!(gitdir, Some(path("a/.git/worktrees/w/gitdir")), "{name}");
        }
        for other in ["gitdir", "commondir", "config.worktree", "index", "logs/x", "refs/HEAD"] {
            assert_eq!(gitdir_of(&path(&format!(".git/worktrees/w/{other}"))), None, "{other}");
        }
        assert_eq!(gitdir_of(&path(".git/HEAD")), None);
        let indexes = [
            ".git/index",
            ".git/worktrees/w/index",
            ".git/modules/a/b/index",
            ".git/sharedindex.1f",
        ];
        assert!(indexes.iter().all(|index| goes_up_only(&path(index))));
        let others = [
            "index",
            ".git/worktrees/index",
            ".git/modules/a/refs/heads/index",
            "worktrees/w/index",
        ];
        assert!(!others.iter().any(|other| goes_up_only(&path(other))));
        assert!(waits_for_git(&path(".git/worktrees/w/HEAD")));
        assert!(waits_for_git(&path(".git/modules/a/modules/b/refs/heads/main")));
        assert!(!waits_for_git(&path(".git/modules/a/logs/HEAD")));
        assert!(is_lfs_scratch(&path(".git/modules/a/lfs/tmp/1")));
        assert!(!is_lfs_scratch(&path(".git/modules/a/refs/heads/lfs/tmp")));
        assert!(!waits_for_git(&path(".git/worktrees/w/commondir")));
    }

    #[test]
    fn escaping_symlinks_are_detected() {
        let leaves = |path: &str, target: &str| {
            super::leaves(&TreePath::from_bytes(path.as_bytes()).unwrap(), target.as_bytes())
        };
        assert!(!leaves("a", "b"));
        assert!(!leaves("d/a", "../b"));
        assert!(!leaves("d/e/a", "../../b/c"));
        assert!(!leaves("a", "./b//c"));
        assert!(leaves("a", "/etc/passwd"));
        assert!(leaves("a", ".."));
        assert!(leaves("d/a", "../../x"));
        assert!(leaves("a", "b/../c"), "`b` may be a symlink");
        assert!(leaves("p/q/a", "../../b/../.."));
    }

    #[test]
    fn symlinks_into_git_directories_are_held() {
        let held = |path: &str, target: &str| {
            symlink_held(&TreePath::from_bytes(path.as_bytes()).unwrap(), target.as_bytes())
        };
        assert_eq!(held("vendor", ".git/refs/x"), Some(Held::Git));
        assert_eq!(held("d/vendor", "../.GIT/refs/x"), Some(Held::Git));
        assert_eq!(held(".git/x", "refs"), Some(Held::Git));
        assert_eq!(held("a", ".github/x"), None);
    }
}
