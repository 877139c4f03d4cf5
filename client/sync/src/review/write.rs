//! Writes planned edits to the folder, all or none.
//!
//! New files are staged first, so a full disk changes nothing. Each replacement is a compare-and-swap,
//! and a failure undoes the earlier ones. Replaced versions that git does not have are kept.

use std::io;

use towline_filesync::reconcile::below;
use towline_filesync::tree::{Outcome, REPLACED, Stage, Staged};
use towline_filesync::{BLOCK, Entry, Kind, TreePath};
use towline_system::time::unix_time;

use super::changes::{Mode, Version, status};
use super::local::Local;
use super::merge::Edit;
use super::repository::Repository;
use super::{Applied, ReviewError, failed};
use crate::paths::ancestors;

pub(super) fn write(local: &mut Local, edits: &[Edit]) -> Result<Applied, ReviewError> {
    if edits.is_empty() {
        return Ok(Applied::default());
    }

    let new_versions: Vec<_> = edits.iter().map(|edit| (&edit.path, edit.new.as_ref())).collect();
    let obstacles = local.obstacles(&new_versions);
    if !obstacles.is_empty() {
        return Err(ReviewError::Conflict(obstacles));
    }

    let backup = local.withholding(&new_versions, |local| {
        let stage =
            Stage::open(&local.root, None, false).map_err(failed("write to", &local.folder))?;
        let now_ns = i64::try_from(unix_time().as_nanos()).unwrap_or_default();
        let mut writer = Writer { local, stage, now_ns };
        let result = writer.write(edits);
        writer.stage.close().map_err(failed("write to", &local.folder))?;
        result
    })?;

    let files = edits.iter().map(|edit| (edit.path.clone(), describe(edit))).collect();
    Ok(Applied { files, backup })
}

/// Returns `added`, `modified`, `merged` or `deleted`.
fn describe(edit: &Edit) -> &'static str {
    if edit.is_merged {
        "merged"
    } else {
        status(edit.old.as_ref().map(|file| &file.version), edit.new.as_ref())
    }
}

struct Writer<'a> {
    local: &'a Local,
    stage: Stage,
    now_ns: i64,
}

impl Writer<'_> {
    /// Makes the edits. Returns the directory of the replaced versions, if it has any.
    fn write(&mut self, edits: &[Edit]) -> Result<Option<TreePath>, ReviewError> {
        let mut steps = Vec::new();
        for edit in edits {
            let old = edit.old.as_ref().map(|file| &file.entry);
            let staged = edit.new.as_ref().map(|new| self.staged(new, old)).transpose();
            steps.push((edit, staged.map_err(failed("write", edit.path.as_path()))?));
        }

        // The new files and the backups must be on the disk before anything is replaced.
        let folder = &self.local.folder;
        let (backup, copies) =
            self.back_up(edits).map_err(failed("write to", &folder.join(REPLACED)))?;
        self.stage.sync_with(&copies).map_err(failed("flush", folder))?;

        // Deletions make room for paths that change between file and directory.
        steps.sort_by_key(|(_, staged)| staged.is_some());
        let mut completed = Vec::new();
        for (edit, staged) in steps {
            match self.replace(&edit.path, edit.old.as_ref().map(|file| &file.entry), staged) {
                Ok(new_entry) => completed.push((edit, new_entry)),
                Err(error) => {
                    completed
                        .iter()
                        .rev()
                        .try_for_each(|(edit, new_entry)| self.undo(edit, new_entry.as_ref()))?;
                    return Err(error);
                }
            }
        }

        for edit in edits.iter().filter(|edit| edit.new.is_none()) {
            self.prune(&edit.path);
        }
        self.local
            .root
            .sync_paths(edits.iter().map(|edit| &edit.path))
            .map_err(failed("flush", folder))?;
        Ok(backup)
    }

    /// Stages a version. It keeps the permissions of the file that it replaces, except for execution.
    fn staged(&mut self, version: &Version, replaced: Option<&Entry>) -> io::Result<Staged> {
        let bytes = version.bytes.as_deref().ok_or(io::ErrorKind::NotFound)?;
        let mode = match (version.mode, replaced.filter(|entry| entry.kind == Kind::File)) {
            (Mode::Symlink, _) => return self.stage.symlink(bytes),
            (mode, None) => mode as u32,
            (mode, Some(old)) if mode == Mode::of(old) => old.mode,
            (Mode::Executable, Some(old)) => old.mode | 0o100 | (old.mode & 0o044) >> 2,
            (Mode::File, Some(old)) => old.mode & !0o111,
        };
        self.file(bytes, mode)
    }

    fn file(&mut self, bytes: &[u8], mode: u32) -> io::Result<Staged> {
        let mut file = self.stage.file(bytes.len() as u64)?;
        for (index, block) in bytes.chunks(BLOCK).enumerate() {
            file.block((index * BLOCK) as u64, block)?;
        }
        self.stage.finish(file, mode, self.now_ns)
    }

    /// Copies the files that are about to be replaced, unless the current commit has them.
    /// Returns the directory of the copies, if there are any, and their paths.
    fn back_up(&mut self, edits: &[Edit]) -> io::Result<(Option<TreePath>, Vec<TreePath>)> {
        let repository = Repository::of(&self.local.folder);
        let committed = repository.map(|repository| repository.blobs("HEAD")).unwrap_or_default();
        let name = format!("{REPLACED}/{}", self.now_ns / 1_000_000);

        let mut directory = None;
        let mut copies = Vec::new();
        for edit in edits {
            let Some(old) = edit.old.as_ref().map(|file| &file.version) else { continue };
            if committed.get(&edit.path).is_some_and(|(_, id)| *id == old.git_id) {
                continue;
            }
            let copy =
                TreePath::from_bytes(&[name.as_bytes(), b"/", edit.path.as_bytes()].concat())
                    .map_err(io::Error::other)?;
            let staged = self.file(old.bytes.as_deref().unwrap_or_default(), 0o600)?;
            if self.stage.try_aside(&copy, staged)?.is_some() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            copies.push(copy);
            directory = Some(TreePath::from_bytes(name.as_bytes()).map_err(io::Error::other)?);
        }

        if let Some(top_directory) =
            directory.as_ref().and_then(|directory| ancestors(directory).last())
        {
            self.stage.hide(&top_directory)?;
        }
        Ok((directory, copies))
    }

    /// Replaces or deletes the expected version of a path. Returns the new entry.
    fn replace(
        &mut self,
        path: &TreePath,
        expected: Option<&Entry>,
        staged: Option<Staged>,
    ) -> Result<Option<Entry>, ReviewError> {
        let outcome = match (staged, expected) {
            (None, _) => self.stage.remove(path, expected),
            (Some(staged), Some(_)) => self.stage.put(path, staged, expected),
            (Some(staged), None) => self.create(path, staged),
        };
        match outcome.map_err(failed("write", path.as_path()))? {
            Outcome::Done(new_entry) => Ok(new_entry),
            Outcome::Changed(_) | Outcome::NotEmpty => Err(ReviewError::Raced(path.clone())),
        }
    }

    /// Creates a path with its parents, in place of any empty directories.
    fn create(&mut self, path: &TreePath, staged: Staged) -> io::Result<Outcome> {
        // A directory that was renamed by case still stands in the way under its old name.
        let collision = self.local.root.collision(path);
        let old = collision.as_ref().map_or(path, |collision| &collision.listed);
        let inside: Vec<_> = below(&self.local.listed().entries, old).collect();
        for directory in inside.into_iter().rev().chain([old]) {
            self.remove_directory(directory);
        }
        Ok(match self.stage.try_aside(path, staged)? {
            None => Outcome::Done(self.local.root.stat(path)?),
            Some(_) => Outcome::Changed(None),
        })
    }

    fn undo(&mut self, edit: &Edit, current: Option<&Entry>) -> Result<(), ReviewError> {
        let staged = edit.old.as_ref().map(|old| self.staged(&old.version, Some(&old.entry)));
        let staged = staged.transpose().map_err(failed("restore", edit.path.as_path()))?;
        self.replace(&edit.path, current, staged)?;
        self.prune(&edit.path);
        Ok(())
    }

    /// Removes the parents of a path that have become empty.
    fn prune(&mut self, path: &TreePath) {
        let _ = ancestors(path).all(|parent| self.remove_directory(&parent));
    }

    /// Removes a path if it is an empty directory, and returns whether it did.
    fn remove_directory(&mut self, path: &TreePath) -> bool {
        let outcome = self.stage.remove(path, Some(&Entry::new(Kind::Directory, 0)));
        matches!(outcome, Ok(Outcome::Done(_)))
    }
}
