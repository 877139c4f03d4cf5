//! Finds the parts of a folder's repository that lie outside the folder, and decides whether a sandbox
//! may have them.
//!
//! A folder may come from a stranger, and its `.git` can name any directory. Only real git directories
//! of this user are therefore followed.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use tokio::runtime::Handle;
use towline_filesync::TreePath;
use towline_filesync::outer::BORROWED_MAX;
use towline_filesync::restrictions::Restrictions;
use towline_sdk::env_vars;

use super::command::{git, output};
use super::worktree::{Worktree, path_in, read_bounded};

/// Size limit of a list of alternates.
const ALTERNATES_BYTES_MAX: usize = 64 << 10;

/// The working tree of a folder whose git directory is elsewhere.
#[derive(Debug, Clone)]
pub(crate) struct OuterCheckout {
    pub(crate) worktree: Worktree,
    /// `worktrees/NAME/`, or empty for the repository's main working tree.
    pub(crate) prefix: Vec<u8>,
    /// The path from the top of the working tree to the folder: empty, or ending in a slash.
    pub(crate) subdirectory: Vec<u8>,
}

/// The reason that a sandbox does not get its folder's outer repository.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Withholding {
    #[error(
        "the folder no longer leads to its repository; run `git worktree repair` in the repository, or \
         create another sandbox with `tow run --new`"
    )]
    Lost,
    #[error(
        "the repository `{}` covers your home directory; `git init` gives the folder its own",
        .0.display()
    )]
    Home(PathBuf),
    #[error("the repository `{}` ignores the folder; `git init` gives it its own", .0.display())]
    Ignored(PathBuf),
    #[error("the repository `{}` belongs to another user; work in a clone of it", .0.display())]
    OtherUser(PathBuf),
    #[error(
        "`{}` is the git directory of another checkout; `git worktree add` creates a separate one",
        .0.display()
    )]
    OtherCheckout(PathBuf),
    #[error(
        "`{}` lacks the usual layout of a git directory; work in a clone of it",
        .0.display()
    )]
    UnusualLayout(PathBuf),
    #[error("the policy hides `.git`")]
    HiddenRepository,
    #[error(
        "the policy hides `{0}`, which git tracks, and the repository's history would reveal it; commit \
         on this machine, or use a policy that hides no tracked file"
    )]
    HiddenFile(TreePath),
    #[error("git could not list the tracked files, of which the policy may hide some: {0}")]
    Unchecked(String),
    #[error(
        "its node is too old for a repository outside the folder; upgrade the node, and then run \
         `tow restart`"
    )]
    OldNode,
}

impl Withholding {
    /// Returns the line that tells the user.
    pub(crate) fn line(&self) -> String {
        format!("git does not work in the sandbox: {self}")
    }
}

impl OuterCheckout {
    /// Returns the checkout of a folder; `None` if it has no repository, or contains it.
    pub(crate) fn of(folder: &Path) -> Result<Option<Self>, Withholding> {
        let Ok(Some(worktree)) = Worktree::around(folder) else { return Ok(None) };
        let Worktree { top, git_directory, common_directory: common } = &worktree;
        if common.starts_with(folder) {
            return Ok(None);
        }

        // The search passes over a `.git` that leads nowhere, but git does not.
        let mut between = folder.ancestors().take_while(|directory| directory != top);
        if between.any(|directory| directory.join(".git").symlink_metadata().is_ok()) {
            return Err(Withholding::Lost);
        }

        let home = env_vars::get(env_vars::HOME).and_then(|home| fs::canonicalize(home).ok());
        if top.parent().is_none() || home.is_some_and(|home| home.starts_with(top)) {
            return Err(Withholding::Home(top.clone()));
        }
        let user = rustix::process::geteuid().as_raw();
        if !fs::metadata(common).is_ok_and(|metadata| metadata.uid() == user) {
            return Err(Withholding::OtherUser(common.clone()));
        }

        let is_linked = git_directory.parent() == Some(&common.join("worktrees"));
        let is_usual = (is_linked || git_directory == common)
            && !git_directory.starts_with(folder)
            && ["objects", "refs"].iter().all(|name| is_real_directory(&common.join(name)))
            && worktree.config().is_file();
        if !is_usual {
            return Err(Withholding::UnusualLayout(common.clone()));
        }
        if registered_top(&worktree).is_some_and(|registered| registered != *top) {
            return Err(Withholding::OtherCheckout(git_directory.clone()));
        }

        let prefix = path_down(common, git_directory);
        let subdirectory = path_down(top, folder);
        Ok(Some(Self { worktree, prefix, subdirectory }))
    }

    /// Returns the checkout of a folder that contains its git directory. Only its borrowed objects can
    /// lie outside.
    pub(crate) fn within(folder: &Path) -> Option<Self> {
        let worktree = Worktree::configured_at(folder).ok()??;
        Some(Self { worktree, prefix: Vec::new(), subdirectory: Vec::new() })
    }

    /// Returns whether the repository ignores the folder, and tracks nothing in it. Blocks.
    pub(crate) fn ignores_folder(&self) -> bool {
        let Some(folder) = self.subdirectory.strip_suffix(b"/") else { return false };
        self.run(&["check-ignore", "-z", "--stdin"], &[b"./", folder, b"\0"].concat()).is_ok()
    }

    /// Fails if the policy hides a file that the folder's index or a submodule's tracks. Blocks.
    pub(crate) fn check_index(&self, rules: &Restrictions) -> Result<(), Withholding> {
        let names =
            self.run(&["ls-files", "-z", "--recurse-submodules"], b"").map_err(unchecked)?;
        self.check_names(names.split(|byte| *byte == 0), rules)
    }

    /// Fails if the policy hides the repository, or a file of any branch, tag, stash or worktree.
    /// Blocks.
    pub(crate) fn check_branches(&self, rules: &Restrictions) -> Result<(), Withholding> {
        if TreePath::from_bytes(b".git/objects").is_ok_and(|objects| rules.hides(&objects)) {
            return Err(Withholding::HiddenRepository);
        }

        // A stash keeps untracked files in one of its parents. The command fails if there is no stash.
        let stashes =
            self.run(&["rev-list", "--walk-reflogs", "--parents", "refs/stash", "--"], b"");
        let mut stashes = stashes.unwrap_or_default();
        for space in stashes.iter_mut().filter(|byte| **byte == b' ') {
            *space = b'\n';
        }

        let list = ["rev-list", "--objects", "--no-walk", "--missing=allow-any", "--all"];
        let list = [&list[..], &["--indexed-objects", "--stdin"]].concat();
        let lines = self.run(&list, &stashes).map_err(unchecked)?;
        // A line has an object's id, and its path after a space.
        let lines = lines.split(|byte| *byte == b'\n');
        self.check_names(
            lines.filter_map(|line| line.splitn(2, |byte| *byte == b' ').nth(1)),
            rules,
        )
    }

    /// Fails if a rule hides one of these paths of the working tree. Patterns count both from its top
    /// and from the folder.
    fn check_names<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
        rules: &Restrictions,
    ) -> Result<(), Withholding> {
        let spellings = names.flat_map(|name| [Some(name), name.strip_prefix(&*self.subdirectory)]);
        let mut paths = spellings.flatten().filter_map(|name| TreePath::from_bytes(name).ok());
        match paths.find(|path| rules.hides(path) && !rules.is_on_disk(path)) {
            Some(path) => Err(Withholding::HiddenFile(path)),
            None => Ok(()),
        }
    }

    /// Returns the patterns of a sparse checkout that has only the folder; none for a whole tree.
    pub(crate) fn sparse_patterns(&self) -> Vec<u8> {
        if self.subdirectory.is_empty() {
            return Vec::new();
        }

        let mut patterns = b"/".to_vec();
        for byte in &self.subdirectory {
            match byte {
                b'*' | b'?' | b'[' | b'\\' => patterns.extend([b'\\', *byte]),
                b'\n' => patterns.push(b'?'),
                _ => patterns.push(*byte),
            }
        }
        patterns.extend(b"**\n");
        patterns
    }

    fn run(&self, arguments: &[&str], input: &[u8]) -> io::Result<Vec<u8>> {
        let mut command = git(&self.worktree.git_directory, &self.worktree.top);
        command.args(arguments).env("GIT_NO_REPLACE_OBJECTS", "1");
        Handle::current().block_on(output(command, input))
    }
}

fn unchecked(error: io::Error) -> Withholding {
    Withholding::Unchecked(error.to_string())
}

/// Returns the existing working tree that a git directory belongs to, as far as its place and its link
/// back tell. That differs from the one that it was found from in a copy of a worktree.
fn registered_top(worktree: &Worktree) -> Option<PathBuf> {
    let directory = &worktree.git_directory;
    let dot_git = if directory.ends_with(".git") {
        directory.clone()
    } else {
        path_in(&directory.join("gitdir"), b"").ok()??
    };
    if dot_git.exists() { fs::canonicalize(dot_git.parent()?).ok() } else { None }
}

/// Returns the object directories outside the folder that a repository borrows from, directly or through
/// others. They keep the paths by which git looks for them.
pub(crate) fn borrowed_directories(folder: &Path, common_directory: &Path) -> Vec<PathBuf> {
    let mut borrowed: Vec<PathBuf> = Vec::new();
    let mut pending = vec![common_directory.join("objects")];
    while let Some(objects) = pending.pop() {
        let list = read_bounded(&objects.join("info/alternates"), ALTERNATES_BYTES_MAX);
        for line in list.unwrap_or_default().split(|byte| *byte == b'\n') {
            let directory = without_dots(&objects.join(OsStr::from_bytes(line)));
            let is_new = !directory.starts_with(folder)
                && !directory.starts_with(common_directory)
                && !borrowed.contains(&directory);
            if is_new && borrowed.len() < BORROWED_MAX && is_object_directory(&directory) {
                borrowed.push(directory.clone());
                pending.push(directory);
            }
        }
    }
    borrowed
}

fn is_object_directory(directory: &Path) -> bool {
    fs::canonicalize(directory)
        .is_ok_and(|real| real.ends_with("objects") && real.with_file_name("HEAD").is_file())
}

fn is_real_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Resolves the `.` and `..` of an absolute path, without looking at the file system.
pub(crate) fn without_dots(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved
}

/// Returns the path from a directory down to one of its descendants, with a final slash unless it
/// is empty.
pub(crate) fn path_down(from: &Path, to: &Path) -> Vec<u8> {
    let names = to.strip_prefix(from).into_iter().flatten();
    names.flat_map(|name| [name.as_bytes(), b"/"].concat()).collect()
}
