//! The guest's network stack. All outbound packets of the workload arrive on a TUN device, and each
//! TCP connection, UDP flow and DNS query becomes a stream to the node.
//!
//! Suggested reading order: `network` dispatches packets and owns the tables, `tcp` and `udp` relay
//! one connection or flow each, `egress` opens streams to the node, and `resolver` serves DNS.
//! `connection`, `packet`, `dns` and `names` are sans-IO.
//!
//! Invariants: no reply appears to come from outside unless the node confirmed it, and memory is
//! bounded whatever the workload sends.

mod addresses;
mod connection;
mod device;
mod dns;
mod egress;
mod flow;
mod names;
mod netlink;
mod network;
mod packet;
mod resolver;
mod tcp;
mod udp;

#[doc(hidden)]
pub mod fuzzing;

pub use addresses::{OWN_V4, OWN_V6, RESOLVER_V4, RESOLVER_V6};
pub use device::Tun;
pub use network::{Network, Wire};

use std::io;

/// Creates the network in the caller's network namespace. Packets are handled only while
/// [`Network::run`] is polled, and leave the guest only once there is a session with the node.
pub fn start() -> io::Result<Network> {
    Ok(Network::new(Box::new(Tun::create()?)))
}
