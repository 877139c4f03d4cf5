//! The files of the write-ahead log, in a directory that one process locks at a time. Creating or
//! removing a file syncs the directory.
//!
//! Every write request waits for a log sync, which in turn waits for other pending disk IO. So
//! large files are written in chunks, and background threads preallocate the next segment and free
//! old files.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use towline_control_core::raft::wal::{Disk, DiskError, SEGMENT_BYTES, WritePart};

/// Bytes written to a new file between syncs.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;
/// Bytes that background work writes or frees in one step, which takes an SSD about a millisecond.
const BACKGROUND_STEP_BYTES: usize = 256 << 10;
const FREE_STEP_BYTES: u64 = 1 << 20;
/// Pause between such steps.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(2);
/// Maximum number of removed files that wait to be freed. Further ones are freed at once.
const REMOVED_FILES_MAX: usize = 64;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// The preallocated next segment, before it gets its header and name.
const SPARE_FILE: &str = "spare.new";
const LOCK_FILE: &str = "lock";

/// A failure to open the data directory.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the lock.
    #[error(
        "`{0}` is in use by another control plane: stop that one first, or give this one another \
         data_dir"
    )]
    InUse(PathBuf),
    /// An IO error.
    #[error("could not open the data directory `{path}`")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    fn io(dir: &Path, source: io::Error) -> Self {
        Self::Io { path: dir.to_owned(), source }
    }
}

fn create_private_dir(dir: &Path) -> Result<(), OpenError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| OpenError::io(dir, error))
}

/// Locks the data directory until the returned file is dropped.
pub fn lock(dir: &Path) -> Result<File, OpenError> {
    create_private_dir(dir)?;
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(dir.join(LOCK_FILE))
        .map_err(|error| OpenError::io(dir, error))?;

    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {
            crate::modes::tighten(dir);
            Ok(lock)
        }
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::InUse(dir.to_owned())),
        Err(errno) => Err(OpenError::io(dir, errno.into())),
    }
}

/// A [`Disk`] backed by a directory.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    handle: File,
    open: BTreeMap<String, File>,
    /// The thread that preallocates [`SPARE_FILE`], started once a segment is a quarter full.
    spare: Option<JoinHandle<io::Result<File>>>,
    /// The queue of the thread that frees removed files.
    removed: Option<SyncSender<File>>,
}

impl FileDisk {
    /// Opens the directory, creating it if it is missing.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        create_private_dir(dir)?;
        let handle = File::open(dir).map_err(|error| OpenError::io(dir, error))?;
        // A killed process may have left a directory entry that is not durable yet.
        handle.sync_all().map_err(|error| OpenError::io(dir, error))?;
        Ok(Self { dir: dir.to_owned(), handle, open: BTreeMap::new(), spare: None, removed: None })
    }

    fn file_names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            names.extend(entry?.file_name().into_string());
        }
        Ok(names)
    }

    fn file(&mut self, name: &str) -> io::Result<&File> {
        if !self.open.contains_key(name) {
            let file = OpenOptions::new().read(true).write(true).open(self.dir.join(name))?;
            self.open.insert(name.to_owned(), file);
        }
        self.open.get(name).ok_or_else(|| io::Error::other("not open"))
    }

    fn create_durable(&mut self, name: &str, start: &[u8], size: u64) -> io::Result<()> {
        let (new, file) = match self.take_spare(size) {
            Some(file) => {
                file.write_all_at(start, 0)?;
                (self.dir.join(SPARE_FILE), file)
            }
            None => {
                let new = self.dir.join(format!("{name}.new"));
                let file = fill(&new, start, size, Pace::Urgent)?;
                (new, file)
            }
        };
        self.publish(&file, &new, name)
    }

    /// Makes the file at `new` durable under its final name.
    fn publish(&mut self, file: &File, new: &Path, name: &str) -> io::Result<()> {
        file.sync_all()?;
        std::fs::rename(new, self.dir.join(name))?;
        self.open.remove(name);
        self.handle.sync_all()
    }

    fn make_spare(&mut self) {
        if self.spare.is_none() {
            let path = self.dir.join(SPARE_FILE);
            let thread = thread::Builder::new().name("log-spare".into());
            self.spare =
                thread.spawn(move || fill(&path, &[], SEGMENT_BYTES, Pace::Background)).ok();
        }
    }

    /// Waits for the spare segment, if one of this size was started. A failed spare holds no data
    /// and is deleted.
    fn take_spare(&mut self, size: u64) -> Option<File> {
        if size != SEGMENT_BYTES {
            return None;
        }

        let spare = self.spare.take()?.join().ok().and_then(Result::ok);
        if spare.is_none() {
            let _ = std::fs::remove_file(self.dir.join(SPARE_FILE));
        }
        spare
    }
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        if self.take_spare(SEGMENT_BYTES).is_some() {
            let _ = std::fs::remove_file(self.dir.join(SPARE_FILE));
        }
    }
}

/// A file that is being filled. It is synced often, so that a log sync never waits for much of it.
struct NewFile {
    file: File,
    unsynced: usize,
    pace: Pace,
}

/// The urgency of a new file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// The log or a command waits for it.
    Urgent,
    /// The log has the disk between two syncs of the file.
    Background,
}

impl NewFile {
    fn create(path: &Path, pace: Pace) -> io::Result<Self> {
        let file =
            OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path)?;
        Ok(Self { file, unsynced: 0, pace })
    }

    fn write_at(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let interval = match self.pace {
            Pace::Urgent => SYNC_INTERVAL_BYTES,
            Pace::Background => BACKGROUND_STEP_BYTES,
        };
        for (number, chunk) in bytes.chunks(interval).enumerate() {
            self.file.write_all_at(chunk, (offset + number * interval) as u64)?;
            self.unsynced += chunk.len();
            if self.unsynced >= interval {
                self.file.sync_data()?;
                self.unsynced = 0;
                if self.pace == Pace::Background {
                    thread::sleep(BACKGROUND_PAUSE);
                }
            }
        }
        Ok(())
    }
}

/// Overwrites a file with `start`, followed by zeros up to `size`. All but the last chunk is
/// durable on return.
fn fill(path: &Path, start: &[u8], size: u64, pace: Pace) -> io::Result<File> {
    let mut new = NewFile::create(path, pace)?;
    let size = usize::try_from(size).map_err(io::Error::other)?;
    new.write_at(0, start)?;
    for offset in (start.len()..size).step_by(ZEROS.len()) {
        new.write_at(offset, &ZEROS[..ZEROS.len().min(size - offset)])?;
    }
    Ok(new.file)
}

/// Frees the blocks of a removed file in steps. Closing it would free them at once, and a file
/// system that discards freed blocks would delay the log meanwhile.
fn free_gradually(file: &File) -> io::Result<()> {
    // A backup locks the files that it reads. One that locks too late finds damage, and retries.
    flock(file, FlockOperation::NonBlockingLockExclusive)?;
    flock(file, FlockOperation::Unlock)?;

    let metadata = file.metadata()?;
    if metadata.nlink() > 0 {
        return Ok(());
    }

    let mut length = metadata.len();
    while length > 0 {
        length = length.saturating_sub(FREE_STEP_BYTES);
        file.set_len(length)?;
        file.sync_data()?;
        thread::sleep(BACKGROUND_PAUSE);
    }
    Ok(())
}

/// Starts the thread that frees removed files, one at a time.
fn start_freeing() -> SyncSender<File> {
    let (sender, files) = sync_channel::<File>(REMOVED_FILES_MAX);
    let _ = thread::Builder::new().name("log-remove".into()).spawn(move || {
        for file in files {
            let _ = free_gradually(&file);
        }
    });
    sender
}

impl Disk for FileDisk {
    fn list(&mut self) -> Result<Vec<String>, DiskError> {
        let names = self.file_names().map_err(|error| failed("list", ".", &error))?;

        for unfinished in names.iter().filter(|name| name.ends_with(".new")) {
            let removed = std::fs::remove_file(self.dir.join(unfinished));
            removed.map_err(|error| failed("remove", unfinished, &error))?;
        }
        Ok(names)
    }

    fn read(&mut self, name: &str) -> Result<Vec<u8>, DiskError> {
        std::fs::read(self.dir.join(name)).map_err(|error| failed("read", name, &error))
    }

    fn create(&mut self, name: &str, start: &[u8], size: u64) -> Result<(), DiskError> {
        self.create_durable(name, start, size).map_err(|error| failed("create", name, &error))
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if offset > SEGMENT_BYTES / 4 {
            self.make_spare();
        }
        let written = self.file(name).and_then(|file| file.write_all_at(bytes, offset));
        written.map_err(|error| failed("write", name, &error))
    }

    fn sync(&mut self, name: &str) -> Result<(), DiskError> {
        let synced = self.file(name).and_then(File::sync_data);
        synced.map_err(|error| failed("sync", name, &error))
    }

    fn remove(&mut self, name: &str) -> Result<(), DiskError> {
        self.open.remove(name);
        let path = self.dir.join(name);
        // The blocks stay allocated while the file is open.
        let file = OpenOptions::new().write(true).open(&path);
        let removed = std::fs::remove_file(path).and_then(|()| self.handle.sync_all());
        removed.map_err(|error| failed("remove", name, &error))?;
        if let Ok(file) = file {
            let _ = self.removed.get_or_insert_with(start_freeing).try_send(file);
        }
        Ok(())
    }

    fn create_in_parts(
        &mut self,
        name: &str,
        fill: impl FnOnce(&mut WritePart<'_>) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let path = self.dir.join(format!("{name}.new"));
        let mut new = NewFile::create(&path, Pace::Background)
            .map_err(|error| failed("create", name, &error))?;
        fill(&mut |offset, part| {
            new.write_at(offset, part).map_err(|error| failed("create", name, &error))
        })?;
        self.publish(&new.file, &path, name).map_err(|error| failed("create", name, &error))
    }
}

fn failed(what: &'static str, name: &str, error: &io::Error) -> DiskError {
    DiskError { what, name: name.to_owned(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use towline_control_core::raft::wal::Wal;
    use towline_proto::v1::{LogEntry, WalRecord};

    use super::*;

    /// Writes 1 MiB entries and returns how many spare segments were used.
    fn write(wal: &mut Wal<FileDisk>, entries: u64) -> usize {
        let mut taken = 0;
        for index in 1..=entries {
            let data = vec![7; 1 << 20].into();
            let entries = vec![LogEntry { index, term: 1, data, ..Default::default() }];
            let had = wal.disk_mut().spare.is_some();
            wal.append(&WalRecord { entries, ..Default::default() }).unwrap();
            wal.sync().unwrap();
            taken += usize::from(had && wal.disk_mut().spare.is_none());
        }
        taken
    }

    fn open(dir: &Path) -> (Wal<FileDisk>, usize) {
        let (wal, recovered) = Wal::open(FileDisk::open(dir).unwrap(), 1).unwrap();
        (wal, recovered.entries.len())
    }

    #[test]
    fn log_uses_preallocated_segments() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(SPARE_FILE), "of a process that was killed").unwrap();
        assert_eq!(write(&mut open(dir.path()).0, 42), 2);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 3, "no spare is left");
        assert_eq!(open(dir.path()).1, 42);
    }

    #[test]
    fn a_removed_file_is_emptied_unless_it_is_linked_or_locked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot");
        let size = 2 * FREE_STEP_BYTES + 1;
        let file = fill(&path, b"state", size, Pace::Urgent).unwrap();
        let remaining = || {
            drop(free_gradually(&file));
            file.metadata().unwrap().len()
        };
        assert_eq!(remaining(), size);
        let reader = File::open(&path).unwrap();
        flock(&reader, FlockOperation::LockShared).unwrap();
        std::fs::remove_file(path).unwrap();
        assert_eq!(remaining(), size);
        drop(reader);
        assert_eq!(remaining(), 0);
    }

    #[test]
    fn failed_preallocation_is_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let (mut wal, _) = open(dir.path());
        std::os::unix::fs::symlink("/dev/full", dir.path().join(SPARE_FILE)).unwrap();
        write(&mut wal, 20);
        drop(wal);
        assert_eq!(open(dir.path()).1, 20);
    }
}
