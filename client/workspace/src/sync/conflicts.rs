//! Lists and resolves conflicts. For each, sync has kept the local file and saved the sandbox's
//! version in the folder.

mod database;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::reconcile::groups::database_of;
use towline_sync::{CONFLICTS, ConflictCopy};

use crate::error::{Context as _, Failure, Result};

/// The version to keep when resolving a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// The local version.
    Mine,
    /// The sandbox's version.
    Theirs,
    /// The local version, with the sandbox's saved as `NAME.sandbox`.
    Both,
}

/// Resolves the conflict at an absolute path in the folder or in one of its volumes.
pub fn resolve(folder: &Path, volumes: &[PathBuf], path: &Path, keep: Keep) -> Result<()> {
    let (root, path) = tree_with_conflict(folder, volumes, path)?;
    resolve_in(root, &path, keep)
}

/// Returns the conflicts of the folder and of its volumes. Paths outside the folder are absolute.
pub fn list(folder: &Path, volumes: &[PathBuf]) -> Result<Vec<ConflictCopy>> {
    let mut all = conflicts(folder)?;
    for host in volumes.iter().filter(|host| host.is_dir()) {
        let prefix = host.strip_prefix(folder).unwrap_or(host);
        all.extend(conflicts(host)?.into_iter().map(|conflict| ConflictCopy {
            path: prefix.join(&conflict.path),
            kept: prefix.join(&conflict.kept),
            ..conflict
        }));
    }
    Ok(all)
}

/// Returns the volume in which an absolute path has a conflict, or else the folder, and the path
/// relative to it.
fn tree_with_conflict<'a>(
    folder: &'a Path,
    volumes: &'a [PathBuf],
    path: &Path,
) -> Result<(&'a Path, OsString)> {
    for host in volumes.iter().filter(|host| path.starts_with(host)) {
        let relative = relative_to(host, path);
        if !versions_of(&conflicts(host)?, &relative).is_empty() {
            return Ok((host, relative));
        }
    }
    Ok((folder, relative_to(folder, path)))
}

/// Returns `path` relative to `root`, or as it is if it lies outside.
fn relative_to(root: &Path, path: &Path) -> OsString {
    path.strip_prefix(root).unwrap_or(path).as_os_str().to_owned()
}

/// Returns the saved sandbox versions of all unresolved conflicts.
fn conflicts(folder: &Path) -> Result<Vec<ConflictCopy>> {
    let mut copies = Vec::new();
    let mut directories = vec![PathBuf::from(CONFLICTS)];
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(folder.join(&directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other.with_context(|| format!("reading `{}`", directory.display()))?,
        };
        for entry in entries {
            let entry = entry?;
            let saved = directory.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                directories.push(saved);
            } else {
                copies.extend(ConflictCopy::at(saved));
            }
        }
    }
    copies.sort();
    Ok(copies)
}

/// Returns the saved versions of a path, oldest first. A sidecar file without any gets its
/// database's.
pub fn versions_of(conflicts: &[ConflictCopy], path: &OsString) -> Vec<ConflictCopy> {
    let own = versions_at(conflicts, Path::new(path));
    match TreePath::from_bytes(path.as_bytes()).ok().as_ref().and_then(database_of) {
        Some(database) if own.is_empty() => versions_at(conflicts, database.as_path()),
        _ => own,
    }
}

fn versions_at(conflicts: &[ConflictCopy], path: &Path) -> Vec<ConflictCopy> {
    conflicts.iter().filter(|conflict| conflict.path == path).cloned().collect()
}

fn resolve_in(folder: &Path, path: &OsString, keep: Keep) -> Result<()> {
    let mut versions = versions_of(&conflicts(folder)?, path);
    let shown = Path::new(path).display().to_string();
    let Some(latest) = versions.last() else {
        let text = format!("`{shown}` has no conflict");
        return Err(Failure::new(text).hint("`tow sync conflicts` lists them"));
    };

    // Move the sandbox's latest version into place if it is wanted, and then delete the others.
    let place = towline_sync::place_of(folder, &latest.path);
    let target = match keep {
        Keep::Mine => None,
        Keep::Theirs => Some(place),
        Keep::Both => Some(unused_sibling(&place)),
    };
    if let Some(target) = target {
        let saved = folder.join(&latest.kept);
        let is_database = !latest.is_link && database::check(folder, &saved, &target)?;
        let done = if is_database {
            database::restore(&saved, &target)
        } else {
            restore(&saved, latest.is_link, &target)
        };
        done.with_context(|| format!("moving the sandbox's version to `{}`", target.display()))?;
        versions.pop();
    }

    for version in versions {
        let saved = folder.join(&version.kept);
        database::remove_sidecars(&saved)
            .and_then(|()| fs::remove_file(&saved))
            .with_context(|| format!("removing `{}`", version.kept.display()))?;
    }
    Ok(())
}

/// Moves a saved version to `target`, preserving the permissions of the file that it replaces.
fn restore(saved: &Path, is_link: bool, target: &Path) -> io::Result<()> {
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }

    if !is_link {
        if let Some(before) = target.symlink_metadata().ok().filter(fs::Metadata::is_file) {
            fs::set_permissions(saved, before.permissions())?;
        }
        return move_file(saved, target);
    }

    // A link is saved as a file that contains its target. Make the link beside it, and rename it so
    // that `target` is replaced atomically.
    let link_target = OsString::from_vec(fs::read(saved)?);
    let link = saved.with_extension("new");
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(link_target, &link)?;
    fs::rename(&link, target)?;
    fs::remove_file(saved)
}

/// Moves a file atomically, also into a repository on another file system.
fn move_file(saved: &Path, target: &Path) -> io::Result<()> {
    match fs::rename(saved, target) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        other => return other,
    }

    let copy = tempfile::NamedTempFile::new_in(target.parent().unwrap_or(target))?;
    fs::copy(saved, &copy)?;
    copy.persist(target)?;
    fs::remove_file(saved)
}

/// Returns the first unused name among `PATH.sandbox`, `PATH.sandbox.2` and so on.
fn unused_sibling(path: &Path) -> PathBuf {
    let mut target = with_suffix(path, ".sandbox");
    let mut number = 2;
    while target.symlink_metadata().is_ok() || database::has_sidecars(&target) {
        target = with_suffix(path, &format!(".sandbox.{number}"));
        number += 1;
    }
    target
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_conflict_is_resolved_for_either_side() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        fs::create_dir_all(at(".tow/conflicts/src")).unwrap();
        fs::create_dir(at("src")).unwrap();
        for (path, text) in [
            ("src/a.rs", "mine"),
            (".tow/conflicts/src/a.rs.1", "older"),
            (".tow/conflicts/src/a.rs.2", "theirs"),
            (".tow/conflicts/b.10", "theirs"),
        ] {
            fs::write(at(path), text).unwrap();
        }
        let all: Vec<_> =
            conflicts(folder.path()).unwrap().into_iter().map(|conflict| conflict.path).collect();
        assert_eq!(all, [Path::new("b"), Path::new("src/a.rs"), Path::new("src/a.rs")]);
        fs::set_permissions(at("src/a.rs"), fs::Permissions::from_mode(0o750)).unwrap();
        resolve_in(folder.path(), &"src/a.rs".into(), Keep::Theirs).unwrap();
        assert_eq!(fs::read_to_string(at("src/a.rs")).unwrap(), "theirs");
        assert_eq!(at("src/a.rs").metadata().unwrap().permissions().mode() & 0o777, 0o750);
        fs::write(at(".tow/conflicts/.git%2Frefs%2Fheads%2Fmain.1"), "1234").unwrap();
        resolve_in(folder.path(), &".git/refs/heads/main".into(), Keep::Theirs).unwrap();
        assert_eq!(fs::read_to_string(at(".git/refs/heads/main")).unwrap(), "1234");
        fs::write(at(".tow/conflicts/link.1-symlink"), "src/a.rs").unwrap();
        resolve_in(folder.path(), &"link".into(), Keep::Theirs).unwrap();
        assert_eq!(fs::read_link(at("link")).unwrap(), Path::new("src/a.rs"));
        fs::write(at("b"), "mine").unwrap();
        fs::write(at("b.sandbox"), "taken").unwrap();
        resolve_in(folder.path(), &"b".into(), Keep::Both).unwrap();
        let both = ["b", "b.sandbox.2"].map(|path| fs::read_to_string(at(path)).unwrap());
        assert_eq!(both, ["mine", "theirs"]);
        assert!(conflicts(folder.path()).unwrap().is_empty());
        assert!(resolve_in(folder.path(), &"b".into(), Keep::Mine).is_err());
    }
}
