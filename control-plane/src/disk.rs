//! The files of the write-ahead log, in a directory that one process locks at a time. Creating or
//! removing a file syncs the directory.
//!
//! Every write request waits for a log sync, which in turn waits for other pending disk IO. So
//! large files are written in chunks, and background threads preallocate the next segment and free
//! old files.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use rustix::fs::{FlockOperation, flock};
use towline_control_core::raft::wal::{Disk, DiskError, SEGMENT_BYTES};

/// Bytes written to a new file between syncs.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;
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

/// Locks the data directory until the returned file is dropped.
pub fn lock(dir: &Path) -> Result<File, OpenError> {
    let failed = |source| OpenError::Io { path: dir.to_owned(), source };
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(dir.join(LOCK_FILE))
        .map_err(failed)?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::InUse(dir.to_owned())),
        Err(errno) => Err(failed(errno.into())),
    }
}

/// A [`Disk`] backed by a directory.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    handle: File,
    open: BTreeMap<String, File>,
    /// The thread that preallocates [`SPARE_FILE`], started once a segment is half full.
    spare: Option<JoinHandle<io::Result<File>>>,
}

impl FileDisk {
    /// Opens the directory, creating it if it is missing.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        let failed = |source| OpenError::Io { path: dir.to_owned(), source };
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        let handle = File::open(dir).map_err(failed)?;
        // A killed process may have left a directory entry that is not durable yet.
        handle.sync_all().map_err(failed)?;
        Ok(Self { dir: dir.to_owned(), handle, open: BTreeMap::new(), spare: None })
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
                let file = fill(&new, start, size)?;
                (new, file)
            }
        };
        file.sync_all()?;
        std::fs::rename(new, self.dir.join(name))?;
        self.open.remove(name);
        self.handle.sync_all()
    }

    fn make_spare(&mut self) {
        if self.spare.is_none() {
            let path = self.dir.join(SPARE_FILE);
            let thread = thread::Builder::new().name("log-spare".into());
            self.spare = thread.spawn(move || fill(&path, &[], SEGMENT_BYTES)).ok();
        }
    }

    /// Waits for the spare segment, if one of this size was started. A failed spare holds no data
    /// and is deleted.
    fn take_spare(&mut self, size: u64) -> Option<File> {
        let made = self.spare.take_if(|_| size == SEGMENT_BYTES)?.join().ok().and_then(Result::ok);
        if made.is_none() {
            let _ = std::fs::remove_file(self.dir.join(SPARE_FILE));
        }
        made
    }
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        if self.take_spare(SEGMENT_BYTES).is_some() {
            let _ = std::fs::remove_file(self.dir.join(SPARE_FILE));
        }
    }
}

/// Overwrites a file with `start`, followed by zeros up to `size`. All but the last chunk is
/// durable on return.
fn fill(path: &Path, start: &[u8], size: u64) -> io::Result<File> {
    let mut file =
        OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path)?;
    let size = usize::try_from(size).map_err(io::Error::other)?;
    let zeros = (start.len()..size).step_by(ZEROS.len());
    let zeros = zeros.map(|at| &ZEROS[..ZEROS.len().min(size - at)]);
    let mut unsynced = 0;
    for bytes in start.chunks(SYNC_INTERVAL_BYTES).chain(zeros) {
        file.write_all(bytes)?;
        unsynced += bytes.len();
        if unsynced >= SYNC_INTERVAL_BYTES {
            file.sync_data()?;
            unsynced = 0;
        }
    }
    Ok(file)
}

impl Disk for FileDisk {
    fn list(&mut self) -> Result<Vec<String>, DiskError> {
        let names = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in std::fs::read_dir(&self.dir)? {
                names.extend(entry?.file_name().into_string());
            }
            Ok(names)
        };
        let names = names().map_err(|error| failed("list", ".", &error))?;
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
        if offset > SEGMENT_BYTES / 2 {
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
        // Freeing the blocks happens on the last close, so move that to a background thread if one
        // can be spawned.
        let last = File::open(&path);
        let removed = std::fs::remove_file(path).and_then(|()| self.handle.sync_all());
        let _ = thread::Builder::new().name("log-remove".into()).spawn(move || drop(last));
        removed.map_err(|error| failed("remove", name, &error))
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
    fn failed_preallocation_is_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let (mut wal, _) = open(dir.path());
        std::os::unix::fs::symlink("/dev/full", dir.path().join(SPARE_FILE)).unwrap();
        write(&mut wal, 20);
        drop(wal);
        assert_eq!(open(dir.path()).1, 20);
    }
}
