//! The audit log's hash chain, checkpoints, export format and verification.
//!
//! Each entry's hash covers the entry and the hash before it, so the last hash commits to the whole
//! log. A checkpoint signs that hash together with the start of a range, which exposes a cut at
//! either end. The encodings are released formats: `docs/operating/audit.md` specifies them.

mod chain;
mod checkpoint;
pub mod csv;
pub mod export;
mod verify;

pub use chain::{GENESIS, entry_hash, from_hex, hex, sha256};
pub use checkpoint::Signer;
pub use verify::{Flaw, Verified, Verifier};

#[cfg(test)]
mod tests;
