//! Warnings about repositories in which git does not fully work inside a sandbox.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::worktree::{Worktree, read_bounded};

/// How much of one of the repository's files is examined.
const FILE_BYTES_MAX: usize = 64 << 10;

/// Returns one line for each limitation that a new sandbox of the folder has.
pub fn notices(folder: &Path) -> Vec<String> {
    let Ok(Some(worktree)) = Worktree::around(folder) else { return Vec::new() };
    if worktree.top != folder {
        let top = worktree.top.display();
        return vec![format!(
            "git does not work in the sandbox: the folder is a subdirectory of the repository `{top}`"
        )];
    }
    let common = &worktree.common_directory;
    let mut notices = Vec::new();
    // `ProjectFolder::repository_elsewhere` covers the other case.
    if !common.starts_with(folder.join(".git")) {
        return notices;
    }
    let objects = common.join("objects");
    let read = |file: &Path| read_bounded(file, FILE_BYTES_MAX).unwrap_or_default();
    let alternates = read(&objects.join("info/alternates"));
    let lines = alternates.split(|byte| *byte == b'\n');
    let mut stores =
        lines.filter_map(|line| fs::canonicalize(objects.join(OsStr::from_bytes(line))).ok());
    if let Some(store) = stores.find(|store| !store.starts_with(folder)) {
        notices.push(format!(
            "git in the sandbox lacks the objects that this repository borrows from `{}`; to copy them, \
             run `git repack -a -d && rm .git/objects/info/alternates` here",
            store.display()
        ));
    }
    if common.join("reftable").is_dir() {
        notices
            .push("this repository uses reftable: the sandbox needs git 2.45 or later".to_owned());
    }
    let has_filter =
        || String::from_utf8_lossy(&read(&worktree.config())).contains("[filter \"lfs\"]");
    if common.join("lfs/objects").is_dir() && !has_filter() {
        notices.push(
            "this repository uses Git LFS: unless the image has git-lfs set up, git in the sandbox commits \
             large files whole; `git lfs install --local` here makes it require git-lfs"
                .to_owned(),
        );
    }
    notices
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn subdirectories_alternates_reftable_and_lfs_get_a_notice() {
        let scratch = tempfile::tempdir().unwrap();
        let scratch = scratch.path().canonicalize().unwrap();
        for arguments in [&["init", "plain"][..], &["clone", "--shared", "plain", "shared"]] {
            let output =
                Command::new("git").args(arguments).current_dir(&scratch).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let [plain, shared] = ["plain", "shared"].map(|name| scratch.join(name));
        assert_eq!(notices(&plain), Vec::<String>::new());
        assert!(notices(&shared).concat().contains("plain/.git/objects`"));
        fs::create_dir(plain.join("service")).unwrap();
        assert!(notices(&plain.join("service")).concat().contains("is a subdirectory"));
        fs::create_dir(plain.join(".git/reftable")).unwrap();
        assert!(notices(&plain).concat().contains("reftable"));
        fs::create_dir_all(shared.join(".git/lfs/objects")).unwrap();
        assert!(notices(&shared).concat().contains("Git LFS"));
    }
}
