//! Tests of the public API.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod keys;
mod released;
mod values;
