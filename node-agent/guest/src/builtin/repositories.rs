//! The program `repositories`: reports the git work in a directory, before its sandbox is removed.
//!
//! On request, it also lists the files that may be results.
//!
//! The search needs no program of the image. Reading a repository needs the image's git.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use prost::Message as _;
use towline_filesync::results;
use towline_proto::builtin::FILE_QUERY_VARIABLE;
use towline_proto::v1::{FileList, FileQuery, WorkingTree, WorkingTrees};

use crate::untouched::{self, Untouched};

/// Maximum number of working trees in the result.
const TREES_MAX: usize = 1000;
/// Maximum number of branches that are examined in one repository. The newest come first.
const TIPS_MAX: usize = 1000;

/// Files that mark a directory as a cache or a virtualenv, whose repositories are downloads.
const CACHE_MARKERS: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

pub(super) fn run(arguments: &[OsString]) -> io::Result<()> {
    let [directory] = arguments else {
        return Err(io::Error::other("usage: repositories DIRECTORY"));
    };
    let directory = Path::new(directory);

    let mut trees = examine(directory)?;
    if let Some(query) = file_query()? {
        // Without a list, the client names the ignored paths that it knows of. The git work is still
        // worth reporting.
        trees.files = match results::list(directory, &query) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(FileList::default()),
            files => files.ok(),
        };
    }

    let mut stdout = io::stdout().lock();
    stdout.write_all(&trees.encode_to_vec())?;
    stdout.flush()
}

/// Returns the client's request for a list of files, if it has made one.
fn file_query() -> io::Result<Option<FileQuery>> {
    let Some(text) = std::env::var_os(FILE_QUERY_VARIABLE) else { return Ok(None) };
    let bytes = hex::decode(text.as_bytes()).map_err(|_| io::Error::other("invalid file query"))?;
    FileQuery::decode(&bytes[..]).map(Some).map_err(io::Error::other)
}

fn examine(directory: &Path) -> io::Result<WorkingTrees> {
    let root = match fs::canonicalize(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(WorkingTrees::default()),
        root => root?,
    };
    let untouched = std::env::var(untouched::VARIABLE).ok();
    let untouched = untouched.and_then(|text| Untouched::decode(&text)).unwrap_or_default();
    let mut tops = find(&root, &untouched)?;

    // The repository may be outside the directory, which may be a subdirectory of its working tree.
    if let Some(common) = git(&root, &["rev-parse", "--git-common-dir"]) {
        let common = root.join(common.trim_end_matches('\n'));
        let others = linked_worktrees(&common).filter(|top| !root.starts_with(top));
        tops.extend(others.chain([root.clone()]).map(|top| (top, root.clone())));
    }

    let mut trees = Vec::new();
    for (top, repository) in tops.iter().take(TREES_MAX) {
        let state = read(top, *top == root, top == repository)
            .unwrap_or_else(|| WorkingTree { unreadable: true, ..WorkingTree::default() });
        let path = relative_name(top, &root);
        trees.push(WorkingTree { path, repository: relative_name(repository, &root), ..state });
    }
    Ok(WorkingTrees { trees, truncated: tops.len() > TREES_MAX, files: None })
}

/// Returns a path relative to `root`, or the whole path if it is outside.
fn relative_name(path: &Path, root: &Path) -> Vec<u8> {
    path.strip_prefix(root).unwrap_or(path).as_os_str().as_bytes().to_vec()
}

/// Maps the top of each working tree to the top of the tree that contains its repository. Follows no
/// symlink, and crosses no mount point. The `untouched` directories are known to have no repository.
fn find(root: &Path, untouched: &Untouched) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
    let device = fs::metadata(root)?.dev();
    let mut tops = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        if !fs::metadata(&directory).is_ok_and(|metadata| metadata.dev() == device) {
            continue;
        }

        let entries: Vec<_> = fs::read_dir(&directory).into_iter().flatten().flatten().collect();
        if has_entry(&entries, ".git") {
            tops.entry(directory.clone()).or_insert_with(|| directory.clone());
            tops.extend(
                linked_worktrees(&directory.join(".git")).map(|top| (top, directory.clone())),
            );
        } else if directory != root && CACHE_MARKERS.iter().any(|name| has_entry(&entries, name)) {
            continue;
        }

        for entry in entries {
            if is_searched(&entry) && !untouched.contains(device, entry.ino()) {
                pending.push(entry.path());
            }
        }
    }
    Ok(tops)
}

fn has_entry(entries: &[fs::DirEntry], name: &str) -> bool {
    entries.iter().any(|entry| entry.file_name() == name)
}

/// Returns whether an entry is a directory that may contain the user's repositories.
fn is_searched(entry: &fs::DirEntry) -> bool {
    entry.file_type().is_ok_and(|kind| kind.is_dir())
        && entry.file_name() != ".git"
        && entry.file_name() != "node_modules"
}

/// Returns the tops of a repository's linked worktrees that exist, wherever they are.
fn linked_worktrees(common_directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(common_directory.join("worktrees")).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let text = fs::read(entry.path().join("gitdir")).ok()?;
        let dot_git = entry.path().join(OsStr::from_bytes(text.trim_ascii_end()));
        // A directory is only the placeholder of one of the client's worktrees.
        let dot_git = fs::canonicalize(dot_git)
            .ok()
            .filter(|dot_git| !dot_git.ends_with(".git") || dot_git.is_file())?;
        Some(dot_git.parent()?.to_owned())
    })
}

/// Reads the state of a working tree; `None` if git fails. Linked worktrees share their branches, so
/// they are only reported for the tree that `has_repository`.
fn read(top: &Path, is_root: bool, has_repository: bool) -> Option<WorkingTree> {
    let count = format!("--count={TIPS_MAX}");
    let format = "--format=%(objectname)";
    let listing =
        ["for-each-ref", &count, "--sort=-committerdate", format, "refs/heads", "refs/stash"];
    let refs = git(top, &listing)?;
    // This fails on a branch without commits.
    let current =
        git(top, &["rev-parse", "HEAD", "--symbolic-full-name", "HEAD"]).unwrap_or_default();
    let (commit, branch) = current.trim_end().split_once('\n').unwrap_or_default();

    // Report the current commit only if no remote branch contains it.
    let mut head = String::new();
    if !commit.is_empty() {
        let mut arguments =
            vec!["rev-list", "-1", "--ignore-missing", commit, "--not", "--remotes"];
        if branch == "HEAD" {
            // A checkout of a tag or of a fetched commit may be on no remote branch.
            arguments.extend(["--tags", "FETCH_HEAD"]);
        }
        arguments.push("--");
        git(top, &arguments)?.trim_end().clone_into(&mut head);
    }

    // Report the other branches and the stash if neither a remote branch nor the current commit
    // contains them.
    let others: BTreeSet<&str> = refs.lines().filter(|tip| *tip != commit).collect();
    let mut tips = Vec::new();
    if has_repository && !others.is_empty() {
        let mut arguments = vec!["rev-list"];
        arguments.extend(&others);
        arguments.extend(["--not", "--remotes"]);
        if !commit.is_empty() {
            arguments.push(commit);
        }
        arguments.push("--");
        let unreached = git(top, &arguments)?;
        tips = unreached.lines().filter(|id| others.contains(id)).map(str::to_owned).collect();
    }

    let status = ["status", "--porcelain", "--untracked-files=normal", "--ignore-submodules=all"];
    let dirty = !is_root && !git(top, &status)?.is_empty();
    Some(WorkingTree { dirty, head, tips, ..WorkingTree::default() })
}

/// Runs git without changing the repository, and returns its output if it succeeds.
fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let top = directory.ancestors().find(|top| top.join(".git").symlink_metadata().is_ok())?;
    let mut command = Command::new("git");
    // Naming the repository also lets git read one that another user of the sandbox owns.
    command.args(["--git-dir=.git", "--work-tree=.", "--no-optional-locks"]).current_dir(top);
    command.args(["-c", "core.fsmonitor=false"]).args(arguments).env("GIT_NO_LAZY_FETCH", "1");
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script in a clone with one commit. Returns each working tree's path and its kinds of work.
    fn work_after(script: &str) -> Vec<String> {
        let scratch = tempfile::tempdir().unwrap();
        let prelude = "commit() { git add -A; git commit -qm \"$1\" --allow-empty; }
            git init -qb main origin; cd origin; echo one >file; commit first; git tag v1; cd ..
            git clone -q origin folder; cd folder";
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("{prelude}\n{script}")]).current_dir(scratch.path());
        shell.env("GIT_CONFIG_GLOBAL", "/dev/null");
        for role in ["AUTHOR", "COMMITTER"] {
            shell.env(format!("GIT_{role}_NAME"), "Test");
            shell.env(format!("GIT_{role}_EMAIL"), "test@corp.example");
        }
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        let describe = |tree: &WorkingTree| {
            let path = Path::new(OsStr::from_bytes(&tree.path));
            let kinds = [
                (tree.dirty, "dirty"),
                (!tree.head.is_empty(), "head"),
                (!tree.tips.is_empty(), "tips"),
                (tree.unreadable, "unreadable"),
            ];
            let (_, kind) = kinds.into_iter().find(|(is_present, _)| *is_present)?;
            let path = if path.is_absolute() { Path::new("outside") } else { path };
            Some(format!("{}:{kind}", path.display()))
        };
        examine(&scratch.path().join("folder")).unwrap().trees.iter().filter_map(describe).collect()
    }

    #[test]
    fn work_is_found_and_downloads_are_not() {
        let cases: [(&str, &[&str]); 15] = [
            ("echo two >file", &[]),
            ("commit second", &[":head"]),
            ("git switch -qc side; commit side; git switch -q main; git gc -q", &[":tips"]),
            ("echo two >file; git stash -q", &[":tips"]),
            ("git worktree add -q a/fix", &[]),
            ("git worktree add -q a/fix; echo two >a/fix/file", &["a/fix:dirty"]),
            ("git worktree add -q ../fix; touch ../fix/new", &["outside:dirty"]),
            ("git worktree add -q --detach fix; cd fix; commit fix", &["fix:head"]),
            ("git worktree add -q fix; touch fix/new; rm -r fix", &[]),
            ("git clone -q ../origin a/b; cd a/b; git rm -q file", &["a/b:dirty"]),
            ("git clone -q ../origin a; cd a; commit mine; git tag mine", &["a:head"]),
            ("git clone -q --depth 1 -b v1 file://$PWD/../origin a", &[]),
            ("git init -q new; touch new/file", &["new:dirty"]),
            ("git init -q cache/a; touch cache/a/file cache/CACHEDIR.TAG; ln -s cache/a link", &[]),
            ("mkdir broken; echo 'gitdir: /missing' >broken/.git", &["broken:unreadable"]),
        ];
        for (script, expected) in cases {
            assert_eq!(work_after(script), expected, "{script}");
        }
    }
}
