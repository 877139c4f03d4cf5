//! The audit log's hash chain, checkpoints, export format and verification.
