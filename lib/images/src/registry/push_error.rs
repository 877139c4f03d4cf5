//! Errors of a push. Those that a pull can also have are wrapped.

use super::error::PullError;
use super::reference::Reference;
use crate::{Digest, ImageError};

/// An image could not be pushed.
#[derive(Debug, thiserror::Error)]
pub enum PushError {
    /// An error that pulls share: in the reference, the connection or the local image.
    #[error(transparent)]
    Registry(#[from] PullError),
    /// The registry requires credentials, or rejected the given ones.
    #[error("{}", unauthorized(.registry, .repository, *.with_credentials, .said))]
    Unauthorized {
        /// The registry, as named in `docker login`.
        registry: String,
        /// The target repository.
        repository: String,
        /// Whether credentials were sent.
        with_credentials: bool,
        /// The registry's error message.
        said: String,
    },
    /// The target repository does not exist or is not writable.
    #[error(
        "{registry} has no writable repository {repository}{said}: create it, or push under \
         another name"
    )]
    NoRepository {
        /// The registry.
        registry: String,
        /// The target repository.
        repository: String,
        /// The registry's error message.
        said: String,
    },
    /// The registry reported a different digest for the uploaded manifest.
    #[error("{host} altered the manifest: it reports the digest {found}, expected {expected}")]
    OtherDigest {
        /// The registry's host.
        host: String,
        /// The image's digest.
        expected: Digest,
        /// The digest that the registry reported.
        found: String,
    },
    /// The image was uploaded, but not all of its attestations.
    #[error("the image's attestations were not pushed, so its tag was not set (push it again)")]
    Attestations(#[source] Box<PushError>),
    /// The target reference contains the digest of another image.
    #[error("an image cannot be pushed as {named}: its digest is {digest}; push it under a tag")]
    NamedByDigest {
        /// The digest in the reference.
        named: Digest,
        /// The image's digest.
        digest: Digest,
    },
}

fn unauthorized(registry: &str, repository: &str, with_credentials: bool, said: &str) -> String {
    if with_credentials {
        return format!(
            "{registry} denied push access to {repository}{said}: run `docker login {registry}` to \
             use other credentials"
        );
    }
    format!(
        "{registry} requires a login to push to {repository}{said}: run `docker login {registry}` or \
         `podman login {registry}`"
    )
}

impl From<ImageError> for PushError {
    fn from(error: ImageError) -> PushError {
        PushError::Registry(error.into())
    }
}

impl PushError {
    /// Converts a registry error into its equivalent for a push to `to`.
    pub(crate) fn of(to: &Reference, error: PullError) -> PushError {
        let repository = to.repository.clone();
        match error {
            PullError::Unauthorized { registry, with_credentials, said } => {
                PushError::Unauthorized { registry, repository, with_credentials, said }
            }
            PullError::NotFound { registry, said, .. } => {
                PushError::NoRepository { registry, repository, said }
            }
            error => PushError::Registry(error),
        }
    }
}
