//! Errors of OCI images. Each message names the location and, where possible, the next step.

use std::io;
use std::path::PathBuf;

use towline_proto::architecture::AMD64;

use crate::Digest;

/// An image could not be imported or prepared.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The archive or directory is not an image.
    #[error("not an OCI image layout or `docker save` archive: {0}")]
    NotALayout(String),
    /// A document of the image violates the OCI specification.
    #[error("the image's {what} cannot be used: {why}")]
    BadDocument {
        /// The document.
        what: String,
        /// The violation.
        why: String,
    },
    /// No image in the layout matches the platform of nodes.
    #[error(
        "the image is for {found}, and nodes run linux/{AMD64}: use one that was built or pulled \
         with `--platform linux/{AMD64}`"
    )]
    OtherPlatform {
        /// The platforms that are available.
        found: String,
    },
    /// Content does not match its digest.
    #[error("{what} does not match its digest: expected {expected}, found {found}")]
    WrongDigest {
        /// Description of the content.
        what: String,
        /// The expected digest.
        expected: Digest,
        /// The actual digest.
        found: Digest,
    },
    /// A blob that the image references is not in the archive.
    #[error("the archive lacks {what} {digest}")]
    MissingBlob {
        /// The blob's role in the image.
        what: &'static str,
        /// The blob's digest.
        digest: Digest,
    },
    /// A blob of a stored image is missing.
    #[error(
        "{what} ({digest}) of the image is missing on this node: restore it with `tow image pull` \
         or `tow image import`"
    )]
    LostBlob {
        /// The blob's role in the image.
        what: String,
        /// The blob's digest.
        digest: Digest,
    },
    /// A blob of a stored image does not match its digest.
    #[error(
        "{what} of the image is damaged on this node: remove `{path}` on the node, then pull or \
         import the image again"
    )]
    DamagedBlob {
        /// The blob's role in the image.
        what: String,
        /// The blob's file.
        path: PathBuf,
    },
    /// An archive entry is invalid or unsafe.
    #[error("{archive}, entry {entry}: {why}")]
    BadEntry {
        /// The archive.
        archive: String,
        /// The entry's number and name.
        entry: String,
        /// The reason for rejecting the entry.
        why: String,
    },
    /// An archive is corrupt or is not a tar archive.
    #[error("{archive} is damaged: {why}")]
    BadArchive {
        /// The archive.
        archive: String,
        /// The reason for rejecting the archive.
        why: String,
    },
    /// The image exceeds a limit.
    #[error("{what}: exceeds the limit of {limit}")]
    Limit {
        /// The quantity that exceeds the limit.
        what: String,
        /// The limit.
        limit: String,
    },
    /// The disk is full, or the image would fill it.
    #[error("no space for the image at `{at}`: {need_mib} MiB are needed, {free_mib} MiB are free")]
    NoSpace {
        /// A path on the full file system.
        at: PathBuf,
        /// Space required.
        need_mib: u64,
        /// Space available.
        free_mib: u64,
    },
    /// The image is not in the store.
    #[error("no image {0} on this node: add it with `tow image pull` or `tow image import`")]
    Unknown(Digest),
    /// `mksquashfs` could not be started.
    #[error("`mksquashfs` could not be started: install the package squashfs-tools")]
    NoImager(#[source] io::Error),
    /// `mksquashfs` failed.
    #[error("mksquashfs failed ({status}): {output}")]
    Imager {
        /// Its exit status.
        status: String,
        /// Its output.
        output: String,
    },
    /// Garbage collection timed out waiting for imports, pulls, pushes or exports to finish.
    #[error("an image transfer is in progress on this node: try again when it has finished")]
    Busy,
    /// A file system operation failed.
    #[error("could not {what} `{path}`")]
    Io {
        /// The operation.
        what: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// Writing the archive to its destination failed.
    #[error("could not send the archive")]
    Output(#[source] io::Error),
    /// Reading the archive from its source failed.
    #[error("the archive ended early")]
    Input(#[source] io::Error),
}

impl ImageError {
    /// Wraps an I/O error. A full disk or exceeded quota becomes [`ImageError::NoSpace`].
    pub(crate) fn io(what: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        if source.kind() == io::ErrorKind::StorageFull
            || source.kind() == io::ErrorKind::QuotaExceeded
        {
            return ImageError::NoSpace { free_mib: free_mib(&path), at: path, need_mib: 1 };
        }
        ImageError::Io { what, path, source }
    }

    pub(crate) fn document(what: impl Into<String>, why: impl ToString) -> Self {
        ImageError::BadDocument { what: what.into(), why: why.to_string() }
    }
}

/// Returns the space available to unprivileged users on a path's file system.
fn free_mib(path: &std::path::Path) -> u64 {
    // The path itself may not exist, so ask its nearest ancestor that does.
    let stats = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    stats.map_or(0, |vfs| vfs.f_bavail.saturating_mul(vfs.f_frsize) >> 20)
}
