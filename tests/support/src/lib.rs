//! Helpers shared by the tests of several crates.

#[cfg(feature = "rpc")]
pub mod certificates;
#[cfg(feature = "rpc")]
pub mod control_plane;
pub mod file_systems;
/// The `ControlPlane` service with default methods, from `build.rs`.
#[cfg(feature = "rpc")]
#[allow(clippy::all, clippy::pedantic, missing_docs, unused_qualifications)]
pub mod generated {
    include!(concat!(env!("OUT_DIR"), "/towline.v1.rs"));
}

use std::fs::read_to_string;

/// Returns whether a test may try forbidden addresses: its network namespace must have no route
/// out, so that a broken guard reaches nothing. Prints a `SKIPPED` line otherwise.
///
/// nextest provides such a namespace through `tests/setup/offline.sh`.
#[expect(clippy::print_stderr, reason = "skips are collected from the test output")]
pub fn is_offline() -> bool {
    // The IPv4 table has a header line. The IPv6 table is absent on a kernel without IPv6.
    let no_ipv4 =
        read_to_string("/proc/thread-self/net/route").is_ok_and(|table| table.lines().count() <= 1);
    let ipv6_routes = read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default();
    let no_ipv6 = ipv6_routes.lines().all(|row| row.ends_with(" lo"));

    if !(no_ipv4 && no_ipv6) {
        eprintln!("SKIPPED: forbidden addresses are tried only by nextest, as root");
    }
    no_ipv4 && no_ipv6
}
