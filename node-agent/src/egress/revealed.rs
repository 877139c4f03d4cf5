//! The real addresses that a sandbox has received for names.
//!
//! A connection arrives with its name, which the node resolves again. If the name has several
//! addresses, the one that the program has seen is tried first.

use std::collections::HashSet;
use std::net::IpAddr;

use parking_lot::Mutex;

/// Maximum addresses per sandbox. They are only a preference, so a full set is emptied.
const ADDRESSES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Revealed(Mutex<HashSet<IpAddr>>);

impl Revealed {
    /// Chooses the one of a name's addresses that the sandbox receives.
    pub(super) fn choose(&self, mut addresses: Vec<IpAddr>) -> Option<IpAddr> {
        self.put_first(&mut addresses);
        let address = *addresses.first()?;

        let mut revealed = self.0.lock();
        if revealed.len() >= ADDRESSES_MAX {
            revealed.clear();
        }
        revealed.insert(address);
        Some(address)
    }

    /// Moves the revealed addresses to the front, and otherwise keeps the resolver's order.
    pub(super) fn put_first(&self, addresses: &mut [IpAddr]) {
        let revealed = self.0.lock();
        addresses.sort_by_key(|address| !revealed.contains(address));
    }
}
