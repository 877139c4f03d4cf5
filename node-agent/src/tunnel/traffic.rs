//! Total traffic of all links, open and closed, summed from QUIC's statistics.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use towline_link::endpoint::LinkConnection;

/// Bytes in each direction, including QUIC's packet overhead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bytes {
    /// Bytes from clients and other nodes.
    pub received: u64,
    /// Bytes to clients and other nodes.
    pub sent: u64,
}

/// The traffic counters of this node's links.
#[derive(Debug, Default)]
pub(super) struct Traffic(Mutex<Links>);

#[derive(Debug, Default)]
struct Links {
    ended: Bytes,
    open: BTreeMap<u64, LinkConnection>,
    numbers: u64,
}

/// Tracks an open link. On drop, adds the link's final counts to the total.
#[derive(Debug)]
pub(super) struct TrackedLink<'a> {
    all: &'a Traffic,
    number: u64,
}

impl Traffic {
    pub(super) fn count(&self, link: LinkConnection) -> TrackedLink<'_> {
        let mut links = self.lock();
        links.numbers += 1;
        let number = links.numbers;
        links.open.insert(number, link);
        TrackedLink { all: self, number }
    }

    /// Returns the totals so far.
    pub(super) fn bytes(&self) -> Bytes {
        let links = self.lock();
        links.open.values().fold(links.ended, add)
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.0.lock()
    }
}

impl Drop for TrackedLink<'_> {
    fn drop(&mut self) {
        let mut links = self.all.lock();
        if let Some(link) = links.open.remove(&self.number) {
            links.ended = add(links.ended, &link);
        }
    }
}

fn add(sum: Bytes, link: &LinkConnection) -> Bytes {
    let stats = link.stats();
    Bytes { received: sum.received + stats.udp_rx.bytes, sent: sum.sent + stats.udp_tx.bytes }
}
