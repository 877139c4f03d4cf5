//! Saves a sandbox's changes as an image: either one new layer on top of the base image, or a
//! single squashed layer.
//!
//! The guest reports the changes file by file and is untrusted, so each entry is validated and
//! bounded. The output is reproducible: entries are in the guest's order, which is validated,
//! timestamps are clamped, and nothing depends on the node, the current time or the image's name.
//! No part of the image is published to the store until all of it is complete.

mod bytecode;
pub(crate) mod document;
mod encoder;
pub(crate) mod entry;
mod files;
mod frames;
mod layer;
mod managed;
mod published;
mod pyc;
mod replaced;
mod scan;
mod scan_thread;

use std::fmt;
use std::io::Write as _;

use towline_proto::v1::{FileType, LayerEntry};

use crate::document::{Config, Manifest, config as checked_config, manifest as checked_manifest};
use crate::error::ImageError;
use crate::secrets::Finding;
use crate::store::{Scratch, Store, StoredImage, read_document};
use crate::{Digest, prepare};
use bytecode::Bytecode;
use document::Documents;
use entry::Order;
use files::Files;
use layer::{Layer, Writer};
use scan::Scan;
use scan_thread::ScanThread;

/// Parameters of a save.
#[derive(Debug, Clone)]
pub struct SaveRequest {
    /// Manifest digest of the sandbox's base image.
    pub base: Digest,
    /// Name of the base image.
    pub base_name: String,
    /// Whether to write the whole root file system as one layer, instead of adding a layer to the
    /// base.
    pub squash: bool,
    /// Handling of modification times.
    pub times: Times,
    /// Compression of the layer.
    pub compression: Compression,
    /// Changes to the base image's config.
    pub settings: Settings,
    /// Paths that are allowed to contain secrets.
    pub allowed: Vec<Allowed>,
}

/// Further terms of a save's secret scan.
#[doc(hidden)] // internal
#[derive(Clone, Default)]
pub struct ScanTerms {
    /// Whether every finding of a rule is accepted.
    pub accepts_findings: bool,
    /// The values of the sandbox's secrets, which count even then.
    pub managed: Vec<Vec<u8>>,
}

impl fmt::Debug for ScanTerms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanTerms").finish_non_exhaustive()
    }
}

/// A file or directory tree that is allowed to contain secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowed {
    /// Path relative to the root.
    pub path: Vec<u8>,
    /// The justification, which is recorded in the image.
    pub reason: String,
}

/// Handling of modification times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Times {
    /// Clamp them to the base image's creation time.
    Base,
    /// Clamp them to this time, in seconds since the Unix epoch.
    Clamp(i64),
    /// Preserve them. The same content written at another time then gives a different image.
    Keep,
}

/// Compression of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// Smaller and faster. Requires Docker 23 or later.
    Zstd,
    /// Supported by all tools.
    Gzip,
    /// Like `Zstd`, in independent frames that several threads compress. It gives another digest.
    ZstdFrames,
}

/// Changes to an image's config.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// Arguments of the entrypoint, or the command if there is no entrypoint.
    pub cmd: Option<Vec<String>>,
    /// The entrypoint. Setting it clears `cmd` unless that is also given.
    pub entrypoint: Option<Vec<String>>,
    /// Environment variables, as name and value.
    pub env: Vec<(String, String)>,
    /// Working directory. An empty one removes the base image's.
    pub workdir: Option<String>,
    /// `user[:group]`.
    pub user: Option<String>,
    /// Labels, as name and value.
    pub labels: Vec<(String, String)>,
    /// Comment for the history entry. May be empty.
    pub message: String,
    /// Further exposed ports, each as `PORT/PROTOCOL`.
    #[doc(hidden)] // internal
    pub exposed_ports: Vec<String>,
    /// The absolute paths of further volumes.
    #[doc(hidden)] // internal
    pub volumes: Vec<String>,
    /// The signal that stops the command, such as `SIGINT`.
    #[doc(hidden)] // internal
    pub stop_signal: Option<String>,
}

/// Result of a save.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedImage {
    /// The image in the store.
    pub image: StoredImage,
    /// Number of entries in the new layer.
    pub entries: u64,
    /// Compressed size of the new layer, or 0 if nothing changed.
    pub layer_bytes: u64,
    /// Uncompressed size of the new layer, or 0 if nothing changed.
    pub layer_unpacked_bytes: u64,
    /// Secrets in the image that the request allowed.
    pub allowed: Vec<Finding>,
}

/// A save failed.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// A file cannot be stored in the image.
    #[error("/{path}: {why}")]
    Entry {
        /// The file's path.
        path: String,
        /// The reason.
        why: String,
    },
    /// The guest violated the protocol.
    #[error("invalid list of changes from the sandbox: {0}")]
    Guest(String),
    /// The image would exceed a limit.
    #[error("the sandbox has {0}, which exceeds the limit for an image")]
    Limit(String),
    /// The image would contain secrets.
    #[error("the image would expose {} secrets", found.len())]
    Secrets {
        /// The findings, up to a limit.
        found: Vec<Finding>,
        /// Whether further findings were omitted.
        more: bool,
    },
    /// The base image, or one of its layers, is missing on this node.
    #[error(
        "the image {base} is incomplete on this node: restore it with `tow image pull` or \
         `tow image import`"
    )]
    NoBase {
        /// The base image.
        base: Digest,
    },
    /// An error in the store or in a document of the base image.
    #[error(transparent)]
    Image(#[from] ImageError),
}

impl SaveError {
    fn content_without_entry() -> Self {
        Self::Guest("content before the first entry".into())
    }

    fn entry(path: &[u8], why: &str) -> Self {
        let path = String::from_utf8_lossy(&path[..path.len().min(1024)]).into_owned();
        Self::Entry { path, why: why.into() }
    }
}

/// A save in progress. It consumes the guest's entries in order.
pub struct Save {
    store: Store,
    request: SaveRequest,
    base: Documents,
    base_parts: (Manifest, Config),
    created_s: i64,
    order: Order,
    files: Files,
    layer: Option<Writer>,
    /// The bytecode, which is added to the layer last.
    deferred: Option<Writer>,
    /// Whether the current file is bytecode.
    is_deferred: bool,
    /// Path of the current file.
    path: Vec<u8>,
    scan: ScanThread,
    drops_replaced: bool,
    /// The `created_by` of the new history entry.
    creator: &'static str,
    /// Scratch directory. It also blocks garbage collection until the image is recorded.
    scratch: Scratch,
}

impl fmt::Debug for Save {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Save").field("request", &self.request).finish_non_exhaustive()
    }
}

impl Save {
    /// Starts a save. The base image must be complete on this node.
    pub fn begin(store: &Store, request: SaveRequest) -> Result<Self, SaveError> {
        Self::begin_with(store, request, &ScanTerms::default())
    }

    /// Starts a save whose scan has further terms.
    #[doc(hidden)] // internal
    pub fn begin_with(
        store: &Store,
        request: SaveRequest,
        terms: &ScanTerms,
    ) -> Result<Self, SaveError> {
        let scratch = store.scratch()?;

        let base = &request.base;
        if !store.has_image(base) {
            return Err(SaveError::NoBase { base: *base });
        }

        let manifest = read_document(&store.blob(base), base, "manifest")?;
        let parts = checked_manifest(&manifest)?;
        if parts.layers.iter().any(|layer| !store.blob(&layer.digest).exists()) {
            return Err(SaveError::NoBase { base: *base });
        }

        let config_digest = parts.config.digest;
        let config = read_document(&store.blob(&config_digest), &config_digest, "config")?;
        let base_parts = (parts, checked_config(&config)?);
        let base = Documents::parse(&manifest, &config)?;

        let created_s = match request.times {
            Times::Clamp(seconds) => seconds,
            // Default to the epoch, because using the current time would be irreproducible.
            Times::Base | Times::Keep => base.created_s().unwrap_or(0),
        };

        let scan = ScanThread::spawn(Scan::new(request.allowed.clone()).with_terms(terms))
            .map_err(|error| ImageError::io("scan", scratch.path("layer"), error))?;
        Ok(Self {
            store: store.clone(),
            request,
            base,
            base_parts,
            created_s,
            order: Order::default(),
            files: Files::default(),
            layer: None,
            deferred: None,
            is_deferred: false,
            path: Vec::new(),
            scan,
            drops_replaced: false,
            creator: crate::store::SAVED_BY,
            scratch,
        })
    }

    /// Treats the topmost layers that have this save's message as earlier steps of one build. The image
    /// then lacks the content of their files that a later step has removed or replaced.
    #[doc(hidden)] // internal
    pub fn drop_replaced_files(&mut self) {
        self.drops_replaced = true;
    }

    /// Records that the layer is a job's folder. The image then is none of [`Store::saved`], because the
    /// job's record keeps track of it.
    #[doc(hidden)] // internal
    pub fn mark_as_job(&mut self) {
        self.creator = "tow run --job";
    }

    /// Adds an entry. The previous entry's content must be complete.
    pub fn entry(&mut self, entry: &LayerEntry) -> Result<(), SaveError> {
        let mut header = self.order.header(entry)?;
        if self.request.squash && entry.r#type() == FileType::Unspecified {
            return Err(SaveError::Guest("whiteout in a squashed layer".into()));
        }

        // Bytecode is later compared with the original time of its source, so record the entry before
        // its time is clamped.
        self.files.add(&entry.path, &header);
        header.mtime = match self.request.times {
            Times::Keep => header.mtime,
            Times::Base | Times::Clamp(_) => header.mtime.min(self.created_s),
        };

        self.path.clone_from(&entry.path);
        for writer in self.layer.iter().chain(&self.deferred) {
            writer.check_complete(&header.path)?;
        }

        let layer = match &mut self.layer {
            Some(layer) => layer,
            none => none.insert(Writer::new(
                &self.store,
                self.scratch.path("layer"),
                self.request.compression,
            )?),
        };

        // Bytecode goes to a scratch archive, because its correction depends on sources that may not
        // have arrived yet.
        self.is_deferred = self.request.times != Times::Keep && bytecode::is_deferred(&header);
        let writer = match &mut self.deferred {
            _ if !self.is_deferred => layer,
            Some(deferred) => deferred,
            none => none.insert(Writer::new(
                &self.store,
                self.scratch.path("bytecode"),
                Compression::Zstd,
            )?),
        };

        writer.header(&header)?;
        self.scan.entry(&header);
        if !entry.content.is_empty() {
            self.data(&entry.content)?;
        }
        Ok(())
    }

    /// Appends content to the current file.
    pub fn data(&mut self, bytes: &[u8]) -> Result<(), SaveError> {
        let writer = if self.is_deferred { &mut self.deferred } else { &mut self.layer };
        writer.as_mut().ok_or_else(SaveError::content_without_entry)?.data(&self.path, bytes)?;
        self.scan.data(bytes);
        Ok(())
    }

    /// Appends `zeros` zero bytes to the current file.
    pub fn hole(&mut self, zeros: u64) -> Result<(), SaveError> {
        let writer = if self.is_deferred { &mut self.deferred } else { &mut self.layer };
        writer.as_mut().ok_or_else(SaveError::content_without_entry)?.hole(&self.path, zeros)?;
        self.scan.zeros(zeros);
        Ok(())
    }

    /// Appends the bytecode to the layer. Returns the number of entries taken from the base image.
    fn append_bytecode(&mut self) -> Result<u64, SaveError> {
        let (manifest, config) = &self.base_parts;
        if self.files.has_python && !self.request.squash {
            self.files.base = prepare::listing(&self.store, manifest, config)?;
        }

        // If times are preserved, all bytecode stays as valid as it was.
        if self.request.times == Times::Keep {
            return Ok(0);
        }
        let Some(layer) = &mut self.layer else { return Ok(0) };

        let base = prepare::archives(&self.store, manifest, config);
        let mut bytecode = Bytecode::new(&self.files, self.created_s, &base);
        let affected = self.scratch.path("base-bytecode");
        let base_entries = if bytecode.extract_affected(&affected)? {
            bytecode.append(&affected, layer)?
        } else {
            0
        };

        if let Some(deferred) = self.deferred.take() {
            bytecode.append(&deferred.finish()?.path, layer)?;
        }
        Ok(base_entries)
    }

    /// Returns new versions of the base image's layers that have replaced files, by their position.
    fn rewrite_steps(&self, newest: Option<&Layer>) -> Result<Vec<(usize, Layer)>, SaveError> {
        let message = &self.request.settings.message;
        if !self.drops_replaced || self.request.squash || message.is_empty() {
            return Ok(Vec::new());
        }

        let (manifest, config) = &self.base_parts;
        let mut archives = prepare::archives(&self.store, manifest, config);
        let first = archives.len().saturating_sub(self.base.layers_with_message(message));
        let rewritten = replaced::rewrite(archives.split_off(first), newest, |position| {
            let path = self.scratch.path(&format!("step-{position}"));
            Writer::new(&self.store, path, self.request.compression)
        })?;
        Ok(rewritten.into_iter().map(|(position, layer)| (first + position, layer)).collect())
    }

    /// Finishes the layer and adds the image to the store.
    pub fn finish(mut self) -> Result<SavedImage, SaveError> {
        let entries = self.order.entries() + self.append_bytecode()?;
        let layer = self.layer.take().map(Writer::finish).transpose()?;
        let rewritten = self.rewrite_steps(layer.as_ref())?;

        // The scan must pass before anything is published.
        let settings = &self.request.settings;
        let allowed = self.scan.join().finish(&self.files, settings)?;

        let mut documents = self.base.clone();
        let has_new_settings = documents.set(settings)?;
        for (position, layer) in &rewritten {
            documents.replace(*position, layer, self.request.compression)?;
        }

        // A save that changes nothing returns the base image, and creates no new one.
        let has_same_layers = match &layer {
            None => !self.request.squash,
            // The base may already consist of exactly this squashed layer.
            Some(layer) => self.request.squash && documents.has_only_layer(&layer.digest),
        };
        if has_same_layers && !has_new_settings && settings.message.is_empty() {
            return unchanged(&self.store, self.request.base);
        }

        if self.request.squash {
            documents.squash()?;
        }
        let created = document::time(self.created_s)?;
        let compression = self.request.compression;
        documents.add(layer.as_ref(), compression, &created, self.creator, &settings.message)?;
        let (config, manifest) =
            documents.finish(&created, &self.request, &scan::record(&allowed, &self.request))?;

        // Validate the documents as an import would.
        let checked = checked_manifest(&manifest)?;
        checked_config(&config)?;

        // Publish the layers, then the documents that name them, and last the image's record.
        let mut unpacked = 0;
        let mut layer_bytes = 0;
        if let Some(layer) = layer {
            unpacked = layer.unpacked;
            layer_bytes = layer.bytes;
            self.store.publish_file(&layer.path, &self.store.blob(&layer.digest))?;
        }
        for (_, layer) in rewritten {
            self.store.publish_file(&layer.path, &self.store.blob(&layer.digest))?;
        }

        publish(&self.store, &config)?;
        let digest = publish(&self.store, &manifest)?;
        let image = StoredImage {
            digest,
            bytes: checked.layers.iter().map(|layer| layer.size).sum(),
            layers: u32::try_from(checked.layers.len()).unwrap_or(u32::MAX),
        };
        self.store.record(&image)?;
        Ok(SavedImage { image, entries, layer_bytes, layer_unpacked_bytes: unpacked, allowed })
    }
}

/// Returns the base image as the result of a save that changed nothing.
fn unchanged(store: &Store, digest: Digest) -> Result<SavedImage, SaveError> {
    let image = store.list()?.into_iter().find(|image| image.digest == digest);
    let image = image.ok_or(SaveError::NoBase { base: digest })?;
    Ok(SavedImage {
        image,
        entries: 0,
        layer_bytes: 0,
        layer_unpacked_bytes: 0,
        allowed: Vec::new(),
    })
}

fn publish(store: &Store, bytes: &[u8]) -> Result<Digest, ImageError> {
    let digest = Digest::of(bytes);
    store.publish(&store.blob(&digest), |file| file.write_all(bytes))?;
    Ok(digest)
}
