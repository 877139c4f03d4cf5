//! Generation and formatting of ids.

use towline_proto::ids::ExecId;
use towline_system::time::unix_time;

/// Returns bytes from the kernel's secure random number generator.
pub fn random<const N: usize>() -> [u8; N] {
    towline_system::random().expect("the kernel provides random numbers")
}

/// Returns a new exec id.
pub fn exec_id() -> ExecId {
    let now = unix_time();
    ExecId::from_parts(u64::try_from(now.as_millis()).unwrap_or(u64::MAX), random())
}

/// Formats the wire form of an id. Returns an empty string if `bytes` is not a valid `Id`.
pub fn id_text<Id: for<'a> TryFrom<&'a [u8]> + ToString>(bytes: &[u8]) -> String {
    Id::try_from(bytes).map(|id| id.to_string()).unwrap_or_default()
}
