//! Conflict resolution for databases, whose sidecar files are moved or removed with them.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::reconcile::groups::SIDECARS;
use towline_filesync::tree::Root;

use crate::error::{Failure, Result};

fn sidecars(database: &Path) -> [PathBuf; SIDECARS.len()] {
    SIDECARS.map(|suffix| {
        let mut name = database.as_os_str().to_owned();
        name.push(suffix);
        name.into()
    })
}

fn is_file(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
}

pub(super) fn has_sidecars(database: &Path) -> bool {
    sidecars(database).iter().any(|path| is_file(path))
}

pub(super) fn remove_sidecars(database: &Path) -> io::Result<()> {
    sidecars(database).iter().filter(|path| is_file(path)).try_for_each(fs::remove_file)
}

/// Returns whether a saved version and its target are a database. Fails if that database is in use.
pub(super) fn check(folder: &Path, saved: &Path, target: &Path) -> Result<bool> {
    let root = Root::open(folder)?;
    let paths = [tree_path(folder, target)?, tree_path(folder, saved)?];
    if !(has_sidecars(saved) || has_sidecars(target) && root.may_be_database(&paths[0])) {
        return Ok(false);
    }

    if let Some(open) = paths.iter().find(|path| root.is_group_open(path)) {
        let failure = Failure::new(format!("the database `{open}` is open for writing"));
        return Err(failure.hint("close the program that uses it, then try again"));
    }
    Ok(true)
}

fn tree_path(folder: &Path, path: &Path) -> Result<TreePath> {
    let relative = path.strip_prefix(folder).map_err(Failure::other)?;
    TreePath::from_bytes(relative.as_os_str().as_bytes()).map_err(Failure::other)
}

/// Replaces a database and all of its sidecar files. A log is never next to the wrong database,
/// even briefly.
pub(super) fn restore(saved: &Path, target: &Path) -> io::Result<()> {
    remove_sidecars(target)?;
    super::restore(saved, false, target)?;
    for (from, to) in sidecars(saved).into_iter().zip(sidecars(target)) {
        if is_file(&from) {
            fs::rename(from, to)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{Keep, conflicts, resolve_in};
    use super::*;

    /// A conflict over `a.db`, in which each side has a sidecar file that the other lacks.
    fn conflict() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join(".tow/conflicts")).unwrap();
        let kept = [".tow/conflicts/a.db.1", ".tow/conflicts/a.db.1-wal"];
        for (names, text) in [(["a.db", "a.db-journal"], "mine"), (kept, "theirs")] {
            names.iter().for_each(|name| fs::write(folder.path().join(name), text).unwrap());
        }
        folder
    }

    fn files(directory: &Path) -> Vec<String> {
        let files = fs::read_dir(directory).unwrap().flatten().filter_map(|file| {
            Some(format!(
                "{}={}",
                file.file_name().display(),
                fs::read_to_string(file.path()).ok()?
            ))
        });
        let mut files: Vec<String> = files.collect();
        files.sort();
        files
    }

    #[test]
    fn resolve_handles_the_database_and_its_sidecars() {
        let both = "a.db-journal=mine a.db.sandbox-wal=theirs a.db.sandbox=theirs a.db=mine";
        for (path, keep, wanted) in [
            ("a.db", Keep::Mine, "a.db-journal=mine a.db=mine"),
            ("a.db", Keep::Theirs, "a.db-wal=theirs a.db=theirs"),
            ("a.db-wal", Keep::Theirs, "a.db-wal=theirs a.db=theirs"),
            ("a.db", Keep::Both, both),
        ] {
            let folder = conflict();
            assert_eq!(conflicts(folder.path()).unwrap().len(), 1);
            resolve_in(folder.path(), &path.into(), keep).unwrap();
            assert_eq!(files(folder.path()).join(" "), wanted);
            assert!(files(&folder.path().join(".tow/conflicts")).is_empty());
        }
    }

    #[test]
    fn an_open_database_is_not_replaced() {
        let folder = conflict();
        let _writer = fs::File::options().append(true).open(folder.path().join("a.db")).unwrap();
        let error = resolve_in(folder.path(), &"a.db".into(), Keep::Theirs).unwrap_err();
        assert!(error.to_string().contains("open for writing"), "{error}");
        assert_eq!(files(folder.path()), ["a.db-journal=mine", "a.db=mine"]);
    }

    #[test]
    fn a_text_file_has_no_sidecar_files() {
        let folder = conflict();
        for name in ["notes", "notes-journal", ".tow/conflicts/notes.1"] {
            fs::write(folder.path().join(name), name).unwrap();
        }
        resolve_in(folder.path(), &"notes".into(), Keep::Theirs).unwrap();
        assert!(folder.path().join("notes-journal").exists());
    }
}
