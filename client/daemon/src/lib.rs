//! The laptop's background process, one per user: it holds what must go on between two `tow`s, so
//! that the second one finds a warm link and a ticket.
//!
//! Reading order: `place.rs` (where its socket is), `client.rs` (how `tow` reaches and starts it),
//! `server.rs` (accepting, idleness, leaving), `request.rs` (one stream from open to end),
//! `clusters.rs`, `tickets.rs`, `links.rs`, `ports.rs` (what listens on the laptop), `folders.rs`
//! (what is kept alike with a sandbox), `lent.rs` (this machine's system as an image elsewhere). It
//! decides nothing about sandboxes and keeps no state that its death would lose: streams are taken up
//! again by their two ends, all else from files.

pub mod client;
mod clusters;
mod descriptors;
mod folders;
mod host_image;
mod ports;
pub mod runtime_dir;
mod server;
pub mod tcp;

pub use server::run;

/// What `tow` and its daemon compare: another version is asked to leave and replaced.
/// The number grows with whatever the daemon does differently.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "+3");

/// Name of the host image's manifest in a sandbox's state directory.
pub const MANIFEST: &str = "local.manifest";

/// Formats a port of a sandbox: `80`, or `53/udp`.
pub fn port_label(port: u32, udp: bool) -> String {
    if udp { format!("{port}/udp") } else { port.to_string() }
}
