//! Empties the files in a build's earlier layers that a later step has removed or replaced.
//!
//! A build that caches its steps has a layer for each, and would otherwise ship every version of every
//! file. The entries stay, without their content, so that links and whiteouts mean what they did.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};

use super::SaveError;
use super::layer::{Layer, Writer};
use crate::error::ImageError;
use crate::layer::compression;
use crate::layer::listing::Listing;
use crate::layer::normalize::{self, Archive, Budget};
use crate::layer::tree::{Body, Source};
use crate::limits;
use crate::tar::{Header, Reader, Type};

/// Returns a new version of each of the `steps` that has such a file, with its position. `newest` is
/// the layer above them, and `create` starts the layer for a position.
pub(super) fn rewrite(
    mut steps: Vec<Archive<'static>>,
    newest: Option<&Layer>,
    create: impl Fn(usize) -> Result<Writer, SaveError>,
) -> Result<Vec<(usize, Layer)>, SaveError> {
    let count = steps.len();
    if count == 0 {
        return Ok(Vec::new());
    }
    steps.extend(newest.map(archive_of));

    let tree = normalize::scan(&steps, &Listing::default(), &mut Budget::default())?;
    let mut visible: BTreeSet<Source> = BTreeSet::new();
    for (inode, _) in &tree.inodes {
        if let Body::Regular { source, .. } = inode.body {
            visible.insert(source);
        }
    }

    let mut rewritten = Vec::new();
    for (position, archive) in steps.iter().enumerate().take(count) {
        let is_replaced = |entry: u64, header: &Header| {
            header.kind == Type::Regular && header.size > 0 && !visible.contains(&(position, entry))
        };
        if has_entry(archive, is_replaced)? {
            rewritten.push((position, copy(archive, create(position)?, is_replaced)?));
        }
    }
    Ok(rewritten)
}

fn archive_of(layer: &Layer) -> Archive<'static> {
    let path = layer.path.clone();
    let open = move || -> Result<Box<dyn Read>, ImageError> {
        Ok(Box::new(File::open(&path).map_err(|error| ImageError::io("read", &path, error))?))
    };
    Archive { name: "the new layer".to_owned(), diff_id: Some(layer.diff_id), open: Box::new(open) }
}

fn open(archive: &Archive<'static>) -> Result<Reader<impl Read>, ImageError> {
    let unpacked = compression::unpack_layer((archive.open)()?, limits::IMAGE_BYTES_MAX);
    Ok(Reader::new(unpacked.map_err(|error| damaged(archive, &error))?))
}

fn has_entry(
    archive: &Archive<'static>,
    is_wanted: impl Fn(u64, &Header) -> bool,
) -> Result<bool, ImageError> {
    let mut reader = open(archive)?;
    let mut entry = 0;
    while let Some(header) = reader.next().map_err(|error| damaged(archive, &error))? {
        if is_wanted(entry, &header) {
            return Ok(true);
        }
        entry += 1;
    }
    Ok(false)
}

fn copy(
    archive: &Archive<'static>,
    mut writer: Writer,
    is_replaced: impl Fn(u64, &Header) -> bool,
) -> Result<Layer, SaveError> {
    let mut reader = open(archive)?;
    let mut buffer = vec![0; 64 << 10];
    let mut entry = 0;
    while let Some(header) = reader.next().map_err(|error| damaged(archive, &error))? {
        if is_replaced(entry, &header) {
            writer.header(&Header { size: 0, xattrs: Vec::new(), ..header })?;
        } else {
            writer.header(&header)?;
            while let length @ 1.. =
                reader.read(&mut buffer).map_err(|error: io::Error| damaged(archive, &error))?
            {
                writer.data(&header.path, &buffer[..length])?;
            }
        }
        entry += 1;
    }
    writer.finish()
}

fn damaged(archive: &Archive<'_>, error: &dyn std::error::Error) -> ImageError {
    ImageError::BadArchive { archive: archive.name.clone(), why: error.to_string() }
}
