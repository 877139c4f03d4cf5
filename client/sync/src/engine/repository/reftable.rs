//! Reads and updates refs that are stored as reftables. Git does the work, on a copy of the tables
//! in a temporary directory. All functions block.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::runtime::Handle;
use towline_filesync::TreePath;

use super::refs::{self, Refs, STASH, Updates};
use super::snapshot::{File, Role, Snapshot, split_checkout};
use crate::git::command;

/// A repository that consists of one checkout's tables, and borrows the user's objects.
pub(super) struct Tables {
    directory: TempDir,
    objects: PathBuf,
    prefix: Vec<u8>,
}

impl Tables {
    pub(super) fn copy(snapshot: &Snapshot, prefix: &[u8], objects: &Path) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let top = directory.path();
        fs::create_dir(top.join("refs"))?;
        fs::create_dir(top.join("reftable"))?;
        fs::write(top.join("HEAD"), "ref: refs/heads/.invalid\n")?;

        let mut format = "sha1";
        for (path, file) in tables_of(snapshot, prefix) {
            if path.name() == b"tables.list" && file.bytes.contains(&b'/') {
                return Err(io::Error::other("`tables.list` names a file in another directory"));
            }
            // A table's header has 24 bytes, followed by the hash's name unless that is SHA-1.
            if file.bytes.starts_with(b"REFT\x02") && file.bytes.get(24..28) == Some(b"s256") {
                format = "sha256";
            }
            fs::write(top.join("reftable").join(OsStr::from_bytes(path.name())), &file.bytes)?;
        }

        let extensions = format!("[extensions]\nrefstorage = reftable\nobjectformat = {format}\n");
        fs::write(
            top.join("config"),
            format!("[core]\nrepositoryformatversion = 1\n{extensions}"),
        )?;
        Ok(Self { directory, objects: objects.to_owned(), prefix: prefix.to_vec() })
    }

    pub(super) fn read(&self) -> io::Result<Refs> {
        let format =
            "--format=%(refname) %(if)%(symref)%(then)ref: %(symref)%(else)%(objectname)%(end)";
        let output =
            self.git(&[b"for-each-ref", b"--include-root-refs", format.as_bytes()], b"")?;

        let mut refs = Refs::new();
        for line in output.split(|byte| *byte == b'\n') {
            if let Some(at) = line.iter().position(|byte| *byte == b' ') {
                refs.insert([&self.prefix[..], &line[..at]].concat(), line[at + 1..].to_vec());
            }
        }

        // The list omits a HEAD whose branch has no commit, or is in the main checkout's tables.
        if let Ok(branch) = self.git(&[b"symbolic-ref", b"HEAD"], b"") {
            let head = [&self.prefix[..], b"HEAD"].concat();
            refs.insert(head, [b"ref: ", branch.trim_ascii()].concat());
        }
        Ok(refs)
    }

    /// Returns the stash's entries in the format of a reflog file, without their authors.
    pub(super) fn stash_log(&self) -> io::Result<Vec<u8>> {
        let format = b"--format=0 %H \t%gs";
        let list = [
            &b"log"[..],
            b"--walk-reflogs",
            b"--no-show-signature",
            b"--ignore-missing",
            format,
            STASH,
            b"--",
        ];
        let output = self.git(&list, b"")?;
        Ok(output.split_inclusive(|byte| *byte == b'\n').rev().flatten().copied().collect())
    }

    /// Replaces the stash with the entries of a reflog.
    pub(super) fn set_stash(&self, log: &[u8]) -> io::Result<()> {
        self.git(&[b"update-ref", b"-d", STASH], b"")?;
        for (id, message) in refs::log_entries(log) {
            let message = if message.is_empty() { b"stash" } else { message };
            self.git(&[b"update-ref", b"--create-reflog", b"-m", message, STASH, id], b"")?;
        }
        Ok(())
    }

    /// Applies those updates that belong to this checkout.
    pub(super) fn update(&self, updates: &Updates) -> io::Result<()> {
        let mut deletions = Vec::new();
        let mut moves = Vec::new();
        let mut symbolic = Vec::new();
        for (name, value) in updates {
            let (checkout, name) = split_checkout(name);
            match value.as_deref() {
                _ if checkout != self.prefix => {}
                None => deletions.push([b"delete ", name, b"\0\0"].concat()),
                Some(value) => match value.strip_prefix(b"ref: ") {
                    Some(target) => symbolic.push((name, target)),
                    None => moves.push([b"update ", name, b"\0", value, b"\0\0"].concat()),
                },
            }
        }

        // One transaction cannot delete `a` and create `a/b`.
        for script in [deletions, moves].iter().filter(|script| !script.is_empty()) {
            self.git(
                &[b"update-ref", b"--no-deref", b"-m", b"tow sync", b"-z", b"--stdin"],
                &script.concat(),
            )?;
        }
        for (name, target) in symbolic {
            self.git(&[b"symbolic-ref", b"--", name, target], b"")?;
        }
        Ok(())
    }

    /// Replaces the checkout's tables in a snapshot with these.
    pub(super) fn store(&self, snapshot: &mut Snapshot) -> io::Result<()> {
        let old: Vec<TreePath> =
            tables_of(snapshot, &self.prefix).map(|(path, _)| path.clone()).collect();
        for path in &old {
            snapshot.set(path, None);
        }

        for table in fs::read_dir(self.directory.path().join("reftable"))? {
            let table = table?;
            let path = [&self.prefix[..], b"reftable/", table.file_name().as_bytes()].concat();
            let path = TreePath::from_bytes(&path).map_err(io::Error::other)?;
            snapshot.set(&path, Some(File::new(fs::read(table.path())?)));
        }
        Ok(())
    }

    fn git(&self, arguments: &[&[u8]], input: &[u8]) -> io::Result<Vec<u8>> {
        let mut git = command::git(self.directory.path(), self.directory.path());
        git.args(arguments.iter().map(|argument| OsStr::from_bytes(argument)));
        // A ref whose object is missing must be listed, or it would look deleted.
        git.env("GIT_OBJECT_DIRECTORY", &self.objects).env("GIT_REF_PARANOIA", "1");
        Handle::current().block_on(command::output(git, input))
    }
}

fn tables_of<'a>(
    snapshot: &'a Snapshot,
    prefix: &'a [u8],
) -> impl Iterator<Item = (&'a TreePath, &'a File)> {
    snapshot.files(Role::Table).filter(move |(path, _)| split_checkout(path.as_bytes()).0 == prefix)
}
