//! Changes a tree by compare-and-swap. A replaced or deleted file is checked after it has been
//! moved out, and is restored if it is not the expected version or is open for writing.
//!
//! New files are created in a staging directory on the same file system and renamed into place, so
//! no partial file is visible and no concurrent edit is lost.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::fs::{self as sys, AtFlags, Gid, Mode, OFlags, RenameFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use towline_system::Calls;
use towline_system::files::{
    Purpose, copy_attributes, flush_drive, is_unsupported, permissions, to_mode,
};

use super::directories::{empty, hide, remove_tree};
use super::displaced::Displaced;
use super::finder_files::remove_directory;
use super::git_lock::GitLock;
use super::graft::crosses_mounts;
use super::read::open_file;
use super::spelling::Presence;
use super::stages::{LockedStage, STAGES, create_stage, preserve_stage, preserved_name};
use super::{Root, StagedFile, content_of, is_absence, stat_at};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;

/// The result of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The change was applied. Has the new entry.
    Done(Option<Entry>),
    /// The path did not match the expected version and was not changed. Has the current entry.
    Changed(Option<Entry>),
    /// The directory is not empty.
    NotEmpty,
}

/// The owner of new files; `None` for the current user.
pub type Owner = Option<(Uid, Gid)>;

/// A staging directory, and the changes made through it.
#[derive(Debug)]
pub struct Stage {
    pub(super) root: Root,
    /// The directory that contains [`STAGES`]: the folder, its parent or a graft.
    home: OwnedFd,
    pub(super) fd: OwnedFd,
    pub(super) name: Vec<u8>,
    pub(super) owner: Owner,
    pub(super) durable: bool,
    /// The number of names that [`Self::fresh_name`] has given out.
    name_count: u64,
    pub(super) displaced: Displaced,
    /// The stage contains a user's file that could not be restored.
    pub(super) has_stray_file: bool,
}

/// A complete file or symlink in the stage.
#[derive(Debug)]
pub struct Staged(pub(super) Vec<u8>);

impl Stage {
    /// Creates a staging directory for this session. With `durable`, each file is flushed before it
    /// is renamed into place.
    pub fn open(root: &Root, owner: Owner, durable: bool) -> io::Result<Self> {
        Self::open_in(root.directory(None, Purpose::Search)?, root, owner, durable)
    }

    /// Creates the staging directory next to the folder, where programs in the folder do not see
    /// it. The folder must not be a mount point.
    pub fn open_beside(root: &Root, owner: Owner, durable: bool) -> io::Result<Self> {
        let parent = root.calls.open_directory(&root.fd, b"..", Purpose::Search)?;
        Self::open_in(parent, root, owner, durable)
    }

    pub(super) fn open_in(
        home: OwnedFd,
        root: &Root,
        owner: Owner,
        durable: bool,
    ) -> io::Result<Self> {
        let root = root.try_clone()?;
        let LockedStage { fd, name } = create_stage(root.calls, &home)?;

        // Deletions must still work on a full disk.
        hide(&fd).ok();

        let displaced = Displaced::default();
        Ok(Self {
            root,
            home,
            fd,
            name,
            owner,
            durable,
            name_count: 0,
            displaced,
            has_stray_file: false,
        })
    }

    /// Creates a file of this size. Unwritten ranges are holes.
    pub fn file(&mut self, size: u64) -> io::Result<StagedFile> {
        let name = self.fresh_name();
        StagedFile::create(&self.fd, name, size)
    }

    /// Sets a file's owner, mode and modification time.
    pub fn finish(&mut self, file: StagedFile, mode: u32, mtime_ns: i64) -> io::Result<Staged> {
        self.set_attributes(&file, mode, mtime_ns)?;
        Ok(Staged(file.name))
    }

    pub(super) fn set_attributes(
        &self,
        file: &StagedFile,
        mode: u32,
        mtime_ns: i64,
    ) -> io::Result<()> {
        // Even a change to the same value costs a journal transaction.
        let stat = sys::fstat(&file.fd)?;
        if file.next == 0 && file.size > 0 {
            sys::ftruncate(&file.fd, file.size)?;
        }
        if self.owner != Some((Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid))) {
            self.set_owner(&file.fd)?;
        }
        if permissions(&stat) != mode {
            self.set_mode(&file.fd, mode)?;
        }

        sys::futimens(&file.fd, &times(mtime_ns))?;
        if self.durable {
            flush_drive(&file.fd)?;
        }
        Ok(())
    }

    /// Deletes an unfinished file.
    pub fn discard(&mut self, file: StagedFile) {
        let _ = sys::unlinkat(&self.fd, &file.name, AtFlags::empty());
    }

    /// Deletes a finished file.
    pub fn discard_staged(&mut self, staged: Staged) {
        let _ = sys::unlinkat(&self.fd, &staged.0, AtFlags::empty());
    }

    /// Stages a symlink.
    pub fn symlink(&mut self, target: &[u8]) -> io::Result<Staged> {
        let name = self.fresh_name();
        match sys::symlinkat(target, &self.fd, &name) {
            Err(error) if is_refused(error) => {
                let why = "this folder's file system has no symbolic links; use a copy instead";
                return Err(io::Error::new(io::ErrorKind::Unsupported, why));
            }
            // macOS stores at most 1,023 bytes.
            Err(Errno::NAMETOOLONG) => {
                let why = "the symbolic link's target is too long for this machine; shorten it";
                return Err(io::Error::new(io::ErrorKind::InvalidFilename, why));
            }
            other => other?,
        }

        if let Some((uid, gid)) = self.owner {
            sys::chownat(&self.fd, &name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(Staged(name))
    }

    /// Replaces the expected entry at a path with a staged one.
    pub fn put(
        &mut self,
        path: &TreePath,
        staged: Staged,
        expected: Option<&Entry>,
    ) -> io::Result<Outcome> {
        let mut result = self.try_put(path, &staged, expected);
        if crosses_mounts(&result) {
            result = self.put_in_graft(path, &staged, expected);
            self.discard_staged(staged);
        } else if !matches!(result, Ok(Outcome::Done(_))) && !self.has_stray_file {
            self.discard_staged(staged);
        }
        self.or_changed(path, result)
    }

    /// Creates a directory, or sets the mode of an existing one.
    pub fn directory(
        &mut self,
        path: &TreePath,
        mode: u32,
        expected: Option<&Entry>,
    ) -> io::Result<Outcome> {
        if expected.is_some_and(|expected| expected.kind != Kind::Directory) {
            match self.remove(path, expected)? {
                Outcome::Done(_) => {}
                other => return Ok(other),
            }
        }
        let result = self.try_directory(path, mode);
        self.or_changed(path, result)
    }

    /// Sets the mode and modification time of the expected entry.
    pub fn set(
        &mut self,
        path: &TreePath,
        mode: u32,
        mtime_ns: i64,
        expected: &Entry,
    ) -> io::Result<Outcome> {
        let result = self.try_set(path, mode, mtime_ns, expected);
        self.or_changed(path, result)
    }

    /// Removes the expected entry. A directory must be empty.
    pub fn remove(&mut self, path: &TreePath, expected: Option<&Entry>) -> io::Result<Outcome> {
        let Some(expected) = expected else {
            let now = self.root.stat(path)?;
            return Ok(if now.is_none() { Outcome::Done(None) } else { Outcome::Changed(now) });
        };

        let mut result = self.try_remove(path, expected);
        if crosses_mounts(&result) {
            result = self.remove_from_graft(path, expected);
        }
        self.or_changed(path, result)
    }

    /// Removes a directory recursively, without crossing mount points.
    pub fn remove_all(&mut self, path: &TreePath) -> io::Result<()> {
        self.root.refuse_graft(path)?;
        let parent = self.root.parent(path)?;
        remove_tree(self.root.calls, &parent, path.name(), 0)?;
        self.root.forget_directories();
        Ok(())
    }

    /// Moves a conflict copy to an unused path, creating its parents. Returns the staged file if
    /// the path exists.
    pub fn try_aside(&mut self, path: &TreePath, staged: Staged) -> io::Result<Option<Staged>> {
        let mut parents = Vec::new();
        let mut parent = path.parent();
        while let Some(directory) = parent {
            parent = directory.parent();
            parents.push(directory);
        }

        for directory in parents.iter().rev() {
            if self.root.stat(directory)?.is_none() {
                self.directory(directory, 0o755, None)?;
            }
        }

        let parent = self.root.parent_for_new(path)?;
        match self.place_new(&parent, path, &staged.0) {
            Ok(()) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(Some(staged)),
            Err(error) => Err(error),
        }
    }

    /// Adds a `.gitignore` that hides one of Towline's directories from git.
    pub fn hide(&self, directory: &TreePath) -> io::Result<()> {
        hide(&self.root.directory(Some(directory), Purpose::Read)?)
    }

    /// Removes the staging directory. If it has a file that could not be restored, it stays and
    /// the error names it. The error also names a file that had to be [rescued](Self::rescue).
    pub fn close(mut self) -> io::Result<()> {
        let rescued = self.rescue();
        if self.has_stray_file {
            let name = preserved_name(&self.name);
            let place = format!(".tow-stage/{}", String::from_utf8_lossy(&name));
            return Err(io::Error::other(format!(
                "a file that changed while it was replaced could not be restored; it is in `{place}`"
            )));
        }
        self.clear()?;
        match rescued.first() {
            Some(file) => Err(io::Error::other(format!("`{}`: {file}", file.path))),
            None => Ok(()),
        }
    }

    fn clear(&self) -> io::Result<()> {
        let stage = self.root.calls.open_directory(&self.home, STAGES, Purpose::Search)?;
        empty(self.root.calls, &self.fd);
        let _ = sys::unlinkat(&stage, &self.name, AtFlags::REMOVEDIR);
        let _ = sys::unlinkat(&self.home, STAGES, AtFlags::REMOVEDIR);
        Ok(())
    }

    pub(super) fn try_put(
        &mut self,
        path: &TreePath,
        staged: &Staged,
        expected: Option<&Entry>,
    ) -> io::Result<Outcome> {
        self.root.refuse_graft(path)?;
        let parent = match expected {
            Some(_) => self.root.parent(path)?,
            None => self.root.parent_for_new(path)?,
        };
        let _git_lock = GitLock::take(&parent, path)?;
        match expected {
            Some(expected) if expected.kind != Kind::Directory => {
                if !self.exchange(&parent, path, staged, expected)? {
                    return Ok(Outcome::Changed(self.root.stat(path)?));
                }
                self.root.note_change(&parent, path, Presence::Exists);
            }
            Some(_) => {
                if !remove_directory(&parent, path.name())? {
                    return Ok(Outcome::NotEmpty);
                }
                self.root.note_change(&parent, path, Presence::Removed);
                self.place_new(&parent, path, &staged.0)?;
            }
            None => self.place_new(&parent, path, &staged.0)?,
        }

        Ok(Outcome::Done(stat_at(parent.as_fd(), path.name())?.entry))
    }

    /// Moves a name in the stage to a path that must not exist.
    pub(super) fn place_new(
        &self,
        parent: &OwnedFd,
        path: &TreePath,
        staged: &[u8],
    ) -> io::Result<()> {
        self.note_creation(parent, path, self.rename_new(staged, parent, path.name()))
    }

    /// Renames without replacing, by the best means that the file system has.
    fn rename_new(&self, staged: &[u8], parent: &OwnedFd, name: &[u8]) -> Result<(), Errno> {
        match sys::renameat_with(&self.fd, staged, parent, name, RenameFlags::NOREPLACE) {
            Err(error) if lacks_flag(error) => {}
            other => return other,
        }
        // A hard link also refuses to overwrite.
        match sys::linkat(&self.fd, staged, parent, name, AtFlags::empty()) {
            // The kernel has found the name free before it refuses the link, so a short race remains.
            Err(error) if is_refused(error) => sys::renameat(&self.fd, staged, parent, name),
            result => result.and_then(|()| sys::unlinkat(&self.fd, staged, AtFlags::empty())),
        }
    }

    /// Creates a private directory. Returns false if the path exists.
    pub(super) fn create_directory(&self, parent: &OwnedFd, path: &TreePath) -> io::Result<bool> {
        match self.note_creation(parent, path, sys::mkdirat(parent, path.name(), Mode::RWXU)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Records the result of creating a path. A name that the file system refuses must not look
    /// like a concurrent change, which would be retried for ever.
    fn note_creation(
        &self,
        parent: &OwnedFd,
        path: &TreePath,
        result: Result<(), Errno>,
    ) -> io::Result<()> {
        match result {
            Ok(()) => {
                self.root.note_change(parent, path, Presence::Exists);
                Ok(())
            }
            Err(Errno::NOENT | Errno::EXIST | Errno::INVAL | Errno::ILSEQ)
                if self.is_name_refused(path) =>
            {
                let why = "this folder's file system does not accept the name; rename it";
                Err(io::Error::new(io::ErrorKind::InvalidFilename, why))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether a failed creation must be due to the path's name: its parent exists, and nothing
    /// is in its way.
    fn is_name_refused(&self, path: &TreePath) -> bool {
        let has_parent = path.parent().map_or(Ok(true), |parent| self.root.exists(&parent));
        self.root.may_fold()
            && matches!((has_parent, self.root.exists(path)), (Ok(true), Ok(false)))
    }

    /// Swaps the files and checks the old one. Returns false, after restoring it, if it was not the
    /// expected version.
    fn exchange(
        &mut self,
        parent: &OwnedFd,
        path: &TreePath,
        staged: &Staged,
        expected: &Entry,
    ) -> io::Result<bool> {
        let name = path.name();
        if !self.is_replaceable(parent.as_fd(), name, expected)?
            || self.has_hidden_edit(parent, path, expected)?
        {
            return Ok(false);
        }

        let is_portable = self.root.calls == Calls::Portable;
        if is_portable {
            let _ = self.inherit_attributes(path, staged);
        }

        // After the swap, the staged name has the old file, where no new writer can open it.
        let new = stat_at(self.fd.as_fd(), &staged.0)?.entry;
        match self.swap(parent, name, staged) {
            Err(error) if lacks_flag(error) => {
                return self.replace_without_exchange(parent, path, staged, expected);
            }
            other => other?,
        }
        if self.delete_if_unchanged(&staged.0, path, expected)? {
            return Ok(true);
        }

        // The old file was changed or opened just before the swap, so swap it back. The new version was
        // in place for a moment, and is discarded only if nobody has written to it either.
        if self.swap(parent, name, staged).is_err() {
            self.put_back(parent, name, &staged.0)?;
        } else if is_portable && let Some(new) = &new {
            let stage_name = self.fresh_name();
            sys::renameat(&self.fd, &staged.0, &self.fd, &stage_name)?;
            self.delete_later(stage_name, path, new);
        } else if !new.is_some_and(|new| self.is_unchanged(&staged.0, &new).unwrap_or(false)) {
            // The new version was edited while it was briefly in place.
            self.has_stray_file = true;
        }
        Ok(false)
    }

    /// Gives a staged file the extended attributes of the file that it replaces.
    fn inherit_attributes(&self, path: &TreePath, staged: &Staged) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let new = sys::openat(&self.fd, &staged.0, flags, Mode::empty())?;
        copy_attributes(open_file(&self.root, path)?.0, new);
        Ok(())
    }

    /// Exchanges a name in the folder with a staged file.
    ///
    /// The order of the arguments matters. inotify reports the move of the first name first, so a
    /// watcher of the folder gets `MOVED_FROM` and then `MOVED_TO`. The reverse would look like a
    /// deletion.
    fn swap(&self, parent: &OwnedFd, name: &[u8], staged: &Staged) -> Result<(), Errno> {
        sys::renameat_with(parent, name, &self.fd, &staged.0, RenameFlags::EXCHANGE)
    }

    /// Returns whether a file moved into the stage is the expected version and has no writer.
    pub(super) fn is_unchanged(&self, name: &[u8], expected: &Entry) -> io::Result<bool> {
        self.is_replaceable(self.fd.as_fd(), name, expected)
    }

    /// Returns whether a name has the expected version and no writer. Checked before it is moved,
    /// so that watchers and writers see no change that is then undone, and afterwards, when no new
    /// writer can open it.
    fn is_replaceable(
        &self,
        directory: BorrowedFd<'_>,
        name: &[u8],
        expected: &Entry,
    ) -> io::Result<bool> {
        // Check for writers first. One that has closed the file by then has also finished writing, so
        // the stat that follows sees its changes.
        let is_open = expected.kind == Kind::File && self.root.has_writer(directory, name);
        let now = stat_at(directory, name)?.entry;
        Ok(!is_open && now.is_some_and(|now| now.survived_as(expected)))
    }

    /// Returns whether a file may have been rewritten although it has its expected size and modification
    /// time, as after `cp -p`. Only its change time shows that, and moving it into the stage resets that.
    ///
    /// A new or removed hard link sets the change time too, so a known hash decides if that differs.
    fn has_hidden_edit(
        &self,
        parent: &OwnedFd,
        path: &TreePath,
        expected: &Entry,
    ) -> io::Result<bool> {
        if expected.kind != Kind::File {
            return Ok(false);
        }
        let now = stat_at(parent.as_fd(), path.name())?.entry;
        if now.is_some_and(|now| now.stamp.ctime_ns == expected.stamp.ctime_ns) {
            return Ok(false);
        }

        match expected.content() {
            Some(content) => Ok(content_of(&self.root, path).ok().flatten() != Some(content)),
            None => Ok(true),
        }
    }

    /// Replaces a file on file systems without `RENAME_EXCHANGE`, where a short race remains.
    fn replace_without_exchange(
        &mut self,
        parent: &OwnedFd,
        path: &TreePath,
        staged: &Staged,
        expected: &Entry,
    ) -> io::Result<bool> {
        let name = path.name();
        let now = stat_at(parent.as_fd(), name)?.entry;
        if !now.is_some_and(|now| now.survived_as(expected)) {
            return Ok(false);
        }

        if self.root.calls != Calls::Portable {
            sys::renameat(&self.fd, &staged.0, parent, name)?;
            return Ok(true);
        }

        // The listing of writers is not current, so the old file must survive until the next one.
        let old = self.fresh_name();
        sys::renameat(parent, name, &self.fd, &old)?;
        let result = self.rename_new(&staged.0, parent, name);
        if result.is_ok() || self.rename_new(&old, parent, name).is_err() {
            self.delete_later(old, path, expected);
        }
        Ok(result.map(|()| true)?)
    }

    fn put_back(&mut self, parent: &OwnedFd, name: &[u8], staged: &[u8]) -> io::Result<()> {
        let result = self.rename_new(staged, parent, name);
        self.has_stray_file |= result.is_err();
        Ok(result?)
    }

    fn try_directory(&mut self, path: &TreePath, mode: u32) -> io::Result<Outcome> {
        if let Some(directory) = self.root.graft_at(path) {
            self.set_mode(&directory.directory(None, Purpose::Read)?, mode)?;
            return Ok(Outcome::Done(self.root.stat(path)?));
        }

        let parent = self.root.parent_for_new(path)?;
        let is_new = self.create_directory(&parent, path)?;
        let existing = stat_at(parent.as_fd(), path.name())?;
        if existing.entry.is_none_or(|entry| entry.kind != Kind::Directory) {
            return Ok(Outcome::Changed(self.root.stat(path)?));
        }

        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = sys::openat(&parent, path.name(), flags, Mode::empty())?;
        if is_new {
            self.set_owner(&fd)?;
        }
        self.set_mode(&fd, mode)?;
        Ok(Outcome::Done(stat_at(parent.as_fd(), path.name())?.entry))
    }

    fn try_set(
        &mut self,
        path: &TreePath,
        mode: u32,
        mtime_ns: i64,
        expected: &Entry,
    ) -> io::Result<Outcome> {
        if self.root.graft_at(path).is_some() {
            return self.try_directory(path, mode);
        }

        let parent = self.root.parent(path)?;
        let pinned = self.root.calls.pin(parent.as_fd(), path.name())?;
        if expected.kind == Kind::Symlink
            || !is_expected_version(&pinned.stat()?, expected)
            || self.has_hidden_edit(&parent, path, expected)?
        {
            return Ok(Outcome::Changed(self.root.stat(path)?));
        }

        // Setting the time would hide a concurrent edit. On Linux, a lease keeps writers out for as long
        // as `open_file` lives. The portable calls have no lease, so the content is compared instead.
        let sets_time = expected.kind == Kind::File && mtime_ns != expected.stamp.mtime_ns;
        let open_file = if sets_time { pinned.open() } else { None };
        let compares_content = open_file.is_some() && self.root.calls == Calls::Portable;
        let content_before =
            if compares_content { content_of(&self.root, path).ok().flatten() } else { None };
        if let Some(file) = &open_file
            && !(self.root.exclude_writers(file) && is_expected_version(&pinned.stat()?, expected))
        {
            return Ok(Outcome::Changed(self.root.stat(path)?));
        }

        if self.root.features().has_modes {
            pinned.set_permissions(mode)?;
        }
        if sets_time {
            pinned.set_times(&times(mtime_ns))?;
        }

        // The caller treats `Done` as proof that the content is the expected one, so check it again.
        let Some(now) = stat_at(parent.as_fd(), path.name())?.entry else {
            return Ok(Outcome::Changed(None));
        };
        if expected.kind != Kind::File {
            return Ok(Outcome::Done(Some(now)));
        }
        let is_untouched = (now.stamp.inode, now.stamp.size)
            == (expected.stamp.inode, expected.stamp.size)
            && (sets_time || now.stamp.mtime_ns == expected.stamp.mtime_ns)
            && (!compares_content
                || content_before.is_some()
                    && content_before == content_of(&self.root, path).ok().flatten());
        Ok(if is_untouched { Outcome::Done(Some(now)) } else { Outcome::Changed(Some(now)) })
    }

    pub(super) fn try_remove(&mut self, path: &TreePath, expected: &Entry) -> io::Result<Outcome> {
        self.root.refuse_graft(path)?;
        let parent = self.root.parent(path)?;
        if expected.kind == Kind::Directory {
            if !remove_directory(&parent, path.name())? {
                return Ok(Outcome::NotEmpty);
            }
            self.root.note_change(&parent, path, Presence::Removed);
            return Ok(Outcome::Done(None));
        }

        let _git_lock = GitLock::take(&parent, path)?;
        if !self.is_replaceable(parent.as_fd(), path.name(), expected)?
            || self.has_hidden_edit(&parent, path, expected)?
        {
            return Ok(Outcome::Changed(self.root.stat(path)?));
        }

        // Move the file into the stage, where no new writer can open it, and check it again there.
        let name = self.fresh_name();
        sys::renameat(&parent, path.name(), &self.fd, &name)?;
        if self.delete_if_unchanged(&name, path, expected)? {
            self.root.note_change(&parent, path, Presence::Removed);
            return Ok(Outcome::Done(None));
        }
        self.put_back(&parent, path.name(), &name)?;
        Ok(Outcome::Changed(self.root.stat(path)?))
    }

    /// Maps errors from a concurrent creation or deletion to [`Outcome::Changed`], so that the path
    /// is reconciled again.
    fn or_changed(&self, path: &TreePath, result: io::Result<Outcome>) -> io::Result<Outcome> {
        match result {
            Err(error)
                if !self.has_stray_file
                    && (is_absence(&error) || error.kind() == io::ErrorKind::AlreadyExists) =>
            {
                let now = self.root.stat(path)?;
                // A socket, a pipe or a device stays.
                if now.is_none() && self.root.exists(path)? {
                    return Err(error);
                }
                Ok(Outcome::Changed(now))
            }
            other => other,
        }
    }

    pub(super) fn set_owner(&self, fd: &OwnedFd) -> io::Result<()> {
        match self.owner {
            Some((uid, gid)) => Ok(sys::fchown(fd, Some(uid), Some(gid))?),
            None => Ok(()),
        }
    }

    /// Sets the mode of a file. FAT refuses that even to its owner.
    pub(super) fn set_mode(&self, fd: &OwnedFd, mode: u32) -> io::Result<()> {
        match sys::fchmod(fd, to_mode(mode)) {
            Err(error) if is_refused(error) && self.root.may_fold() => Ok(()),
            other => Ok(other?),
        }
    }

    pub(super) fn fresh_name(&mut self) -> Vec<u8> {
        self.name_count += 1;
        format!("{}", self.name_count).into_bytes()
    }
}

impl Drop for Stage {
    /// Cleans up after an interrupted session too, except for files that could not be restored.
    fn drop(&mut self) {
        self.rescue();
        if self.has_stray_file {
            let _ = preserve_stage(&self.home, &self.name, &self.root.fd);
        } else {
            let _ = self.clear();
        }
    }
}

/// Returns whether a stat is of the expected kind and, for a file, of the expected version.
fn is_expected_version(stat: &sys::Stat, expected: &Entry) -> bool {
    super::entry_of(stat).is_some_and(|now| {
        now.kind == expected.kind && (now.kind != Kind::File || now.survived_as(expected))
    })
}

/// Returns whether a file system has no symlinks, hard links or modes.
fn is_refused(error: Errno) -> bool {
    error == Errno::PERM || is_unsupported(error)
}

/// Returns whether a file system lacks a flag of `rename`.
fn lacks_flag(error: Errno) -> bool {
    error == Errno::INVAL || is_unsupported(error)
}

pub(super) fn times(mtime_ns: i64) -> Timestamps {
    let mtime = Timespec {
        tv_sec: mtime_ns.div_euclid(1_000_000_000),
        tv_nsec: mtime_ns.rem_euclid(1_000_000_000),
    };
    Timestamps {
        // Some FUSE file systems ignore a request that omits one of the times.
        last_access: Timespec { tv_sec: 0, tv_nsec: sys::UTIME_NOW },
        last_modification: mtime,
    }
}
