//! Refusals of requests. The driver maps the kind to a gRPC status code and sends the message
//! verbatim.
//!
//! A message states the cause and the next step in terms that suit any client. It never names a
//! `tow` command or flag: the CLI derives that advice from the [`Remedy`].

use std::fmt;

use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;

/// The category of a refusal, which determines its status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request is malformed, whatever the state.
    Invalid,
    /// The resource does not exist, or is not visible to the caller.
    NotFound,
    /// A name or key is already in use.
    AlreadyExists,
    /// The current state does not allow the request.
    Precondition,
    /// Node capacity, a quota or a table limit is exhausted.
    Exhausted,
    /// The caller is not authenticated or not authorized.
    Denied,
    /// This member is not the leader.
    NotLeader {
        /// The leader's Raft id, or 0 if unknown.
        leader: u64,
    },
    /// The request was not applied, and a retry may succeed.
    Unavailable,
    /// The request may have been applied. A retry with the same idempotency key returns the
    /// outcome.
    Unknown,
    /// The state changed between placement and commit. The core places the sandbox again.
    Raced,
}

impl RefusalKind {
    /// Returns whether this is a final answer that a newer state could have made different.
    pub(crate) fn depends_on_state(self) -> bool {
        match self {
            Self::NotFound
            | Self::AlreadyExists
            | Self::Precondition
            | Self::Exhausted
            | Self::Denied => true,
            Self::Invalid
            | Self::NotLeader { .. }
            | Self::Unavailable
            | Self::Unknown
            | Self::Raced => false,
        }
    }

    /// Returns the most common reason for this kind.
    fn default_reason(self) -> Reason {
        match self {
            Self::Invalid => Reason::InvalidArgument,
            Self::NotFound => Reason::NotFound,
            Self::AlreadyExists => Reason::AlreadyExists,
            Self::Precondition => Reason::FailedPrecondition,
            Self::Exhausted => Reason::NoCapacity,
            Self::Denied => Reason::Forbidden,
            Self::NotLeader { .. } => Reason::NotLeader,
            Self::Unavailable | Self::Raced => Reason::Unavailable,
            Self::Unknown => Reason::OutcomeUnknown,
        }
    }
}

/// A refused request. Refusals are never replicated or stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The category.
    pub kind: RefusalKind,
    /// The cause and the next step, for display.
    pub message: String,
    /// The leader's `host:port`, if the request should be retried there.
    pub ask: Option<String>,
    /// The machine-readable cause, which is more specific than `kind`.
    pub reason: Reason,
    /// The machine-readable next step, if there is one.
    pub remedy: Option<Box<Remedy>>,
}

impl Refusal {
    /// Creates a refusal with the default reason for its kind and no remedy.
    pub fn new(kind: RefusalKind, message: impl Into<String>) -> Self {
        let reason = kind.default_reason();
        Self { kind, message: message.into(), ask: None, reason, remedy: None }
    }

    pub(crate) fn with_reason(self, reason: Reason) -> Self {
        Self { reason, ..self }
    }

    pub(crate) fn with_remedy(self, remedy: impl Into<Option<Remedy>>) -> Self {
        Self { remedy: remedy.into().map(Box::new), ..self }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Invalid, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::NotFound, message)
    }

    pub(crate) fn precondition(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Precondition, message)
    }

    pub(crate) fn in_use(message: impl Into<String>) -> Self {
        Self::precondition(message).with_reason(Reason::InUse)
    }

    pub(crate) fn no_capacity(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Exhausted, message)
    }

    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Denied, message).with_reason(Reason::NotLoggedIn)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Denied, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Unavailable, message)
    }

    pub(crate) fn unknown() -> Self {
        Self::new(
            RefusalKind::Unknown,
            "the leader changed before the outcome was known; repeat the request with the same key",
        )
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

/// Shortens and escapes a caller's text for a message.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(80).flat_map(char::escape_debug).collect()
}
