//! The two transports of MCP: standard input and output, and streamable HTTP on loopback.

mod http;
mod stdio;

pub use http::{InvalidToken, PATH, Token, http, without_delay};
pub use stdio::{TransportError, stdio};

/// Maximum size of one message in bytes.
pub const MESSAGE_MAX: usize = 4 << 20;
