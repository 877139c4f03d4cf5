//! Normalises layer archives into one plain tar stream.
//!
//! Each archive is read twice. The first pass indexes the entries and verifies the archive's
//! digest, and the second copies the contents of the files that remain. The output is
//! deterministic: directories come first, then whiteouts and entries without content, then regular
//! files in archive order.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use crate::digest::{Digest, Hashing};
use crate::error::ImageError;
use crate::limits;
use crate::tar::{Header, Reader, TarError, Type, Writer};

use super::compression::{self, LimitExceeded};
use super::listing::{Listing, Meta};
use super::tree::{Body, Outcome, Tree};

/// A layer's archive: its name in errors, the expected digest of its uncompressed bytes, and a
/// function that opens it for each pass.
pub(crate) struct Archive<'a> {
    pub(crate) name: String,
    pub(crate) diff_id: Option<Digest>,
    pub(crate) open: Box<dyn Fn() -> Result<Box<dyn Read + 'a>, ImageError> + 'a>,
}

/// Remaining allowance of the limits that all layers of an image share.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { bytes: limits::IMAGE_BYTES_MAX, entries: limits::ENTRIES_MAX }
    }
}

/// First pass: applies the archives, lowest first, on top of `lower`.
pub(crate) fn scan(
    archives: &[Archive<'_>],
    lower: &Listing,
    budget: &mut Budget,
) -> Result<Outcome, ImageError> {
    let mut tree = Tree::new(lower);
    for (number, archive) in archives.iter().enumerate() {
        scan_one(archive, number, &mut tree, budget)?;
    }
    Ok(tree.finish())
}

fn scan_one(
    archive: &Archive<'_>,
    number: usize,
    tree: &mut Tree<'_>,
    budget: &mut Budget,
) -> Result<(), ImageError> {
    let input = compression::unpack_layer((archive.open)()?, budget.bytes)
        .map_err(|error| archive.damaged(TarError::Input(error)))?;
    let mut reader = Reader::new(Hashing::new(input));

    let mut entries = 0u64;
    while let Some(header) = reader.next().map_err(|error| archive.damaged(error))? {
        let description = describe_entry(entries, &header.path);
        if entries >= budget.entries {
            return Err(ImageError::Limit {
                what: format!("entries in {}", archive.name),
                limit: limits::ENTRIES_MAX.to_string(),
            });
        }
        tree.apply(header, (number, entries)).map_err(|why| ImageError::BadEntry {
            archive: archive.name.clone(),
            entry: description,
            why,
        })?;
        entries += 1;
    }

    budget.entries -= entries;
    // The digest also covers any bytes after the end marker.
    archive.finish(reader.into_inner(), budget)
}

/// Second pass: writes the plain tar stream.
pub(crate) fn write<W: Write>(
    archives: &[Archive<'_>],
    outcome: &Outcome,
    out: W,
) -> Result<W, WriteError> {
    let mut out = Writer::new(out);

    for (path, meta) in &outcome.dirs {
        out.header(&header(Type::Directory, path, meta, 0))?;
    }
    // overlayfs represents a whiteout as a character device with the numbers 0:0.
    for path in &outcome.whiteouts {
        let meta = Meta { mode: 0, ..Meta::default() };
        out.header(&header(Type::Character, path, &meta, 0))?;
    }

    // Write the inodes that have no content. Regular files wait until their archive is read.
    let mut files = BTreeMap::new();
    for (inode, names) in &outcome.inodes {
        let meta = &inode.meta;
        let Some((first, others)) = names.split_first() else { continue };
        let plain = match &inode.body {
            Body::Regular { source, size } => {
                files.insert(*source, (*size, meta, first, others));
                continue;
            }
            Body::Symlink(target) => {
                let plain = header(Type::Symlink, first, meta, 0);
                Header { link: target.clone(), mode: 0o777, ..plain }
            }
            Body::Character(device) => {
                Header { device: *device, ..header(Type::Character, first, meta, 0) }
            }
            Body::Block(device) => {
                Header { device: *device, ..header(Type::Block, first, meta, 0) }
            }
            Body::Fifo => header(Type::Fifo, first, meta, 0),
        };
        out.header(&plain)?;
        write_links(&mut out, first, others, meta)?;
    }

    // Copy the content of each remaining file, and skip those that a later entry has replaced.
    for (number, archive) in archives.iter().enumerate() {
        let input = compression::unpack_layer((archive.open)()?, limits::IMAGE_BYTES_MAX)
            .map_err(|error| archive.damaged(TarError::Input(error)))?;
        let mut reader = Reader::new(input);
        let mut entry = 0u64;
        while let Some(archived) = reader.next().map_err(|error| archive.damaged(error))? {
            let wanted = files.remove(&(number, entry));
            entry += 1;
            let Some((size, meta, first, others)) = wanted else { continue };

            if archived.size != size {
                let why = "it changed while it was read";
                return Err(archive.damaged(TarError::Bad(why.into())).into());
            }
            out.header(&header(Type::Regular, first, meta, size))?;
            out.data(size, &mut reader)?;
            write_links(&mut out, first, others, meta)?;
        }
    }

    Ok(out.finish()?)
}

/// The second pass failed to read an archive or to write the stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Output(#[from] io::Error),
}

fn write_links<W: Write>(
    out: &mut Writer<W>,
    target: &[u8],
    names: &[Vec<u8>],
    meta: &Meta,
) -> io::Result<()> {
    for name in names {
        let plain = Meta { xattrs: Vec::new(), ..meta.clone() };
        out.header(&Header { link: target.to_vec(), ..header(Type::HardLink, name, &plain, 0) })?;
    }
    Ok(())
}

fn header(kind: Type, path: &[u8], meta: &Meta, size: u64) -> Header {
    Header {
        kind,
        path: path.to_vec(),
        link: Vec::new(),
        mode: meta.mode,
        uid: meta.uid,
        gid: meta.gid,
        // Clamp to the range that squashfs can store.
        mtime: meta.mtime.clamp(0, i64::from(u32::MAX)),
        size,
        device: (0, 0),
        xattrs: meta.xattrs.clone(),
    }
}

impl Archive<'_> {
    /// Checks the diff id without parsing the archive.
    pub(crate) fn verify(&self, budget: &mut Budget) -> Result<(), ImageError> {
        let input = compression::unpack_layer((self.open)()?, budget.bytes)
            .map_err(|error| self.damaged(TarError::Input(error)))?;
        self.finish(Hashing::new(input), budget)
    }

    /// Reads the unpacked stream to its end and checks the diff id.
    fn finish(&self, mut rest: Hashing<impl Read>, budget: &mut Budget) -> Result<(), ImageError> {
        io::copy(&mut rest, &mut io::sink()).map_err(|e| self.damaged(TarError::Input(e)))?;
        let (_, found, bytes) = rest.finish();
        budget.bytes = budget.bytes.saturating_sub(bytes);
        match self.diff_id {
            Some(expected) if expected != found => {
                Err(ImageError::WrongDigest { what: self.name.clone(), expected, found })
            }
            _ => Ok(()),
        }
    }

    fn damaged(&self, error: TarError) -> ImageError {
        if let TarError::Input(error) = &error
            && let Some(bound) = error.get_ref().and_then(|e| e.downcast_ref::<LimitExceeded>())
        {
            return ImageError::BadArchive { archive: self.name.clone(), why: bound.0.clone() };
        }
        ImageError::BadArchive { archive: self.name.clone(), why: error.to_string() }
    }
}

/// Describes an entry for error messages: its number and its truncated path.
pub(crate) fn describe_entry(number: u64, path: &[u8]) -> String {
    let text: String = String::from_utf8_lossy(path).chars().take(200).collect();
    format!("{number} `{}`", text.escape_debug())
}
