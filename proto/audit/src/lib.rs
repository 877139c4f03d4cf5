//! The audit log's hash chain, checkpoints, export format and verification.
//!
//! Each entry's hash covers the entry and the hash before it, so the last hash commits to the whole
//! log. A checkpoint signs that hash together with the start of a range, which exposes a cut at
//! either end. The encodings are released formats: `docs/audit.md` specifies them.

mod chain;
mod checkpoint;

pub use chain::{GENESIS, entry_hash, hex, sha256};
pub use checkpoint::{Signer, is_signed_by};
