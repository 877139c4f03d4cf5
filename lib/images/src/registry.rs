//! Registry client: pulls and pushes images, following the OCI distribution specification and
//! Docker's extensions to it.
//!
//! In reading order: [`mod@reference`] parses image references, [`session`] talks to one registry
//! (`transport` sends requests, `address_policy` restricts their destinations, `trust` verifies
//! certificates, `challenge` and `token` authenticate),
//! [`manifest`] resolves the image, [`blob`] downloads its blobs and
//! [`pull`] drives a pull. [`upload`] sends one blob, read by [`content`] and sized by `strategy`,
//! and [`push`] sends all blobs and then the manifest.
//!
//! A registry is untrusted: its responses are bounded and verified against digests, and its
//! redirects are subject to the address policy. Credentials are sent only to the registry and to
//! the token service that it names, and are never stored.

mod address_policy;
mod blob;
mod challenge;
mod content;
mod credentials;
mod download;
mod error;
mod manifest;
mod progress;
mod pull;
mod push;
mod push_error;
mod reference;
mod referrers;
mod retry;
mod session;
mod strategy;
mod token;
mod transport;
mod trust;
mod upload;

pub use address_policy::PrivateRegistries;
pub use credentials::Credentials;
#[doc(hidden)] // internal
pub use download::Download;
pub use download::{download_artifact, download_pinned, download_url};
pub use error::PullError;
pub use pull::{PullRequest, PulledReferrers, Puller};
pub use push::{PushRequest, Pushed, Pusher};
pub use push_error::PushError;
pub use retry::RetryPolicy;
pub use trust::system_roots;

#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use crate::compat::registry::*;

pub(crate) use blob::begins_at;
pub(crate) use challenge::challenges;
pub(crate) use reference::names;
pub(crate) use session::error_message;
pub(crate) use upload::parse_upload_range;

/// Returns whether `text` is a valid image reference. Used by the fuzzer.
pub(crate) fn is_valid_reference(text: &str) -> bool {
    reference::Reference::parse(text).is_ok()
}
