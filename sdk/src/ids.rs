//! Generation and formatting of ids.

use std::time::{SystemTime, UNIX_EPOCH};

use ring::rand::{SecureRandom as _, SystemRandom};
use towline_proto::ids::ExecId;

/// Returns bytes from the kernel's secure random number generator.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random numbers");
    bytes
}

/// Returns a new exec id.
pub fn exec_id() -> ExecId {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    ExecId::from_parts(u64::try_from(now.as_millis()).unwrap_or(u64::MAX), random())
}

/// Formats the wire form of an id. Returns an empty string if `bytes` is not a valid `Id`.
pub fn id_text<Id: for<'a> TryFrom<&'a [u8]> + ToString>(bytes: &[u8]) -> String {
    Id::try_from(bytes).map(|id| id.to_string()).unwrap_or_default()
}
