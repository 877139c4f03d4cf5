//! Exports an image as a tar archive that is both an OCI image layout and valid input for `docker
//! load`. The two formats share the files under `blobs/sha256`.
//!
//! The output is deterministic for a given image and name. Blobs are verified as they are written,
//! and a blob's last bytes are withheld until its digest matches. A corrupt blob therefore
//! truncates the archive in the middle of a file, so no reader accepts it as complete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};

use serde_json::json;

use crate::Digest;
use crate::artifact::{self, Descriptor};
use crate::digest::Hashing;
use crate::document::{self, Blob, Manifest};
use crate::error::ImageError;
use crate::registry;
use crate::store::{OnProgress, Progress, Store, read_document};
use crate::tar::{Header, Type, Writer};

/// Number of bytes between progress reports.
const REPORT_EVERY: u64 = 4 << 20;

/// Description of the config blob in error messages.
pub(crate) const CONFIG: &str = "the config";

/// A stored image, opened for an export or push.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) digest: Digest,
    /// The raw manifest and its media type.
    pub(crate) bytes: Vec<u8>,
    pub(crate) media_type: String,
    pub(crate) manifest: Manifest,
}

impl Stored {
    /// Reads an image's manifest.
    pub(crate) fn open(store: &Store, digest: &Digest) -> Result<Stored, ImageError> {
        if !store.has_image(digest) {
            return Err(ImageError::Unknown(*digest));
        }

        let bytes = match read_document(&store.blob(digest), digest, "manifest") {
            Err(ImageError::MissingBlob { .. }) => {
                return Err(ImageError::LostBlob { what: "the manifest".into(), digest: *digest });
            }
            Err(ImageError::WrongDigest { .. }) => {
                return Err(damaged(store, "the manifest".into(), digest));
            }
            read => read?,
        };

        let manifest = document::manifest(&bytes)?;
        let media_type = document::media_type(&bytes)?;
        Ok(Stored { digest: *digest, bytes, media_type, manifest })
    }

    /// Returns the distinct layer blobs, each with a description for error messages.
    pub(crate) fn layers(&self) -> Vec<(Blob, String)> {
        let count = self.manifest.layers.len();
        let mut digests = BTreeSet::new();
        let mut layers = Vec::new();
        for (number, layer) in self.manifest.layers.iter().enumerate() {
            if digests.insert(layer.digest) {
                layers.push((*layer, format!("layer {} of {count}", number + 1)));
            }
        }
        layers
    }
}

/// Opens a blob's file and checks its size against the manifest.
pub(crate) fn open_blob(store: &Store, blob: Blob, what: &str) -> Result<File, ImageError> {
    let path = store.blob(&blob.digest);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ImageError::LostBlob { what: what.to_owned(), digest: blob.digest });
        }
        Err(error) => return Err(ImageError::io("open", path, error)),
    };

    let size = file.metadata().map_err(|e| ImageError::io("read", &path, e))?.len();
    if size != blob.size {
        return Err(damaged(store, what.to_owned(), &blob.digest));
    }
    Ok(file)
}

/// Returns the error for a blob that does not match its digest.
pub(crate) fn damaged(store: &Store, what: String, digest: &Digest) -> ImageError {
    ImageError::DamagedBlob { what, path: store.blob(digest) }
}

/// Writes an image as an archive and returns the archive's size. `name` becomes the image's name in
/// `docker load` and similar tools, if it is a valid reference.
pub fn export(
    store: &Store,
    digest: &Digest,
    name: &str,
    out: impl Write,
    progress: OnProgress<'_>,
) -> Result<u64, ImageError> {
    export_with_referrers(store, (digest, &[]), name, out, progress)
}

/// Like [`export`], and lists the image's attestations after it in the layout's index.
pub fn export_with_referrers(
    store: &Store,
    (digest, referrers): (&Digest, &[Descriptor]),
    name: &str,
    out: impl Write,
    progress: OnProgress<'_>,
) -> Result<u64, ImageError> {
    // The guard blocks garbage collection until the export ends.
    let _gc_guard = store.gc_guard()?;
    let store = &store.leased();
    let image = Stored::open(store, digest)?;

    let manifest_blob = Blob { digest: *digest, size: image.bytes.len() as u64 };
    let mut blobs = image.layers();
    blobs.push((image.manifest.config, CONFIG.into()));
    blobs.push((manifest_blob, "the manifest".into()));
    for referrer in referrers {
        blobs.extend(artifact::described(artifact::blobs(store, &referrer.digest)?));
    }

    write_archive(store, &documents(&image, name, referrers), blobs, out, progress)
}

/// Writes an archive of files, and of blobs with their descriptions. Returns its size.
pub(crate) fn write_archive(
    store: &Store,
    files: &[(&str, Vec<u8>)],
    mut blobs: Vec<(Blob, String)>,
    out: impl Write,
    progress: OnProgress<'_>,
) -> Result<u64, ImageError> {
    // Small blobs come first, so that a reader who wants only the config can stop early.
    blobs.sort_by_key(|(blob, _)| (blob.size, blob.digest));
    blobs.dedup_by_key(|(blob, _)| blob.digest);

    // Report missing blobs before writing any output.
    for (blob, what) in &blobs {
        open_blob(store, *blob, what)?;
    }

    let total = blobs.iter().map(|(blob, _)| blob.size).sum();
    let mut output = Counting { inner: out, bytes: 0 };
    let mut tar = Writer::new(&mut output);
    for (path, bytes) in files {
        entry(&mut tar, path, bytes.len() as u64, &mut &bytes[..]).map_err(ImageError::Output)?;
    }

    let mut done = 0;
    for (blob, what) in blobs {
        let mut reported = 0;
        let mut on_read = |read: u64| {
            if read - reported >= REPORT_EVERY {
                reported = read;
                progress(Progress { stage: "sending".into(), done: done + read, total });
            }
        };

        let file = open_blob(store, blob, &what)?;
        let mut reader = VerifyingReader::new(file, blob, &mut on_read);
        let result = entry(&mut tar, &blob_path(&blob.digest), blob.size, &mut reader);
        // The copy reports one error for both of its sides. The reader knows whether it was its own.
        result.map_err(|error| match reader.fault.take() {
            Some(ReadFailure::Damaged) => damaged(store, what, &blob.digest),
            Some(ReadFailure::Read(error)) => {
                ImageError::io("read", store.blob(&blob.digest), error)
            }
            None => ImageError::Output(error),
        })?;

        done += blob.size;
        progress(Progress { stage: "sending".into(), done, total });
    }

    tar.finish().map_err(ImageError::Output)?;
    Ok(output.bytes)
}

fn entry<W: Write>(
    tar: &mut Writer<W>,
    path: &str,
    size: u64,
    content: &mut impl Read,
) -> io::Result<()> {
    tar.header(&Header {
        kind: Type::Regular,
        path: path.as_bytes().to_vec(),
        link: Vec::new(),
        mode: 0o644,
        uid: 0,
        gid: 0,
        mtime: 0,
        size,
        device: (0, 0),
        xattrs: Vec::new(),
    })?;
    tar.data(size, content)
}

/// Returns a blob's path in the archive.
fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Returns the metadata files of the OCI layout and of Docker's format, with their paths.
fn documents(image: &Stored, name: &str, referrers: &[Descriptor]) -> [(&'static str, Vec<u8>); 3] {
    let mut descriptor = json!({
        "mediaType": image.media_type,
        "digest": image.digest.to_string(),
        "size": image.bytes.len(),
        "platform": { "os": "linux", "architecture": towline_proto::architecture::AMD64 },
    });
    let names = registry::names(name);
    if let Some((short, whole)) = &names {
        // Podman and containerd prefer the second annotation.
        descriptor["annotations"] = BTreeMap::from([
            ("org.opencontainers.image.ref.name", short),
            ("io.containerd.image.name", whole),
        ])
        .into_iter()
        .map(|(key, value)| (key.to_owned(), json!(value)))
        .collect();
    }

    let mut manifests = vec![descriptor];
    for referrer in referrers {
        // BuildKit gives its attestations this platform, and importers know to skip it.
        let mut referrer = json!(referrer);
        referrer["platform"] = json!({ "os": "unknown", "architecture": "unknown" });
        manifests.push(referrer);
    }
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": manifests,
    });

    let docker = json!([{
        "Config": blob_path(&image.manifest.config.digest),
        "RepoTags": names.map(|(short, _)| vec![short]),
        "Layers": image.manifest.layers.iter().map(|l| blob_path(&l.digest)).collect::<Vec<_>>(),
    }]);

    [
        ("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec()),
        ("index.json", index.to_string().into_bytes()),
        ("manifest.json", docker.to_string().into_bytes()),
    ]
}

/// Reason why a blob could not be read to its end.
#[derive(Debug)]
enum ReadFailure {
    Damaged,
    Read(io::Error),
}

/// Reads a blob and withholds its last bytes unless its digest matches.
struct VerifyingReader<'p> {
    inner: Hashing<File>,
    blob: Blob,
    read: u64,
    actual_digest: Option<Digest>,
    fault: Option<ReadFailure>,
    on_read: &'p mut dyn FnMut(u64),
}

impl<'p> VerifyingReader<'p> {
    fn new(file: File, blob: Blob, on_read: &'p mut dyn FnMut(u64)) -> VerifyingReader<'p> {
        let inner = Hashing::new(file);
        VerifyingReader { inner, blob, read: 0, actual_digest: None, fault: None, on_read }
    }
}

impl Read for VerifyingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = match self.inner.read(buffer) {
            Ok(n) => n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
            Err(error) => {
                self.fault = Some(ReadFailure::Read(error));
                return Err(io::ErrorKind::Other.into());
            }
        };

        self.read += n as u64;
        let ended = n == 0 || self.read >= self.blob.size;
        if ended && self.actual_digest.is_none() {
            self.actual_digest = Some(self.inner.digest());
        }
        if self.actual_digest.is_some_and(|actual| actual != self.blob.digest) {
            self.fault = Some(ReadFailure::Damaged);
            return Err(io::ErrorKind::InvalidData.into());
        }

        (self.on_read)(self.read);
        Ok(n)
    }
}

struct Counting<W> {
    inner: W,
    bytes: u64,
}

impl<W: Write> Write for Counting<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let n = self.inner.write(buffer)?;
        self.bytes += n as u64;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
