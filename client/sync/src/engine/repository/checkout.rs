//! Runs git in a working tree of the folder: to change its index, and to ask about commits. All
//! functions block.

pub(super) mod outside;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use tokio::process::Command;
use tokio::runtime::Handle;
use towline_filesync::TreePath;
use towline_filesync::git_index::StagedObject;

use super::find::inner_bytes;
use super::flags::Flagged;
use super::index::Staged;
use crate::folder::grafts::Grafts;
use crate::git::command;

/// The options with which git treats paths outside a sparse checkout like any others.
const NOT_SPARSE: [&str; 2] = ["-c", "core.sparseCheckout=false"];

/// The command that caches the status of the files that match the index.
const REFRESH: [&str; 5] = ["update-index", "-q", "--ignore-submodules", "--unmerged", "--refresh"];

/// The main working tree of a repository or submodule, or a linked one.
#[derive(Debug)]
pub(super) struct Checkout {
    /// `worktrees/NAME/`, or empty for the main working tree.
    pub(super) prefix: Vec<u8>,
    /// The git directory, which contains `HEAD` and the index.
    pub(super) directory: PathBuf,
    top: PathBuf,
    /// `top` relative to the folder; `None` for the folder itself, and for one of its parents.
    below: Option<TreePath>,
    /// The folder relative to `top` if it lies below that, with a final slash. Otherwise empty.
    subdirectory: Vec<u8>,
}

/// A path that differs between two commits.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) path: TreePath,
    /// The object that the path had, if the newer commit lacks it.
    pub(super) removed: Option<Vec<u8>>,
}

impl Checkout {
    pub(super) fn new(
        grafts: &Grafts,
        repository: &TreePath,
        prefix: Vec<u8>,
        below: Option<TreePath>,
    ) -> Self {
        let (top, subdirectory) = match (&below, &grafts.checkout) {
            (Some(below), _) => (grafts.on_disk(below.as_path()), Vec::new()),
            (None, Some(outer)) => (outer.worktree.top.clone(), outer.subdirectory.clone()),
            (None, None) => (grafts.on_disk(Path::new("")), Vec::new()),
        };
        let directory = grafts.on_disk(repository.as_path()).join(OsStr::from_bytes(&prefix));
        Self { prefix, directory, top, below, subdirectory }
    }

    /// Converts a path in the working tree to a path in the folder.
    pub(super) fn folder_path(&self, path: &[u8]) -> Option<TreePath> {
        match &self.below {
            None => TreePath::from_bytes(path.strip_prefix(&*self.subdirectory)?).ok(),
            Some(top) => TreePath::from_bytes(&[top.as_bytes(), b"/", path].concat()).ok(),
        }
    }

    /// Converts a path in the folder to a path in the working tree.
    pub(super) fn name_of(&self, path: &TreePath) -> Option<Vec<u8>> {
        match &self.below {
            None => Some([&self.subdirectory, path.as_bytes()].concat()),
            Some(top) => inner_bytes(top, path).map(<[u8]>::to_vec),
        }
    }

    /// Fails unless these objects exist, with all that they refer to.
    pub(super) fn check_complete<'a>(&self, ids: impl Iterator<Item = &'a [u8]>) -> io::Result<()> {
        let input: Vec<u8> = ids.flat_map(|id| [id, b"\n"].concat()).collect();
        if input.is_empty() {
            return Ok(());
        }
        let list = ["rev-list", "--objects", "--quiet", "--exclude-promisor-objects", "--stdin"];
        run(self.git(list.iter().chain(&["--not", "--all"])), &input).map(drop)
    }

    /// Returns whether every object that the index refers to exists.
    pub(super) fn is_index_complete(&self) -> bool {
        let mut git = self.git(["rev-list", "--objects", "--quiet", "--exclude-promisor-objects"]);
        git.args(["--single-worktree", "--indexed-objects"]);
        run(git, b"").is_ok()
    }

    /// Writes the index's cached trees again. If objects are still missing, makes it forget the
    /// versions of resolved conflicts. The staged content stays as it is.
    pub(super) fn repair_index(&self) -> io::Result<()> {
        let no_filters = self.options_without_filters()?;

        // This fails while paths are unmerged. The next commit writes the trees then.
        let _ = self.run_with(&no_filters, &["write-tree"], b"");
        if !self.is_index_complete() {
            self.run_with(&no_filters, &["update-index", "--clear-resolve-undo"], b"")?;
        }
        Ok(())
    }

    pub(super) fn is_sparse(&self) -> bool {
        let git = self.git(["config", "--bool", "core.sparseCheckout"]);
        run(git, b"").is_ok_and(|value| value == b"true\n")
    }

    pub(super) fn is_ancestor(&self, older: &[u8], newer: &[u8]) -> bool {
        let mut git = self.git(["merge-base", "--is-ancestor"]);
        git.args([older, newer].map(OsStr::from_bytes));
        run(git, b"").is_ok()
    }

    /// Returns the newest commit that two commits both contain.
    pub(super) fn merge_base(&self, one: &[u8], other: &[u8]) -> Option<Vec<u8>> {
        let mut git = self.git(["merge-base"]);
        git.args([one, other].map(OsStr::from_bytes));
        Some(run(git, b"").ok()?.trim_ascii().to_vec())
    }

    /// Like [`Self::changes`], for commits whose files are not those of the working tree.
    pub(super) fn changed_names(
        &self,
        before: Option<&[u8]>,
        after: &[u8],
    ) -> io::Result<Vec<String>> {
        let output = self.diff_tree(before, after)?;
        let names = output.split(|byte| *byte == 0).skip(1).step_by(2);
        Ok(names.map(|name| String::from_utf8_lossy(name).into_owned()).collect())
    }

    fn diff_tree(&self, before: Option<&[u8]>, after: &[u8]) -> io::Result<Vec<u8>> {
        let before = match before {
            Some(before) => before.to_vec(),
            None => run(self.git(["hash-object", "-t", "tree", "--stdin"]), b"")?,
        };

        let mut git = self.git(["diff-tree", "-r", "-z", "--no-renames"]);
        // An empty name stands for an empty index, which saves reading the real one.
        git.env("GIT_INDEX_FILE", "");
        git.args([before.trim_ascii(), after].map(OsStr::from_bytes));
        run(git, b"")
    }

    /// Returns the paths that differ between two commits. `before` is `None` on a new branch.
    pub(super) fn changes(&self, before: Option<&[u8]>, after: &[u8]) -> io::Result<Vec<Change>> {
        let output = self.diff_tree(before, after)?;

        // Records alternate between `:MODE MODE ID ID LETTER` and a path.
        let mut records = output.split(|byte| *byte == 0);
        let mut changes = Vec::new();
        while let (Some(record), Some(path)) = (records.next(), records.next()) {
            let id = record.split(|byte| *byte == b' ').nth(2);
            let removed = if record.ends_with(b"D") { id.map(<[u8]>::to_vec) } else { None };
            changes.extend(self.folder_path(path).map(|path| Change { path, removed }));
        }
        Ok(changes)
    }

    /// Returns those removed files that still have the content of their object. Writes nothing,
    /// because the files may be behind a symlink that the sandbox created.
    pub(super) fn unmodified(
        &self,
        folder: &Path,
        changes: &[Change],
    ) -> io::Result<Vec<TreePath>> {
        let mut removed = Vec::new();
        let mut input = Vec::new();
        for change in changes {
            let file = folder.join(change.path.as_path());
            let name = file.as_os_str().as_bytes();
            // Git reads one path per line.
            if change.removed.is_some()
                && !name.contains(&b'\n')
                && file.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
            {
                input.extend([name, b"\n"].concat());
                removed.push(change);
            }
        }

        if removed.is_empty() {
            return Ok(Vec::new());
        }

        let ids = run(self.git(["hash-object", "--no-filters", "--stdin-paths"]), &input)?;
        let pairs = removed.into_iter().zip(ids.split(|byte| *byte == b'\n'));
        let unmodified = pairs.filter(|(change, id)| change.removed.as_deref() == Some(id));
        Ok(unmodified.map(|(change, _)| change.path.clone()).collect())
    }

    /// Replaces a directory of a sparse index with its files.
    pub(super) fn expand(&self, index: &mut Staged, directory: &[u8]) -> io::Result<()> {
        let Some(stages) = index.remove(directory) else { return Ok(()) };
        let output = run(
            self.git(["ls-tree", "-r", "-z", "--full-tree", &hex::encode(&stages[0].id)]),
            b"",
        )?;
        for record in output.split(|byte| *byte == 0) {
            if let Some((path, mode, id)) = parse_tree_record(record) {
                index.insert(
                    [directory, path].concat(),
                    vec![StagedObject { mode, id, ..stages[0] }],
                );
            }
        }
        Ok(())
    }

    /// Sets the stages of these paths in the index, in one atomic change, and then the flags.
    /// `id_size` is the length of an object id. Git then caches the status of the files, without
    /// which `git merge --abort`, `git diff-index` and others take them for modified.
    pub(super) fn update_index(
        &self,
        updates: &Staged,
        flags: &[Flagged],
        id_size: usize,
    ) -> io::Result<()> {
        // The script first removes all stages of each path, and then adds the new ones. It cannot
        // express an intent to add, so those paths are collected separately.
        let mut script = Vec::new();
        let mut intents_to_add = Vec::new();
        for path in updates.keys() {
            script.extend([b"0 ", &b"00".repeat(id_size)[..], b"\t", path, b"\0"].concat());
        }
        for (path, stages) in updates {
            let name = [&path[..], b"\0"].concat();
            for object in stages {
                if object.is_intent_to_add {
                    intents_to_add.extend(&name);
                    continue;
                }
                script.extend(
                    format!("{:o} {} {}\t", object.mode, hex::encode(&object.id), object.stage)
                        .bytes(),
                );
                script.extend(&name);
            }
        }

        let no_filters = self.options_without_filters()?;
        if !script.is_empty() {
            self.run_with_literal_paths(
                &no_filters,
                &["update-index", "-z", "--index-info"],
                &script,
            )?;
        }

        // This fails if a file has just changed. The staged content is right even then.
        if !intents_to_add.is_empty() {
            let add = ["add", "-N", "-f", "--pathspec-from-file=-", "--pathspec-file-nul"];
            let _ = self.run_with_literal_paths(
                &no_filters,
                &[&NOT_SPARSE[..], &add].concat(),
                &intents_to_add,
            );
        }

        for (flagged, is_set) in
            flags.iter().flat_map(|flagged| [(flagged, false), (flagged, true)])
        {
            let names = flagged.to_change(is_set, updates);
            if !names.is_empty() {
                let option = flagged.flag.option(is_set);
                self.run_with_literal_paths(
                    &no_filters,
                    &["update-index", option, "-z", "--stdin"],
                    &records(names),
                )?;
            }
        }

        let _ = self.run_with_literal_paths(&no_filters, &REFRESH, b"");
        Ok(())
    }

    /// Makes git cache the status of the files. If this fails, the next `git status` does it.
    pub(super) fn refresh_index(&self) {
        if let Ok(no_filters) = self.options_without_filters() {
            let _ = run(self.git(no_filters.iter().map(String::as_str).chain(REFRESH)), b"");
        }
    }

    /// Clears the skip-worktree flag of those of these paths that are in the index.
    pub(super) fn stop_skipping(&self, names: &BTreeSet<Vec<u8>>) -> io::Result<()> {
        let mut options = self.options_without_filters()?;
        options.extend(NOT_SPARSE.map(String::from));

        let tracked = self.run_with(&options, &["ls-files", "-z"], b"")?;
        let input = records(tracked.split(|byte| *byte == 0).filter(|name| names.contains(*name)));
        if !input.is_empty() {
            self.run_with(
                &options,
                &["update-index", "--no-skip-worktree", "-z", "--stdin"],
                &input,
            )?;
        }
        Ok(())
    }

    /// Returns the options that disable each configured filter. Git reads files through them when
    /// it writes an index, and a filter may be a script that the sandbox has edited.
    fn options_without_filters(&self) -> io::Result<Vec<String>> {
        let keys = run(self.git(["config", "-z", "--name-only", "--list"]), b"")?;
        let mut options = Vec::new();
        for key in keys.split(|byte| *byte == 0).filter(|key| key.starts_with(b"filter.")) {
            let key = str::from_utf8(key).ok().filter(|key| !key.contains('='));
            let key =
                key.ok_or_else(|| io::Error::other("a filter's name has `=` or is not UTF-8"))?;
            options.extend(["-c".to_owned(), format!("{key}=")]);
        }
        Ok(options)
    }

    /// Runs a git command. `options` are git's own, and precede the command's `arguments`.
    fn run_with(
        &self,
        options: &[String],
        arguments: &[&str],
        input: &[u8],
    ) -> io::Result<Vec<u8>> {
        let mut git = self.git(options);
        git.args(arguments);
        run(git, input)
    }

    /// Like [`Self::run_with`], but git does not interpret paths as patterns.
    fn run_with_literal_paths(
        &self,
        options: &[String],
        arguments: &[&str],
        input: &[u8],
    ) -> io::Result<Vec<u8>> {
        let mut git = self.git(options);
        git.args(arguments).env("GIT_LITERAL_PATHSPECS", "1");
        run(git, input)
    }

    fn git(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
        let mut git = command::git(&self.directory, &self.top);
        // A synced sandbox can write `refs/replace`.
        git.args(arguments).env("GIT_NO_REPLACE_OBJECTS", "1");
        git
    }
}

/// Parses `MODE TYPE ID\tPATH`, a record of `git ls-tree`, into its path, mode and object id.
fn parse_tree_record(record: &[u8]) -> Option<(&[u8], u32, Vec<u8>)> {
    let (fields, path) = record.split_at(record.iter().position(|byte| *byte == b'\t')?);
    let mut fields = str::from_utf8(fields).ok()?.split(' ');
    let mode = u32::from_str_radix(fields.next()?, 8).ok()?;
    let id = hex::decode(fields.nth(1)?).ok()?;
    Some((&path[1..], mode, id))
}

/// Returns paths as git reads them with `-z`.
fn records<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    names.into_iter().flat_map(|name| [name, b"\0"].concat()).collect()
}

fn run(git: Command, input: &[u8]) -> io::Result<Vec<u8>> {
    Handle::current().block_on(command::output(git, input))
}

/// Returns whether git is installed.
pub(super) fn has_git() -> bool {
    let mut git = Command::new("git");
    git.arg("--version");
    run(git, b"").is_ok()
}

/// Returns the `.git` of a linked worktree if it is in the folder. `gitdir` is the repository's
/// file that points to it.
pub(super) fn dot_git_of(grafts: &Grafts, gitdir: &TreePath) -> Option<TreePath> {
    let gitdir = grafts.on_disk(gitdir.as_path());
    let target = fs::read_to_string(&gitdir).ok()?;
    // The path is absolute or relative to that file's directory.
    let dot_git = fs::canonicalize(gitdir.parent()?.join(target.trim_end())).ok()?;
    grafts.in_tree(&dot_git)
}
