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
        let step = Step { position, visible: &visible };
        if has_replaced_file(archive, &step)? {
            rewritten.push((position, copy(archive, create(position)?, &step)?));
        }
    }
    Ok(rewritten)
}

/// One layer of the build, with the files of all layers that the final image shows.
struct Step<'a> {
    position: usize,
    visible: &'a BTreeSet<Source>,
}

impl Step<'_> {
    /// Returns whether the entry with this number has content that the final image does not show.
    fn is_replaced(&self, entry: u64, header: &Header) -> bool {
        header.kind == Type::Regular
            && header.size > 0
            && !self.visible.contains(&(self.position, entry))
    }
}

fn archive_of(layer: &Layer) -> Archive<'static> {
    let path = layer.path.clone();
    Archive {
        name: "the new layer".to_owned(),
        diff_id: Some(layer.diff_id),
        open: Box::new(move || {
            let file = File::open(&path).map_err(|error| ImageError::io("read", &path, error))?;
            Ok(Box::new(file))
        }),
    }
}

fn open(archive: &Archive<'static>) -> Result<Reader<impl Read>, ImageError> {
    let unpacked = compression::unpack_layer((archive.open)()?, limits::IMAGE_BYTES_MAX);
    Ok(Reader::new(unpacked.map_err(|error| damaged(archive, &error))?))
}

fn has_replaced_file(archive: &Archive<'static>, step: &Step<'_>) -> Result<bool, ImageError> {
    let mut reader = open(archive)?;
    let mut entry = 0;
    while let Some(header) = reader.next().map_err(|error| damaged(archive, &error))? {
        if step.is_replaced(entry, &header) {
            return Ok(true);
        }
        entry += 1;
    }
    Ok(false)
}

fn copy(
    archive: &Archive<'static>,
    mut writer: Writer,
    step: &Step<'_>,
) -> Result<Layer, SaveError> {
    let mut reader = open(archive)?;
    let mut buffer = vec![0; 64 << 10];
    let mut entry = 0;
    while let Some(header) = reader.next().map_err(|error| damaged(archive, &error))? {
        if step.is_replaced(entry, &header) {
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
