//! Receives an object from an untrusted source.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tempfile::TempPath;

use crate::error::{Error, Place, Result, failed};
use crate::format::MANIFEST_BYTES_MAX;
use crate::store::{PARTIAL, READ, WRITE};
use crate::{Digest, Lineage, Object, Pin, Store};

/// An object that is being received. If it is dropped, the next attempt continues from its bytes.
#[derive(Debug)]
pub struct Incoming {
    store: Store,
    lineage: Lineage,
    object: Object,
    file: File,
    path: PathBuf,
    hasher: Box<blake3::Hasher>,
    /// Removes the file of a transfer that runs beside another one of the same object.
    _temporary: Option<TempPath>,
    _pin: Pin,
}

impl Store {
    /// Starts or resumes the transfer of an object.
    pub fn receive(&self, lineage: Lineage, object: Object) -> Result<Incoming> {
        let mut pin = Pin::new(&self.pins, lineage);
        pin.add(object);

        fs::create_dir_all(self.lineage_dir(lineage)).map_err(failed(WRITE))?;
        let partial = self.path(lineage, object.digest).with_extension(PARTIAL);
        let (file, path, temporary) = match lock(&partial).map_err(failed(WRITE))? {
            Some(file) => (file, partial, None),
            None => {
                let (file, path) = self.temporary()?.into_parts();
                (file, path.to_path_buf(), Some(path))
            }
        };

        // Continue after the bytes of an earlier attempt, unless there are too many of them.
        let mut hasher = Box::new(blake3::Hasher::new());
        hasher.update_reader(&file).map_err(failed(READ))?;
        if object.size.is_some_and(|size| hasher.count() > size) {
            file.set_len(0).map_err(failed(WRITE))?;
            hasher.reset();
        }

        Ok(Incoming {
            store: self.clone(),
            lineage,
            object,
            file,
            path,
            hasher,
            _temporary: temporary,
            _pin: pin,
        })
    }
}

/// Opens and locks a partial file. Returns `None` if another transfer has it.
fn lock(path: &Path) -> std::io::Result<Option<File>> {
    let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    if file.try_lock().is_err() {
        return Ok(None);
    }

    // The previous owner of the lock may have renamed the file since it was opened.
    let inode = file.metadata()?.ino();
    Ok(fs::metadata(path).is_ok_and(|named| named.ino() == inode).then_some(file))
}

impl Incoming {
    /// Returns the number of bytes received so far, including those of earlier attempts.
    pub fn offset(&self) -> u64 {
        self.hasher.count()
    }

    /// Appends bytes. Fails if they exceed the object's size.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if self.offset() + bytes.len() as u64 > self.object.size.unwrap_or(MANIFEST_BYTES_MAX) {
            return Err(self.discard());
        }
        self.file.write_all(bytes).map_err(failed(WRITE))?;
        self.hasher.update(bytes);
        Ok(())
    }

    /// Verifies the object, and adds it durably to the store. Corrupt bytes are discarded.
    pub fn finish(mut self) -> Result<()> {
        // A write that failed may have left bytes that the hasher has not seen.
        let length = self.file.metadata().map_err(failed(READ))?.len();
        if length != self.offset() || Digest(self.hasher.finalize().into()) != self.object.digest {
            return Err(self.discard());
        }
        self.store.install(&self.file, &self.path, self.lineage, self.object.digest)?;
        self.store.sync(self.lineage)
    }

    fn discard(&mut self) -> Error {
        self.hasher.reset();
        match self.file.set_len(0) {
            Ok(()) => Error::Corrupt { place: Place::Peer, object: self.object.digest },
            Err(error) => failed(WRITE)(error),
        }
    }
}
