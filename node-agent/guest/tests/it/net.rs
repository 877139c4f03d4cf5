//! Tests the guest's network against a fake node: over a fake device and, as root, over a real TUN
//! device with the host's TCP stack as the workload.
#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "tests panic on failure and print skip reasons"
)]

mod node;
mod tun;
mod wire;
