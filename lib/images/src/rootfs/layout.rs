//! Reads images from an OCI image layout, and adds layers and images to it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};

use super::{Content, Entry, Files, Kind, absolute};
use crate::digest::Hashing;
use crate::error::ImageError;
use crate::layer::compression::unpack_layer;
use crate::layer::normalize::Budget;
use crate::store::read_document;
use crate::tar::{Header, Reader, Type, Writer};
use crate::{Digest, ImageConfig, document, limits};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// The level is fixed, because another level would give another digest.
const ZSTD_LEVEL: i32 = 3;
/// Maximum total size of an image's paths and extended attributes, which stay in memory.
const HEADER_BYTES_MAX: usize = 256 << 20;
/// A run of zeros that a temporary file stores as a hole.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The directory of an OCI image layout whose blobs have been verified.
#[derive(Debug, Clone)]
pub struct Layout {
    dir: PathBuf,
}

/// The validated documents of an image.
#[derive(Debug, Clone)]
pub struct Image {
    /// The digest of the manifest.
    pub digest: Digest,
    /// The manifest, a JSON object.
    pub manifest: Value,
    /// The config, a JSON object.
    pub config: Value,
    /// The config's settings for processes.
    pub settings: ImageConfig,
    /// The digests of the layers' blobs, lowest first.
    pub layers: Vec<Digest>,
    /// The digests of the uncompressed layers.
    pub diff_ids: Vec<Digest>,
}

/// The entries of one layer, in the archive's order.
#[derive(Debug)]
pub struct Layer {
    pub(super) entries: Vec<(Header, Content)>,
}

/// A layer in a layout, compressed with zstd.
#[derive(Debug, Clone, Copy)]
pub struct WrittenLayer {
    /// The digest of the blob.
    pub digest: Digest,
    /// The size of the blob.
    pub bytes: u64,
    /// The digest of the uncompressed layer.
    pub diff_id: Digest,
}

impl Layer {
    /// Iterates over the regular files, including those that higher layers hide.
    pub fn files(&self) -> impl Iterator<Item = (PathBuf, &Content)> {
        let regular = self.entries.iter().filter(|(header, _)| header.kind == Type::Regular);
        regular.map(|(header, content)| (absolute(&header.path).components().collect(), content))
    }
}

impl Layout {
    /// Opens a directory that has `blobs/sha256`. Temporary files are created in it.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    fn blob(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.hex())
    }

    fn write_error(&self, error: io::Error) -> ImageError {
        ImageError::io("write to", &self.dir, error)
    }

    /// Reads the documents of the image with this manifest.
    pub fn image(&self, digest: &Digest) -> Result<Image, ImageError> {
        let manifest = read_document(&self.blob(digest), digest, "manifest")?;
        let parts = document::manifest(&manifest)?;
        let config_digest = parts.config.digest;
        let config = read_document(&self.blob(&config_digest), &config_digest, "config")?;
        let checked = document::config(&config)?;

        Ok(Image {
            digest: *digest,
            manifest: json_object(&manifest, "manifest")?,
            config: json_object(&config, "config")?,
            settings: checked.config,
            layers: parts.layers.iter().map(|layer| layer.digest).collect(),
            diff_ids: checked.diff_ids,
        })
    }

    /// Decompresses layers into one temporary file, within the limits of an image.
    pub fn unpack(&self, layers: &[Digest]) -> Result<Vec<Layer>, ImageError> {
        let spool = Arc::new(tempfile::tempfile_in(&self.dir).map_err(|e| self.write_error(e))?);
        let mut budget = Budget::default();
        let mut offset = 0;
        let mut header_bytes = 0;
        let mut unpacked = Vec::new();
        let mut buffer = vec![0; ZEROS.len()];

        for (index, digest) in layers.iter().enumerate() {
            let path = self.blob(digest);
            let file = File::open(&path).map_err(|e| ImageError::io("open", &path, e))?;
            let input = unpack_layer(file, budget.bytes).map_err(|e| bad_layer(index, &e))?;
            let mut tar = Reader::new(input);

            let mut entries = Vec::new();
            while let Some(header) = tar.next().map_err(|e| bad_layer(index, &e))? {
                let xattrs = header.xattrs.iter().map(|(name, value)| name.len() + value.len());
                header_bytes += header.path.len() + header.link.len() + xattrs.sum::<usize>();
                if budget.entries == 0 || header_bytes > HEADER_BYTES_MAX {
                    let entries = limits::ENTRIES_MAX;
                    let mib = HEADER_BYTES_MAX >> 20;
                    let limit = format!("{entries} entries and {mib} MiB of names");
                    return Err(ImageError::Limit { what: "the image's layers".into(), limit });
                }

                // Append the content to the spool. Zeros are skipped, which leaves holes in it.
                let content = Content::spooled(Arc::clone(&spool), offset, header.size);
                loop {
                    let len = tar.read(&mut buffer).map_err(|e| bad_layer(index, &e))?;
                    if len == 0 {
                        break;
                    }
                    if !ZEROS.starts_with(&buffer[..len]) {
                        let result = spool.write_all_at(&buffer[..len], offset);
                        result.map_err(|e| self.write_error(e))?;
                    }
                    offset += len as u64;
                }

                // The gap gives empty files distinct offsets, so that they are not hard links.
                offset += 1;
                budget.entries -= 1;
                budget.bytes = budget.bytes.saturating_sub(header.size);
                entries.push((header, content));
            }
            unpacked.push(Layer { entries });
        }

        // The spool may end in a hole, which no write has covered.
        spool.set_len(offset).map_err(|e| self.write_error(e))?;
        Ok(unpacked)
    }

    /// Writes the layer that turns `lower` into `upper`. The output depends only on the two trees.
    pub fn write_layer(&self, lower: &Files, upper: &Files) -> Result<WrittenLayer, ImageError> {
        self.write_layer_blob(lower, upper).map_err(|error| self.write_error(error))
    }

    fn write_layer_blob(&self, lower: &Files, upper: &Files) -> io::Result<WrittenLayer> {
        // The stream is hashed twice: before compression for the diff id, and after it for the digest.
        let file = tempfile::NamedTempFile::new_in(&self.dir)?;
        let packed = Hashing::new(BufWriter::new(file.as_file()));
        let mut tar = Writer::new(Hashing::new(zstd::Encoder::new(packed, ZSTD_LEVEL)?));
        write_changes(&mut tar, lower, upper)?;

        let (encoder, diff_id, _) = tar.finish()?.finish();
        let (mut buffered, digest, bytes) = encoder.finish()?.finish();
        buffered.flush()?;
        drop(buffered);

        file.persist(self.blob(&digest))?;
        Ok(WrittenLayer { digest, bytes, diff_id })
    }

    /// Makes this image the only one in the layout, and deletes all other blobs. `layers` are the
    /// manifest's descriptors.
    pub fn replace_image(
        &self,
        config: &Value,
        layers: &[Value],
        annotations: &Value,
    ) -> Result<Image, ImageError> {
        let (config_digest, config) = self.add_document(CONFIG, config)?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": config,
            "layers": layers,
            "annotations": annotations,
        });
        let (digest, manifest) = self.add_document(MANIFEST, &manifest)?;

        let image = self.image(&digest)?;
        let used = image.layers.iter().chain([&digest, &config_digest]);
        let used: Vec<PathBuf> = used.map(|digest| self.blob(digest)).collect();
        self.remove_blobs_except(&used).map_err(|error| self.write_error(error))?;

        let index = json!({"schemaVersion": 2, "manifests": [manifest]});
        fs::write(self.dir.join("index.json"), index.to_string())
            .map_err(|error| self.write_error(error))?;
        Ok(image)
    }

    /// Stores a JSON document as a blob, and returns its digest and its descriptor.
    fn add_document(&self, kind: &str, document: &Value) -> Result<(Digest, Value), ImageError> {
        let text = document.to_string();
        let digest = Digest::of(text.as_bytes());
        fs::write(self.blob(&digest), &text).map_err(|e| self.write_error(e))?;

        let descriptor =
            json!({"mediaType": kind, "digest": digest.to_string(), "size": text.len()});
        Ok((digest, descriptor))
    }

    fn remove_blobs_except(&self, used: &[PathBuf]) -> io::Result<()> {
        for blob in fs::read_dir(self.dir.join("blobs/sha256"))? {
            let path = blob?.path();
            if !used.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn json_object(bytes: &[u8], what: &str) -> Result<Value, ImageError> {
    let parsed = serde_json::from_slice(bytes).map(Value::Object);
    parsed.map_err(|error| ImageError::document(what, error))
}

/// Returns the error for the damaged layer at `index`.
fn bad_layer(index: usize, error: &dyn std::error::Error) -> ImageError {
    ImageError::BadArchive { archive: format!("layer {}", index + 1), why: error.to_string() }
}

/// Returns whether a path is the root or a directory of the tree.
fn is_directory(files: &Files, path: &Path) -> bool {
    path.parent().is_none() || files.get(path).is_some_and(Entry::is_directory)
}

fn write_changes<W: Write>(tar: &mut Writer<W>, lower: &Files, upper: &Files) -> io::Result<()> {
    // A removed path needs a whiteout, unless its directory has been removed or replaced too.
    let whiteout = Entry::new(Kind::File(Content::from("")), 0);
    let mut changes: BTreeMap<PathBuf, &Entry> = BTreeMap::new();
    for (path, _) in lower.iter().filter(|(path, _)| upper.get(path).is_none()) {
        if let (Some(parent), Some(name)) = (path.parent(), path.file_name())
            && is_directory(upper, parent)
        {
            let name = [b".wh.", name.as_bytes()].concat();
            changes.insert(path.with_file_name(std::ffi::OsStr::from_bytes(&name)), &whiteout);
        }
    }

    let changed = upper.iter().filter(|(path, entry)| lower.get(path) != Some(*entry));
    changes.extend(changed.map(|(path, entry)| (path.clone(), entry)));

    // Some runtimes reset the owner and mode of a parent that has no entry.
    for path in changes.keys().cloned().collect::<Vec<_>>() {
        let parents = path.ancestors().skip(1);
        changes.extend(parents.filter_map(|above| Some((above.to_owned(), upper.get(above)?))));
    }

    // The first name of each content gets the bytes. Later ones become hard links to it, provided
    // that they have the same metadata.
    let mut first_names: BTreeMap<(usize, u64), (&Path, &Entry)> = BTreeMap::new();
    for (path, entry) in &changes {
        let mut header = header(path, entry);
        let Some(content) = entry.content().filter(|content| content.size() > 0) else {
            tar.header(&header)?;
            continue;
        };

        let (first, first_entry) =
            *first_names.entry(content.origin()).or_insert((path.as_path(), *entry));
        if first != path && first_entry == *entry {
            header.kind = Type::HardLink;
            header.link = relative(first);
            header.size = 0;
        }
        tar.header(&header)?;
        tar.data(header.size, &mut content.reader())?;
    }
    Ok(())
}

fn relative(path: &Path) -> Vec<u8> {
    path.strip_prefix("/").unwrap_or(path).as_os_str().as_bytes().to_vec()
}

fn header(path: &Path, entry: &Entry) -> Header {
    let mut link = Vec::new();
    let mut device = (0, 0);
    let kind = match &entry.kind {
        Kind::Directory => Type::Directory,
        Kind::File(_) => Type::Regular,
        Kind::Fifo => Type::Fifo,
        Kind::Symlink(target) => {
            link = target.as_os_str().as_bytes().to_vec();
            Type::Symlink
        }
        Kind::Character(numbers) => {
            device = *numbers;
            Type::Character
        }
        Kind::Block(numbers) => {
            device = *numbers;
            Type::Block
        }
    };

    let Entry { mode, uid, gid, mtime, .. } = *entry;
    let size = entry.content().map_or(0, Content::size);
    let xattrs = entry.xattrs.clone();
    Header { kind, path: relative(path), link, mode, uid, gid, mtime, size, device, xattrs }
}
