//! Warnings about repositories in which git does not fully work inside a sandbox.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::outer::OuterCheckout;
use super::worktree::{Worktree, read_bounded};

/// How much of one of the repository's files is examined.
const FILE_BYTES_MAX: usize = 64 << 10;

/// Returns one line for each limitation that a new sandbox of the folder has.
pub fn notices(folder: &Path) -> Vec<String> {
    let Ok(Some(worktree)) = Worktree::around(folder) else { return Vec::new() };
    if OuterCheckout::of(folder).is_err() {
        return Vec::new();
    }

    let common = &worktree.common_directory;
    let mut notices = Vec::new();
    if common.join("reftable").is_dir() {
        notices
            .push("this repository uses reftable: the sandbox needs git 2.45 or later".to_owned());
    }

    if common.join("lfs/objects").is_dir()
        && !String::from_utf8_lossy(&read_or_empty(&worktree.config())).contains("[filter \"lfs\"]")
    {
        notices.push(
            "this repository uses Git LFS: unless the image has git-lfs set up, git in the sandbox commits \
             large files whole; `git lfs install --local` here makes it require git-lfs"
                .to_owned(),
        );
    }

    notices.extend(hooks_notice(&worktree, folder));
    notices
}

fn read_or_empty(file: &Path) -> Vec<u8> {
    read_bounded(file, FILE_BYTES_MAX).unwrap_or_default()
}

/// Runs git with the repository's own `core.hooksPath`, and returns its output if it succeeds.
fn git_output(worktree: &Worktree, arguments: &[&OsStr]) -> Option<Vec<u8>> {
    let mut git = Command::new("git");
    git.arg("--git-dir").arg(&worktree.git_directory).args(["-c", "core.fsmonitor=false"]);
    git.args(arguments).current_dir(&worktree.top).stdin(Stdio::null());
    git.output().ok().filter(|output| output.status.success()).map(|output| output.stdout)
}

/// Returns a warning if git runs hooks here that it cannot find in a sandbox.
fn hooks_notice(worktree: &Worktree, folder: &Path) -> Option<String> {
    let setting = git_output(
        worktree,
        &["config", "--null", "--show-origin", "--path", "core.hooksPath"].map(OsStr::new),
    );
    // The output is `file:ORIGIN NUL VALUE NUL`.
    let fields = setting.as_deref().and_then(|setting| setting.strip_prefix(b"file:"));
    let paths = fields.into_iter().flat_map(|fields| fields.split(|byte| *byte == 0));
    let mut paths = paths.map(|path| worktree.top.join(OsStr::from_bytes(path)));
    let origin = paths.next().and_then(|origin| fs::canonicalize(origin).ok());
    let named = paths.next().unwrap_or_else(|| worktree.common_directory.join("hooks"));
    let hooks = fs::canonicalize(named).ok().filter(|hooks| has_hook(hooks))?;

    let shown = hooks.display();
    let synced = [folder, &worktree.common_directory];
    let (cause, remedy) = if !is_in_any(&hooks, synced) {
        let remedy = "copy them into the folder and run `git config core.hooksPath DIRECTORY`";
        (format!("`{shown}` is outside the folder"), remedy.to_owned())
    } else if let Some(origin) = origin.filter(|origin| !is_in_any(origin, synced)) {
        let cause = format!("`core.hooksPath` is set in `{}`", origin.display());
        (cause, format!("run `git config core.hooksPath {shown}` here"))
    } else {
        // Of the ignored directories, only the hooks' own is uploaded for them.
        let parent = hooks.parent()?.strip_prefix(folder).ok()?;
        let probe = hooks.parent()?.as_os_str();
        git_output(worktree, &[OsStr::new("check-ignore"), OsStr::new("--quiet"), probe])?;
        return Some(format!(
            "git hooks run in the sandbox only if it gets the ignored directory `{0}`; a line \
             `up: /{0}/` in .towignore uploads it",
            parent.display()
        ));
    };
    Some(format!(
        "git hooks do not run in the sandbox, because {cause}; to run them there, {remedy}"
    ))
}

fn is_in_any(path: &Path, directories: [&Path; 2]) -> bool {
    directories.iter().any(|directory| path.starts_with(directory))
}

fn has_hook(directory: &Path) -> bool {
    fs::read_dir(directory).into_iter().flatten().flatten().any(|entry| {
        !entry.file_name().as_bytes().contains(&b'.')
            && fs::metadata(entry.path()).is_ok_and(|metadata| {
                metadata.is_file() && metadata.permissions().mode() & 0o100 != 0
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hooks_that_a_sandbox_cannot_find_get_a_notice() {
        for (script, wanted) in [
            ("hook .git/hooks", None),
            ("hook own; git config core.hooksPath own; echo own >.gitignore", None),
            ("mkdir ../empty; git config core.hooksPath ../empty", None),
            ("hook ../hooks; git config core.hooksPath ../hooks", Some("outside the folder")),
            ("hook ../hooks; rm -r .git/hooks; ln -s ../../hooks .git", Some("outside the folder")),
            (
                "hook own; git config -f ../shared core.hooksPath own; git config include.path ../../shared",
                Some("is set in"),
            ),
            ("hook a/own; git config core.hooksPath a/own; echo /a >.gitignore", Some("`up: /a/`")),
        ] {
            let scratch = tempfile::tempdir().unwrap();
            let scratch = scratch.path().canonicalize().unwrap();
            let script = format!(
                "hook() {{ mkdir -p $1; install /dev/null $1/pre-commit; }}; git init -q top; cd top; {script}"
            );
            let status = Command::new("sh").args(["-ec", &script]).current_dir(&scratch).status();
            assert!(status.unwrap().success(), "{script}");
            let found = notices(&scratch.join("top")).concat();
            assert!(wanted.map_or(found.is_empty(), |it| found.contains(it)), "{script}: {found}");
        }
    }

    #[test]
    fn reftable_and_lfs_get_a_notice() {
        let scratch = tempfile::tempdir().unwrap();
        let scratch = scratch.path().canonicalize().unwrap();
        for arguments in [&["init", "plain"][..], &["clone", "--shared", "plain", "shared"]] {
            let output =
                Command::new("git").args(arguments).current_dir(&scratch).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let [plain, shared] = ["plain", "shared"].map(|name| scratch.join(name));
        assert_eq!(notices(&plain), Vec::<String>::new());
        assert_eq!(notices(&shared), Vec::<String>::new());
        fs::create_dir(plain.join("service")).unwrap();
        assert_eq!(notices(&plain.join("service")), Vec::<String>::new());
        fs::create_dir(plain.join(".git/reftable")).unwrap();
        assert!(notices(&plain).concat().contains("reftable"));
        fs::create_dir_all(shared.join(".git/lfs/objects")).unwrap();
        assert!(notices(&shared).concat().contains("Git LFS"));
    }
}
