//! The hash chain.

use ring::digest::{SHA256, digest};
use towline_proto::v1::{AuditEntry, AuditEvent};

/// The hash that precedes the first entry.
pub const GENESIS: [u8; 32] = [0; 32];

/// Returns the hash of an entry that follows the hash `previous`. `entry.hash` is ignored.
pub fn entry_hash(previous: &[u8], entry: &AuditEntry) -> Vec<u8> {
    let empty = AuditEvent::default();
    let AuditEvent {
        actor,
        role,
        on_behalf_of,
        action,
        target,
        target_id,
        project,
        owner,
        detail,
        refusal,
        count,
    } = entry.event.as_ref().unwrap_or(&empty);

    let texts =
        [actor, role, on_behalf_of, action, target, target_id, project, owner, detail, refusal];
    let numbers = [entry.sequence, entry.time_ms, u64::from(*count)];
    let fields = [previous].into_iter().chain(texts.map(String::as_bytes));
    sha256(&framed("towline.audit.entry/1", &numbers, fields))
}

/// Encodes a record unambiguously: its label, its numbers, then each field after its length.
pub(crate) fn framed<'a>(
    label: &str,
    numbers: &[u64],
    fields: impl IntoIterator<Item = &'a [u8]>,
) -> Vec<u8> {
    let mut bytes = label.as_bytes().to_vec();
    bytes.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    for field in fields {
        bytes.extend_from_slice(&(field.len() as u64).to_be_bytes());
        bytes.extend_from_slice(field);
    }
    bytes
}

/// Returns the SHA-256 digest of `bytes`.
pub fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

/// Encodes a hash, key or signature as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Decodes hexadecimal text.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok()
}
