//! Async adaptors for the sans-IO framing and multiplexer, used at both ends of every stream.
//!
//! `towline-link` and the guest agent share this crate, so it may depend on tokio but not on QUIC,
//! TLS or gRPC.

mod archive;
#[doc(hidden)]
mod compat;
mod framed;
mod listener;
mod loopback;
mod mux;
mod pipe;
mod port;
mod readiness;
mod requests;
mod splice;

pub use archive::{ArchiveReader, ArchiveWriter, archive_reader, archive_writer};
#[doc(hidden)]
pub use compat::*;
pub use framed::{FrameReader, FrameWriter};
pub use listener::{Accept, LinkListener};
pub use loopback::Loopback;
pub use mux::{GuestSession, GuestSessions, Incoming, MuxDriver, MuxHandle, MuxRecv, MuxSend};
pub use pipe::{Attachment, DetachReason, MemoryBudget, Pipe, Socket};
pub use port::Port;
pub use readiness::ReadinessNotifier;
pub use requests::serve_requests;
#[doc(hidden)] // internal
pub use splice::copy_to_end;
pub use splice::splice;
pub use towline_proto::mux::preamble::{Marker, Nonce};
pub use towline_proto::mux::{MuxError, Priority};
