//! Writes a layer's archive: compresses it, hashes it before and after compression, and enforces
//! size limits.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use towline_system::space::Reservation;

use super::encoder::Encoder;
use super::{Compression, SaveError};
use crate::Digest;
use crate::digest::Hashing;
use crate::error::ImageError;
use crate::limits;
use crate::store::Store;
use crate::tar::{self, Header};

/// Number of bytes between checks of free disk space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// A layer that is being written.
pub(super) struct Writer {
    tar: tar::Writer<Hashing<Encoder>>,
    path: PathBuf,
    store: Store,
    /// Declared size of the current file, and the bytes still expected.
    size: u64,
    rest: u64,
    space_checked_at: u64,
    /// Space for the bytes up to the next check.
    _space: Reservation,
}

/// A finished layer.
#[derive(Debug)]
pub(super) struct Layer {
    pub(super) path: PathBuf,
    pub(super) digest: Digest,
    pub(super) bytes: u64,
    pub(super) diff_id: Digest,
    pub(super) unpacked: u64,
}

impl Writer {
    pub(super) fn new(
        store: &Store,
        path: PathBuf,
        compression: Compression,
    ) -> Result<Self, SaveError> {
        let _space = store.reserve(SPACE_CHECK_BYTES)?;
        let encoder = File::create_new(&path).and_then(|file| Encoder::new(file, compression));
        let encoder = encoder.map_err(|e| ImageError::io("create", &path, e))?;
        let tar = tar::Writer::new(Hashing::new(encoder));
        Ok(Self { tar, path, store: store.clone(), size: 0, rest: 0, space_checked_at: 0, _space })
    }

    /// Starts an entry. The previous entry's content must be complete.
    pub(super) fn header(&mut self, header: &Header) -> Result<(), SaveError> {
        self.check_complete(&header.path)?;
        self.check_limits(&header.path)?;
        self.size = header.size;
        self.rest = header.size;
        self.tar.header(header).map_err(|e| failed(&self.path, e))
    }

    /// Fails if the current file is incomplete when the entry at `next` starts.
    pub(super) fn check_complete(&self, next: &[u8]) -> Result<(), SaveError> {
        match self.rest {
            0 => Ok(()),
            _ => Err(SaveError::entry(next, "the previous file is incomplete")),
        }
    }

    /// Appends content to the current file.
    pub(super) fn data(&mut self, path: &[u8], bytes: &[u8]) -> Result<(), SaveError> {
        self.take(path, bytes.len() as u64)?;
        self.tar.piece(bytes).map_err(|e| failed(&self.path, e))?;
        self.end_of_file()
    }

    /// Appends `zeros` zero bytes to the current file.
    pub(super) fn hole(&mut self, path: &[u8], mut zeros: u64) -> Result<(), SaveError> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        self.take(path, zeros)?;
        while zeros > 0 {
            let len = zeros.min(ZEROS.len() as u64);
            let piece = &ZEROS[..usize::try_from(len).unwrap_or(ZEROS.len())];
            self.tar.piece(piece).map_err(|e| failed(&self.path, e))?;
            zeros -= len;
            self.check_limits(path)?;
        }
        self.end_of_file()
    }

    /// Accounts for `len` more bytes of the current file.
    fn take(&mut self, path: &[u8], len: u64) -> Result<(), SaveError> {
        self.check_limits(path)?;
        if len == 0 || len > self.rest {
            return Err(SaveError::entry(path, "content exceeds the declared size"));
        }
        self.rest -= len;
        Ok(())
    }

    fn end_of_file(&mut self) -> Result<(), SaveError> {
        match self.rest {
            0 => self.tar.pad(self.size).map_err(|e| failed(&self.path, e)),
            _ => Ok(()),
        }
    }

    /// Checks the layer against the import limits and the free disk space.
    fn check_limits(&mut self, path: &[u8]) -> Result<(), SaveError> {
        let unpacked = self.tar.output().bytes();
        let consumed = self.tar.output().inner().consumed();
        let packed = self.tar.output().inner().written();

        if unpacked > limits::IMAGE_BYTES_MAX {
            let gib = limits::IMAGE_BYTES_MAX >> 30;
            return Err(SaveError::Limit(format!("more than {gib} GiB of changed files")));
        }
        // The compression lags behind, so compare its output with the input that it has consumed.
        if is_bomb(consumed, packed) {
            return Err(SaveError::entry(
                path,
                "the layer up to this file is almost all zeros, and would be rejected as a \
                 decompression bomb",
            ));
        }

        if packed - self.space_checked_at >= SPACE_CHECK_BYTES {
            self.space_checked_at = packed;
            self._space = self.store.reserve(SPACE_CHECK_BYTES)?;
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Layer, SaveError> {
        if self.rest > 0 {
            return Err(SaveError::Guest("the last file is incomplete".into()));
        }

        let path = self.path;
        let (encoder, diff_id, unpacked) =
            self.tar.finish().map_err(|e| failed(&path, e))?.finish();
        let (digest, bytes) = encoder.finish().map_err(|e| failed(&path, e))?;

        if is_bomb(unpacked, bytes) {
            let text = "the changed files are almost all zeros, and would be rejected as a \
                        decompression bomb";
            return Err(SaveError::Limit(text.into()));
        }
        Ok(Layer { path, digest, bytes, diff_id, unpacked })
    }
}

/// Returns whether an import would refuse a layer for its compression ratio.
fn is_bomb(unpacked: u64, packed: u64) -> bool {
    unpacked > packed.saturating_mul(limits::RATIO_MAX).max(limits::RATIO_FLOOR)
}

fn failed(path: &Path, error: io::Error) -> SaveError {
    ImageError::io("write", path, error).into()
}
