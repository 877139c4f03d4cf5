//! Keeps Python's bytecode as valid or as stale as it was, although a save clamps file times.
//!
//! Timestamp-based bytecode records the time of its source. Valid bytecode gets the clamped time.
//! Stale bytecode gets a constant if its time would match, or depends on when the sandbox ran.
//! `__pycache__` sorts before most sources, so bytecode waits in a scratch archive and ends the
//! layer.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::SaveError;
use super::files::{Changed, Files, Key, Location, key};
use super::layer::Writer;
use super::pyc::{self, Stamp};
use crate::error::ImageError;
use crate::layer::compression;
use crate::layer::listing::Listing;
use crate::layer::normalize::{self, Archive, Budget, WriteError};
use crate::layer::tree::Outcome;
use crate::limits;
use crate::tar::{Header, Reader, Type};

/// The recorded time of stale bytecode. It is in the year 2106.
const NEVER: u32 = u32::MAX;

/// Returns whether an entry is bytecode, or another name of it.
pub(super) fn is_deferred(header: &Header) -> bool {
    match header.kind {
        Type::Regular => pyc::is_bytecode(&header.path),
        Type::HardLink => pyc::is_bytecode(&header.link),
        _ => false,
    }
}

/// The last step of a layer.
pub(super) struct Bytecode<'a> {
    files: &'a Files,
    /// The time to which files are clamped.
    latest: i64,
    /// The base image's layers. They are read only if its listing is not enough.
    base: &'a [Archive<'static>],
    /// The times of the base image's files, which are known once it has been read.
    base_times: HashMap<Key, i64>,
}

impl<'a> Bytecode<'a> {
    pub(super) fn new(files: &'a Files, latest: i64, base: &'a [Archive<'static>]) -> Self {
        Self { files, latest, base, base_times: HashMap::new() }
    }

    /// Appends an archive's entries to the layer, with corrected times. Returns their number.
    pub(super) fn append(&mut self, archive: &Path, layer: &mut Writer) -> Result<u64, SaveError> {
        let ambiguous = self.ambiguous(archive).map_err(|e| read_failed(archive, e))?;
        let mut reader = open(archive).map_err(|e| read_failed(archive, e))?;
        let mut buffer = vec![0; 64 << 10];
        let mut entries = 0;
        while let Some(header) =
            reader.next().map_err(|e| read_failed(archive, io::Error::other(e)))?
        {
            entries += 1;
            layer.header(&Header { mtime: header.mtime.min(self.latest), ..header.clone() })?;

            // Correct the source's time in the file's first bytes. The names of a hard-linked file share
            // one content, so it is marked as stale if their sources differ.
            let mut head = Vec::new();
            reader
                .by_ref()
                .take(pyc::HEADER_MAX as u64)
                .read_to_end(&mut head)
                .map_err(|e| read_failed(archive, e))?;
            if let Some(stamp) = Stamp::parse(&head) {
                let is_ambiguous = ambiguous.contains(&key(&header.path));
                let time = if is_ambiguous { NEVER } else { self.time(&header.path, stamp)? };
                head[stamp.offset..][..4].copy_from_slice(&time.to_le_bytes());
            }

            let mut content = head.chain(&mut reader);
            while let len @ 1.. = content.read(&mut buffer).map_err(|e| read_failed(archive, e))? {
                layer.data(&header.path, &buffer[..len])?;
            }
        }

        Ok(entries)
    }

    /// Returns the time that a bytecode file records in the image.
    fn time(&mut self, path: &[u8], stamp: Stamp) -> Result<u32, SaveError> {
        // A recorded time after the clamp usually tells when the sandbox ran, and would make the image
        // irreproducible.
        let is_early = i64::from(stamp.mtime) <= self.latest;
        let keeps_time = match self.files.source_of(path) {
            Some(Location::Changed(Changed { mtime, size, .. })) => {
                let clamped = pyc::recorded_time(mtime.min(self.latest));
                if stamp.mtime == pyc::recorded_time(mtime) && stamp.has_size(size) {
                    return Ok(clamped);
                }
                // The bytecode is stale, and must not become valid because its source is clamped.
                is_early && stamp.mtime != clamped
            }
            // A source in the base image keeps its time, so valid bytecode must keep it too.
            Some(Location::Base(source)) if !is_early => {
                if self.base_times.is_empty() {
                    self.read_base()?;
                }
                self.base_times.get(&key(&source)) == Some(&i64::from(stamp.mtime))
            }
            Some(Location::Base(_)) | None => is_early,
        };
        Ok(if keeps_time { stamp.mtime } else { NEVER })
    }

    /// Returns the hard-linked files whose names belong to sources with different times or sizes.
    fn ambiguous(&self, archive: &Path) -> io::Result<HashSet<Key>> {
        let mut reader = open(archive)?;
        let mut ambiguous = HashSet::new();
        while let Some(header) = reader.next().map_err(io::Error::other)? {
            if header.kind == Type::HardLink
                && let Some(source) = self.files.source_of(&header.path)
                && self.files.source_of(&header.link).and_then(time_and_size)
                    != time_and_size(source)
            {
                ambiguous.insert(key(&header.link));
            }
        }
        Ok(ambiguous)
    }

    /// Writes an archive of the base image's bytecode whose source gets another time, and which
    /// therefore needs correction too. Returns whether there is any.
    pub(super) fn extract_affected(&mut self, archive: &Path) -> Result<bool, SaveError> {
        let files = self.files;
        let paths = files.base.paths().filter(|path| self.is_affected(path));
        let affected: BTreeSet<Vec<u8>> = paths.cloned().collect();
        if affected.is_empty() {
            return Ok(false);
        }

        // Reduce the base image's tree to those files, and to their directories unless the layer
        // already has them.
        let mut tree = self.read_base()?;
        tree.dirs.retain(|(path, _)| has_path_below(&affected, path) && !files.is_changed(path));
        tree.inodes.retain_mut(|(_, names)| {
            names.retain(|name| affected.contains(name));
            !names.is_empty()
        });

        let output = File::create_new(archive).map_err(|e| ImageError::io("write", archive, e))?;
        match normalize::write(self.base, &tree, output) {
            Ok(_) => Ok(true),
            Err(WriteError::Image(error)) => Err(error.into()),
            Err(WriteError::Output(error)) => Err(ImageError::io("write", archive, error).into()),
        }
    }

    /// Returns whether a path is unchanged bytecode of the base image whose source will be clamped.
    fn is_affected(&self, path: &[u8]) -> bool {
        pyc::is_bytecode(path)
            && matches!(self.files.source_of(path), Some(Location::Changed(source)) if source.mtime > self.latest)
            && self.files.find(path) == Some(Location::Base(path.to_vec()))
    }

    /// Reads the base image's tree, and keeps the times of its files.
    fn read_base(&mut self) -> Result<Outcome, ImageError> {
        let tree = normalize::scan(self.base, &Listing::default(), &mut Budget::default())?;
        let times = tree
            .inodes
            .iter()
            .flat_map(|(inode, names)| names.iter().map(|name| (key(name), inode.meta.mtime)));
        self.base_times = times.collect();
        Ok(tree)
    }
}

/// Returns the time and size of a source, which are known only if it has changed.
fn time_and_size(source: Location) -> Option<(i64, u64)> {
    match source {
        Location::Changed(file) => Some((file.mtime, file.size)),
        Location::Base(_) => None,
    }
}

fn has_path_below(paths: &BTreeSet<Vec<u8>>, folder: &[u8]) -> bool {
    let prefix = [folder, b"/"].concat();
    paths.range(prefix.clone()..).next().is_some_and(|path| path.starts_with(&prefix))
}

fn read_failed(archive: &Path, error: io::Error) -> ImageError {
    ImageError::io("read", archive, error)
}

fn open(archive: &Path) -> io::Result<Reader<Box<dyn Read>>> {
    compression::unpack_layer(File::open(archive)?, limits::IMAGE_BYTES_MAX).map(Reader::new)
}
