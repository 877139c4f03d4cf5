//! The link between a client and a node: one QUIC connection with mutual TLS and many streams.
//!
//! Where UDP is blocked the QUIC packets are tunnelled over TCP, and nodes that cannot be dialled
//! are reached through a [`relay`]. Identities and TLS configuration come from `towline-rpc`.

#[doc(hidden)]
mod compat;
pub mod congestion;
pub mod endpoint;
pub mod relay;
pub mod stream;
mod tcp_fallback;

#[doc(hidden)]
pub use compat::*;
