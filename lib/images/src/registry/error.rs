//! Errors of a pull. Each message names the registry, the cause and, where possible, the next step.

use std::time::Duration;

use towline_proxy::ProxyError;

use super::address_policy::Class;
use crate::{Digest, ImageError};

/// An image could not be pulled.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The image reference is invalid.
    #[error("`{reference}` is not an image reference: {why}")]
    BadReference {
        /// The reference as given.
        reference: String,
        /// The reason why it is invalid.
        why: String,
    },
    /// The host has no address that the address policy allows.
    #[error("refusing to connect to {host}: its address is {what}{hint}")]
    Blocked {
        /// The host.
        host: String,
        /// The class of its address.
        what: String,
        /// Advice on how to allow the host, or empty.
        hint: &'static str,
    },
    /// The connection failed or was lost.
    #[error("could not reach the registry {host}")]
    Unreachable {
        /// The host.
        host: String,
        /// The underlying error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The host name could not be resolved.
    #[error("could not resolve the registry {host}")]
    UnknownHost {
        /// The host.
        host: String,
        /// The resolver's error.
        #[source]
        source: std::io::Error,
    },
    /// The registry's certificate is not trusted.
    #[error(
        "the certificate of {host} is not trusted by this node; install its CA certificate on \
         the node as /etc/docker/certs.d/{host}/ca.crt, or with update-ca-certificates"
    )]
    Certificate {
        /// The host.
        host: String,
        /// The TLS error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// No certificate authorities are installed.
    #[error("this node trusts no certificate authority: install the package ca-certificates")]
    NoRoots,
    /// The request timed out.
    #[error("{host} is too slow: {what}")]
    Slow {
        /// The host.
        host: String,
        /// The operation that timed out.
        what: &'static str,
    },
    /// The registry requires credentials, or rejected the given ones.
    #[error("{}", unauthorized(.registry, *.with_credentials, .said))]
    Unauthorized {
        /// The registry, as named in `docker login`.
        registry: String,
        /// Whether credentials were sent.
        with_credentials: bool,
        /// The registry's error message.
        said: String,
    },
    /// The manifest or blob does not exist.
    #[error("{registry} has no {what}{said}")]
    NotFound {
        /// The registry.
        registry: String,
        /// The missing object.
        what: String,
        /// The registry's error message.
        said: String,
    },
    /// The registry's rate limit was exceeded.
    #[error(
        "rate limited by {host}{}{said}; logging in with `docker login` may raise the limit",
        again(.retry_after)
    )]
    TooMany {
        /// The host.
        host: String,
        /// The delay from the `Retry-After` header.
        retry_after: Option<Duration>,
        /// The registry's error message.
        said: String,
    },
    /// The response has an unexpected status.
    #[error("{host} returned HTTP {status} for {what}{said}")]
    Status {
        /// The host.
        host: String,
        /// The HTTP status.
        status: u16,
        /// The requested object.
        what: String,
        /// The registry's error message.
        said: String,
    },
    /// The response violates the protocol.
    #[error("invalid response from the registry {host}: {why}")]
    Protocol {
        /// The host.
        host: String,
        /// The violation.
        why: String,
    },
    /// The connection closed in the middle of a blob.
    #[error("{host} ended the transfer of {what} after {got} of {size} bytes")]
    Cut {
        /// The host.
        host: String,
        /// The blob.
        what: String,
        /// Bytes transferred.
        got: u64,
        /// Size of the blob.
        size: u64,
    },
    /// A manifest does not match its digest.
    #[error("digest mismatch in a manifest from {host}: expected {expected}, found {found}")]
    WrongDigest {
        /// The host.
        host: String,
        /// The expected digest.
        expected: Digest,
        /// The digest of the received bytes.
        found: Digest,
    },
    /// Another pull has the lock of the same blob and has stalled.
    #[error("another pull of {what} has stalled; try again after it ends")]
    Waited {
        /// The blob.
        what: String,
    },
    /// An error in the image or on the node's disk.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// An internal task exited early.
    #[error("the transfer was interrupted")]
    Interrupted,
}

fn unauthorized(registry: &str, with_credentials: bool, said: &str) -> String {
    if with_credentials {
        return format!(
            "{registry} denied access{said}: the repository does not exist, your account cannot \
             read it, or your login has expired; check the name, or run `docker login {registry}`"
        );
    }
    format!(
        "{registry} requires a login, or has no such image{said}: run `docker login {registry}` or \
         `podman login {registry}`"
    )
}

fn again(after: &Option<Duration>) -> String {
    after.map_or_else(String::new, |after| format!(" (retry in {} s)", after.as_secs()))
}

impl PullError {
    /// Returns `Some` if the error is transient, with the delay that the registry requested, if
    /// any.
    pub(crate) fn transient(&self) -> Option<Option<Duration>> {
        match self {
            PullError::TooMany { retry_after, .. } => Some(*retry_after),
            PullError::Unreachable { source, .. }
                if source.downcast_ref::<ProxyError>().is_some_and(|e| !e.is_transient()) =>
            {
                None
            }
            PullError::Status { status: 408 | 500..=599, .. }
            | PullError::Unreachable { .. }
            | PullError::Slow { .. }
            | PullError::Cut { .. } => Some(None),
            PullError::Status { .. }
            | PullError::BadReference { .. }
            | PullError::Blocked { .. }
            | PullError::UnknownHost { .. }
            | PullError::Certificate { .. }
            | PullError::NoRoots
            | PullError::Unauthorized { .. }
            | PullError::NotFound { .. }
            | PullError::Protocol { .. }
            | PullError::WrongDigest { .. }
            | PullError::Waited { .. }
            | PullError::Image(_)
            | PullError::Interrupted => None,
        }
    }

    pub(crate) fn protocol(host: &str, why: impl Into<String>) -> PullError {
        PullError::Protocol { host: host.to_owned(), why: why.into() }
    }

    /// Quotes only the start of the reference, which can have any length.
    pub(crate) fn bad_reference(text: &str, why: impl ToString) -> PullError {
        PullError::BadReference {
            reference: text.chars().take(100).collect(),
            why: why.to_string(),
        }
    }

    pub(crate) fn blocked(host: &str, class: Option<Class>, hint: &'static str) -> PullError {
        let what = match class {
            Some(class) => format!("{class}, but the registry's is not"),
            None => "in a blocked range (link-local, metadata, multicast, reserved)".into(),
        };
        PullError::Blocked { host: host.to_owned(), what, hint }
    }
}
