//! Tests of the public API.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod environment;
mod keys;
mod released;
mod values;
