//! The sender of a request, and what follows from its role alone.

use prost::Message;
use towline_proto::v1::{self, Idempotency};

use crate::random::fingerprint;
use crate::refusal::Refusal;

/// Valid lengths of an idempotency key.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 8..=64;

/// The authenticated role of a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A user, who can read and modify only their own resources.
    User,
    /// An operator, who can read and modify all resources.
    Operator,
    /// A node agent.
    Node,
    /// A current or joining member of the control plane.
    Member,
    /// An unauthenticated caller, such as one that presents a join token.
    Stranger,
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The caller's role.
    pub role: Role,
    /// The name in the caller's certificate.
    pub name: String,
}

pub(crate) fn can_see(caller: &Caller, record: &v1::SandboxRecord) -> bool {
    let owner = record.sandbox.as_ref().map(|sandbox| sandbox.owner.as_str());
    caller.role == Role::Operator || owner == Some(caller.name.as_str())
}

/// Returns the owner that a sandbox must have for the caller to modify it. Empty for an operator,
/// who can modify any.
pub(crate) fn required_owner(caller: &Caller) -> String {
    match caller.role {
        Role::Operator => String::new(),
        _ => caller.name.clone(),
    }
}

pub(crate) fn idempotency_for(
    caller: &Caller,
    key: &[u8],
    request: &impl Message,
) -> Result<Idempotency, Refusal> {
    check_key(key)?;
    Ok(Idempotency {
        caller: caller.name.clone(),
        key: key.to_vec(),
        fingerprint: fingerprint(&request.encode_to_vec()),
    })
}

/// Checks an idempotency key.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Refusal> {
    if KEY_BYTES.contains(&key.len()) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "the idempotency key has {} bytes: send {} to {} random ones, the same for each retry",
        key.len(),
        KEY_BYTES.start(),
        KEY_BYTES.end()
    )))
}
