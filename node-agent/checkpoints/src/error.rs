//! The errors of the store and the bucket.

use std::{fmt, io};

use crate::Digest;

/// A place that stores objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// This node's store.
    Node,
    /// Another node's store.
    Peer,
    /// The bucket.
    Bucket,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Place::Node => "on the node",
            Place::Peer => "on the other node",
            Place::Bucket => "in the bucket",
        })
    }
}

/// An error in writing, reading or copying a checkpoint. Its message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An object does not exist.
    #[error("the checkpoint's object {object:.16} is missing {place}")]
    Missing {
        /// The place that lacks it.
        place: Place,
        /// The object's name.
        object: Digest,
    },
    /// An object's bytes do not match its name, or are malformed.
    #[error("the checkpoint's object {object:.16} is corrupt {place}: it fails verification")]
    Corrupt {
        /// The place that the bytes came from.
        place: Place,
        /// The object's name.
        object: Digest,
    },
    /// A disk or the bucket is full.
    #[error("no space left {place} for the checkpoint: free some, or delete checkpoints")]
    NoSpace {
        /// The place that is full.
        place: Place,
    },
    /// The bucket refused the credentials or the operation.
    #[error("the bucket denied access ({detail}): check the node's credentials and their policy")]
    Forbidden {
        /// The bucket's status and error code.
        detail: String,
    },
    /// A request to the bucket took too long, also when it was repeated.
    #[error("the bucket did not respond in time: check it, or raise the node's `timeout_s`")]
    TimedOut,
    /// Any other failure of the bucket.
    #[error("could not use the bucket: {detail}")]
    Bucket {
        /// The cause.
        detail: String,
    },
    /// The manifest is intact, but the key does not decrypt it.
    #[error("the checkpoint was encrypted with a different key")]
    WrongKey,
    /// The manifest has a format that this build does not know.
    #[error("the checkpoint has the unknown format version {0}: upgrade the node agent")]
    Version(u8),
    /// An argument or a setting is not valid.
    #[error("{0}")]
    Invalid(String),
    /// [`Progress::cancel`](crate::Progress::cancel) was called.
    #[error("the transfer was cancelled")]
    Cancelled,
    /// Any other I/O error on this node.
    #[error("could not {action}: {source}")]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
}

impl Error {
    /// Returns whether this node's copy lacks an object or has a corrupt one. [`Store::missing`]
    /// then lists the object, so that another copy can replace it.
    ///
    /// [`Store::missing`]: crate::Store::missing
    pub fn is_local_damage(&self) -> bool {
        matches!(
            self,
            Error::Missing { place: Place::Node, .. } | Error::Corrupt { place: Place::Node, .. }
        )
    }
}

impl From<towline_bucket::Error> for Error {
    fn from(error: towline_bucket::Error) -> Self {
        use towline_bucket::Error as Cause;
        match error {
            Cause::Invalid(message) => Error::Invalid(message),
            Cause::NoSpace => Error::NoSpace { place: Place::Bucket },
            Cause::Forbidden { detail } => Error::Forbidden { detail },
            Cause::TimedOut => Error::TimedOut,
            Cause::Rejected { detail } => Error::Bucket {
                detail: format!("it answered {detail}; check the node's `url` and `region`"),
            },
            Cause::Other { detail } => Error::Bucket { detail },
            Cause::Missing | Cause::TooLarge => Error::Bucket { detail: error.to_string() },
        }
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Returns a function that converts an I/O error of this node.
pub(crate) fn failed(action: &'static str) -> impl Fn(io::Error) -> Error {
    move |source| match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Error::NoSpace { place: Place::Node }
        }
        _ => Error::Io { action, source },
    }
}
