//! The journal, which has the ledger's changes since the state file was last saved.
//!
//! It is appended to and never flushed. It therefore survives a killed process, but after a reboot
//! it may describe files that never reached the disk. Its first record names the boot, and the
//! content of the state file that it continues. Any save, also by an older client, outdates it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use towline_filesync::{Entry, TreePath};
use towline_proto::v1;
use towline_system::boot_id;

use super::doubts::Versions;
use super::{crashes, records};
use crate::error::SyncError;

/// The file's name in the state directory.
pub(super) const FILE: &str = "journal.v1";

type Digest = [u8; blake3::OUT_LEN];

/// A handle of the journal. The thread that sends an upload has one too.
#[derive(Debug, Clone)]
pub(crate) struct Journal(Arc<Mutex<Writer>>);

#[derive(Debug)]
struct Writer {
    directory: PathBuf,
    /// It is opened at the first write.
    file: Option<File>,
    /// The size of the valid records. Whatever follows them is cut off before the next write.
    bytes: u64,
    state_digest: Digest,
    /// The versions that have been sent to the sandbox, and whose results are unknown.
    uploads: Versions,
}

/// The records that an earlier process has left.
#[derive(Debug, Default)]
pub(super) struct PreviousRecords {
    pub(super) records: Vec<v1::SyncJournalRecord>,
    /// They were written since this machine last booted.
    pub(super) is_of_this_boot: bool,
}

impl Journal {
    /// Opens the journal that continues the state file with this digest.
    pub(super) fn open(directory: &Path, state_digest: Digest) -> (Self, PreviousRecords) {
        let content = fs::read(directory.join(FILE)).unwrap_or_default();
        let (mut records, bytes) = decode(&content);
        if records.first().is_some_and(|first| first.state_digest != state_digest) {
            records.clear();
        }
        let is_of_this_boot = records.first().is_some_and(|first| first.boot_id == boot_id());

        let writer = Writer {
            directory: directory.to_owned(),
            file: None,
            bytes: if is_of_this_boot { bytes } else { 0 },
            state_digest,
            uploads: Versions::new(),
        };
        (Self(Arc::new(Mutex::new(writer))), PreviousRecords { records, is_of_this_boot })
    }

    /// Empties the journal after a save, which gave the state file this digest.
    pub(super) fn restart(&self, state_digest: Digest) {
        let mut writer = self.0.lock();
        if writer.bytes > 0 {
            // This only frees the space. The records name another digest, and so are void.
            let _ = fs::remove_file(writer.directory.join(FILE));
        }
        writer.file = None;
        writer.bytes = 0;
        writer.state_digest = state_digest;
    }

    /// Appends an encoded record.
    pub(super) fn append(&self, record: &[u8]) -> Result<(), SyncError> {
        let mut writer = self.0.lock();
        let directory = writer.directory.clone();
        let result = crashes::write(&directory, || writer.append(record));
        result.map_err(|error| {
            writer.file = None;
            SyncError::local(format!("save `{}`", directory.join(FILE).display()))(error)
        })
    }

    /// Records that these versions are about to be put in place in the sandbox.
    pub(crate) fn announce_uploads(
        &self,
        versions: Vec<(TreePath, Entry)>,
    ) -> Result<(), SyncError> {
        if versions.is_empty() {
            return Ok(());
        }
        let uploads = versions.iter().map(|(path, entry)| entry.to_wire(path)).collect();
        self.append(&records::encode(&v1::SyncJournalRecord { uploads, ..Default::default() }))?;
        self.with_uploads(|uploads| uploads.extend(versions));
        Ok(())
    }

    /// Gives access to the uploads whose results are unknown.
    pub(super) fn with_uploads<T>(&self, access: impl FnOnce(&mut Versions) -> T) -> T {
        access(&mut self.0.lock().uploads)
    }
}

impl Writer {
    fn append(&mut self, record: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => self.open_file()?,
        };

        if self.bytes == 0 {
            let first = records::encode(&v1::SyncJournalRecord {
                state_digest: self.state_digest.to_vec(),
                boot_id: boot_id().to_vec(),
                ..Default::default()
            });
            file.write_all_at(&first, 0)?;
            self.bytes = first.len() as u64;
        }

        file.write_all_at(record, self.bytes)?;
        self.bytes += record.len() as u64;
        self.file = Some(file);
        Ok(())
    }

    fn open_file(&self) -> io::Result<File> {
        let mut options = File::options();
        options.create(true).truncate(false).write(true).mode(0o600);
        let file = options.open(self.directory.join(FILE))?;
        file.set_len(self.bytes)?;
        Ok(file)
    }
}

/// Decodes the records before the first torn one, and returns them with their size.
pub(super) fn decode(content: &[u8]) -> (Vec<v1::SyncJournalRecord>, u64) {
    let mut decoded = Vec::new();
    let mut offset = 0;
    while let Some(record) = records::first(&content[offset..]) {
        let Ok(message) = v1::SyncJournalRecord::decode(record.body) else { break };
        decoded.push(message);
        offset += record.bytes();
    }
    (decoded, offset as u64)
}
