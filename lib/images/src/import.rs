//! Imports an OCI image layout (a tar stream or a directory) or a `docker save` archive. Blobs are
//! verified as they are copied, and the image is recorded only after its layer disks are built.

mod choice;
pub(crate) mod docker;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use self::docker::Docker;
use crate::Digest;
use crate::artifact::Descriptor;
use crate::document::{self, Blob};
use crate::error::ImageError;
use crate::layer::compression::{self, LimitExceeded};
use crate::layer::normalize::describe_entry;
use crate::limits;
use crate::prepare::build_disks;
use crate::referrers;
use crate::store::{OnProgress, Progress, Scratch, Store, StoredImage, copy_blob, read_document};
use crate::tar::{Reader, TarError, Type};

pub use choice::check_platform;

/// An image that has been added to the store, with its layer disks built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// Digest of the manifest, which identifies the image in [`crate::prepare()`].
    pub digest: Digest,
    /// Compressed size of the layers.
    pub bytes: u64,
    /// Number of layers.
    pub layers: u32,
}

/// Imports an OCI image layout or a `docker save` archive from a tar stream (plain, gzip or zstd).
/// An archive in both formats is read as an OCI layout.
pub fn import(
    store: &Store,
    archive: impl Read,
    progress: OnProgress<'_>,
) -> Result<Imported, ImageError> {
    import_with_referrers(store, archive, progress).map(|(imported, _)| imported)
}

/// Like [`import()`], but also returns the attestations that the archive has for the image. Their
/// blobs are in the store.
pub fn import_with_referrers(
    store: &Store,
    archive: impl Read,
    progress: OnProgress<'_>,
) -> Result<(Imported, Vec<Descriptor>), ImageError> {
    let mut staged = Staged::new(store)?;
    let input = compression::unpack(archive, limits::IMAGE_BYTES_MAX).map_err(ImageError::Input)?;
    staged.read_archive(input, progress)?;
    staged.finish(progress)
}

/// Imports an OCI image layout from a directory.
pub fn import_layout(
    store: &Store,
    dir: &Path,
    progress: OnProgress<'_>,
) -> Result<Imported, ImageError> {
    let mut staged = Staged::new(store)?;
    for name in ["oci-layout", "index.json"] {
        let path = dir.join(name);
        match File::open(&path) {
            Ok(file) => staged.document(name, file)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(ImageError::io("open", path, error)),
        }
    }

    staged.dir = Some(dir.join("blobs/sha256"));
    staged.finish(progress).map(|(imported, _)| imported)
}

/// Blobs staged in a scratch directory until the image is complete.
struct Staged<'s> {
    store: &'s Store,
    scratch: Scratch,
    blobs: BTreeMap<Digest, u64>,
    index: Option<Vec<u8>>,
    layout: Option<Vec<u8>>,
    docker: Docker,
    /// The index's manifests that are not images, with their artifact types.
    artifacts: Vec<(Digest, String)>,
    /// Directory from which blobs are copied on demand.
    dir: Option<PathBuf>,
}

impl<'s> Staged<'s> {
    fn new(store: &'s Store) -> Result<Staged<'s>, ImageError> {
        Ok(Staged {
            store,
            scratch: store.scratch()?,
            blobs: BTreeMap::new(),
            index: None,
            layout: None,
            docker: Docker::default(),
            artifacts: Vec::new(),
            dir: None,
        })
    }

    fn read_archive(
        &mut self,
        input: impl Read,
        progress: OnProgress<'_>,
    ) -> Result<(), ImageError> {
        let mut reader = Reader::new(input);
        let mut bytes_read = 0u64;
        let mut entries = 0u64;
        while let Some(header) = reader.next().map_err(damaged)? {
            let entry = describe_entry(entries, &header.path);
            entries += 1;
            if entries > limits::BLOBS_MAX as u64 {
                return Err(ImageError::Limit {
                    what: "entries in the archive".into(),
                    limit: limits::BLOBS_MAX.to_string(),
                });
            }

            let path = header.path.strip_prefix(b"./").unwrap_or(&header.path);
            match (header.kind, path) {
                (Type::Regular, b"oci-layout") => self.document("oci-layout", &mut reader)?,
                (Type::Regular, b"index.json") => self.document("index.json", &mut reader)?,
                (Type::Regular, b"manifest.json") => self.document("manifest.json", &mut reader)?,
                (Type::Regular, path) => {
                    let mut on_copied = |n| {
                        let before = bytes_read;
                        bytes_read += n;
                        // Report once for every 4 MiB.
                        if before >> 22 != bytes_read >> 22 {
                            progress(Progress {
                                stage: "reading".into(),
                                done: bytes_read,
                                total: 0,
                            });
                        }
                    };

                    let name = path.strip_prefix(b"blobs/sha256/");
                    match name.and_then(|name| std::str::from_utf8(name).ok()) {
                        Some(name) => {
                            let Ok(digest) = Digest::from_hex(name) else {
                                let why = "blob's file name is not a SHA-256 digest".into();
                                let archive = ARCHIVE.into();
                                return Err(ImageError::BadEntry { archive, entry, why });
                            };
                            self.blob(digest, header.size, &mut reader, &mut on_copied)?;
                        }
                        None if docker::is_part(path) => {
                            let number = entries;
                            let size = header.size;
                            self.part(path, (number, size), &mut reader, &mut on_copied)?;
                        }
                        // Ignore other files: Docker adds some of its own.
                        None => {}
                    }
                }
                (Type::Symlink | Type::HardLink, path) if docker::is_part(path) => {
                    self.docker.add_link(path, &header.link, header.kind == Type::HardLink);
                }
                (Type::Directory, _) => {}
                _ => {
                    let why = "an image layout may contain only files and directories".into();
                    return Err(ImageError::BadEntry { archive: ARCHIVE.into(), entry, why });
                }
            }
        }
        Ok(())
    }

    fn document(&mut self, name: &str, input: impl Read) -> Result<(), ImageError> {
        let mut bytes = Vec::new();
        input.take(limits::DOCUMENT_MAX + 1).read_to_end(&mut bytes).map_err(input_error)?;
        if bytes.len() as u64 > limits::DOCUMENT_MAX {
            let limit = format!("{} MiB", limits::DOCUMENT_MAX >> 20);
            return Err(ImageError::Limit { what: format!("size of {name}"), limit });
        }

        match name {
            "oci-layout" => self.layout = Some(bytes),
            "manifest.json" => self.docker.set_manifest(bytes),
            _ => self.index = Some(bytes),
        }
        Ok(())
    }

    /// Copies a blob to the scratch directory and verifies its digest, unless the store has it.
    fn blob(
        &mut self,
        digest: Digest,
        size: u64,
        input: &mut dyn Read,
        on_copied: &mut dyn FnMut(u64),
    ) -> Result<(), ImageError> {
        if self.blobs.contains_key(&digest) || self.store.has_blob(&digest) {
            return Ok(());
        }

        let space = self.store.reserve(size)?;
        let path = self.scratch.path(&digest.hex());
        let (found, bytes) =
            copy_blob(input, &path, space, on_copied).map_err(|error| match error {
                ImageError::Input(error) => input_error(error),
                other => other,
            })?;

        if found != digest {
            let what = format!("blob {}", digest.hex());
            return Err(ImageError::WrongDigest { what, expected: digest, found });
        }
        self.blobs.insert(digest, bytes);
        Ok(())
    }

    /// Copies a file that may be a config or layer of a Docker archive. Its digest is not known in
    /// advance.
    fn part(
        &mut self,
        path: &[u8],
        (number, size): (u64, u64),
        input: &mut dyn Read,
        on_copied: &mut dyn FnMut(u64),
    ) -> Result<(), ImageError> {
        let space = self.store.reserve(size)?;
        let scratch = self.scratch.path(&format!("part-{number}"));
        let (digest, size) =
            copy_blob(input, &scratch, space, on_copied).map_err(|error| match error {
                ImageError::Input(error) => input_error(error),
                other => other,
            })?;
        self.docker.add_part(path, Blob { digest, size });

        if self.blobs.contains_key(&digest) || self.store.has_blob(&digest) {
            return fs::remove_file(&scratch).map_err(|e| ImageError::io("remove", scratch, e));
        }
        let to = self.scratch.path(&digest.hex());
        fs::rename(&scratch, &to).map_err(|e| ImageError::io("rename to", to, e))?;
        self.blobs.insert(digest, size);
        Ok(())
    }

    /// Stages the OCI manifest that is equivalent to the Docker archive's.
    fn docker_manifest(&mut self) -> Result<Digest, ImageError> {
        let manifest = self.docker.to_manifest(&|digest| {
            let size = fs::metadata(self.path_of(digest)).ok()?.len();
            Some(Blob { digest: *digest, size })
        })?;
        let bytes = manifest.into_bytes();
        let digest = Digest::of(&bytes);
        self.blob(digest, bytes.len() as u64, &mut &bytes[..], &mut |_| {})?;
        Ok(digest)
    }

    /// Returns a blob's path in the store or in the scratch directory. A blob that only another
    /// tenant has counts as missing, so it gets a path in the scratch directory that does not exist.
    fn path_of(&self, digest: &Digest) -> PathBuf {
        if self.blobs.contains_key(digest) || !self.store.has_blob(digest) {
            return self.scratch.path(&digest.hex());
        }
        self.store.blob(digest)
    }

    fn read(&self, digest: &Digest, what: &'static str) -> Result<Vec<u8>, ImageError> {
        read_document(&self.path_of(digest), digest, what)
    }

    /// Ensures that a blob is staged or stored.
    fn require(&mut self, digest: Digest, what: &'static str) -> Result<(), ImageError> {
        if self.path_of(&digest).exists() {
            return Ok(());
        }

        // A layout in a directory is not read in advance, so copy the blob from there now.
        if let Some(dir) = self.dir.clone() {
            let path = dir.join(digest.hex());
            let mut file = match File::open(&path) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(ImageError::MissingBlob { what, digest });
                }
                Err(error) => return Err(ImageError::io("open", path, error)),
            };
            let size = file.metadata().map_or(0, |meta| meta.len());
            self.blob(digest, size, &mut file, &mut |_| {})?;
        }

        if !self.path_of(&digest).exists() {
            return Err(ImageError::MissingBlob { what, digest });
        }
        Ok(())
    }

    /// Moves a staged blob into the store. Called only once the whole image is verified.
    fn publish(&mut self, digest: Digest) -> Result<(), ImageError> {
        if self.blobs.remove(&digest).is_some() {
            let from = self.scratch.path(&digest.hex());
            self.store.publish_blob(&from, &digest)?;
        }
        Ok(())
    }

    fn require_sized(&mut self, blob: Blob, what: &'static str) -> Result<(), ImageError> {
        self.require(blob.digest, what)?;
        let path = self.path_of(&blob.digest);
        let size = fs::metadata(&path).map_err(|e| ImageError::io("read", path, e))?.len();
        if size != blob.size {
            let why = format!("{what} {} has {size} bytes, not {}", blob.digest, blob.size);
            return Err(ImageError::document("manifest", why));
        }
        Ok(())
    }

    /// Stages the attestations of an image. Returns them, and the digests of all their blobs.
    fn referrers(&mut self, image: &Digest) -> Result<(Vec<Descriptor>, Vec<Digest>), ImageError> {
        let mut attestations = Vec::new();
        let mut digests = Vec::new();
        for (digest, listed_type) in std::mem::take(&mut self.artifacts) {
            self.require(digest, "attestation")?;
            let bytes = self.read(&digest, "attestation")?;
            let Some((referrer, blobs)) = referrers::parse(&bytes, Some(&listed_type), image)?
            else {
                continue;
            };

            for blob in &blobs {
                self.require_sized(blob.blob(), "attestation")?;
            }
            digests.extend(blobs.iter().map(|blob| blob.digest).chain([digest]));
            attestations.push(referrer);
        }
        Ok((attestations, digests))
    }

    /// Selects the image, stages its blobs, builds its layer disks and records it.
    fn finish(
        mut self,
        progress: OnProgress<'_>,
    ) -> Result<(Imported, Vec<Descriptor>), ImageError> {
        let digest = self.choose()?;
        let (referrers, referrer_blobs) = self.referrers(&digest)?;

        let manifest = document::manifest(&self.read(&digest, "manifest")?)?;
        self.require_sized(manifest.config, "config")?;
        let config = document::config(&self.read(&manifest.config.digest, "config")?)?;
        for layer in &manifest.layers {
            self.require_sized(*layer, "layer")?;
        }

        // Building the disks verifies the layers' content, so nothing is published before it.
        build_disks(
            self.store,
            &manifest,
            &config,
            &mut |blob: &Digest| self.path_of(blob),
            progress,
        )?;

        for blob in [&manifest.config].into_iter().chain(&manifest.layers) {
            self.publish(blob.digest)?;
        }
        for blob in referrer_blobs.into_iter().chain([digest]) {
            self.publish(blob)?;
        }

        // The record comes last, because it makes the image visible.
        let bytes = manifest.layers.iter().map(|layer| layer.size).sum();
        let layers = u32::try_from(manifest.layers.len()).unwrap_or(u32::MAX);
        self.store.record(&StoredImage { digest, bytes, layers })?;
        Ok((Imported { digest, bytes, layers }, referrers))
    }

    /// Follows the index to the single image for the nodes' platform.
    fn choose(&mut self) -> Result<Digest, ImageError> {
        let Some(index) = self.index.take() else {
            if self.docker.has_manifest() {
                return self.docker_manifest();
            }
            let why = "found neither index.json nor manifest.json";
            return Err(ImageError::NotALayout(why.into()));
        };

        self.check_layout()?;
        let chosen = choice::choose(&index, &mut |digest, what| {
            self.require(digest, what)?;
            self.read(&digest, what)
        })?;
        self.artifacts = chosen.artifacts;
        Ok(chosen.manifest)
    }

    fn check_layout(&self) -> Result<(), ImageError> {
        #[derive(serde::Deserialize)]
        struct Layout {
            #[serde(rename = "imageLayoutVersion")]
            version: String,
        }

        let Some(bytes) = &self.layout else {
            return Err(ImageError::NotALayout("the file oci-layout is missing".into()));
        };
        let layout: Layout =
            serde_json::from_slice(bytes).map_err(|e| ImageError::document("oci-layout", e))?;
        if layout.version.starts_with("1.") {
            return Ok(());
        }
        Err(ImageError::document("oci-layout", "its version is not 1"))
    }
}

const ARCHIVE: &str = "the archive";

pub(crate) fn damaged(error: TarError) -> ImageError {
    match error {
        TarError::Input(error) => input_error(error),
        TarError::Bad(why) => ImageError::BadArchive { archive: ARCHIVE.into(), why },
    }
}

fn input_error(error: io::Error) -> ImageError {
    let archive = ARCHIVE.into();
    if let Some(bound) = error.get_ref().and_then(|e| e.downcast_ref::<LimitExceeded>()) {
        return ImageError::BadArchive { archive, why: bound.0.clone() };
    }
    match error.kind() {
        // The decompressors and the tar reader use these kinds for malformed input.
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::Other => {
            ImageError::BadArchive { archive, why: error.to_string() }
        }
        _ => ImageError::Input(error),
    }
}
