//! Maps addresses to DNS names. An address stands for one name and is never reassigned, so the node
//! can decide each connection by name, and a program that caches one never reaches a different host.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::addresses::{self, AddressKind, NAMES_FIRST, NAMES_MAX};

/// Longest name, as text without its final dot.
pub(super) const NAME_MAX: usize = 253;

/// The successfully resolved names, numbered in order of first lookup.
#[derive(Debug, Default)]
pub(super) struct Names {
    by_number: Vec<Arc<str>>,
    by_name: HashMap<Arc<str>, u32>,
    /// The real addresses that stand for a name, each with the name's number.
    by_real_address: HashMap<IpAddr, u32>,
}

impl Names {
    /// Returns the number of a lower-case name, assigning one if needed. Returns `None` if the
    /// table is full.
    pub(super) fn bind(&mut self, name: &str) -> Option<u32> {
        if let Some(number) = self.by_name.get(name) {
            return Some(*number);
        }
        if self.by_number.len() >= NAMES_MAX {
            return None;
        }
        let number = NAMES_FIRST + u32::try_from(self.by_number.len()).ok()?;
        let name: Arc<str> = name.into();
        self.by_number.push(Arc::clone(&name));
        self.by_name.insert(name, number);
        Some(number)
    }

    /// Lets a real address stand for the name with this number. Returns `false` if it stands for
    /// another name, or if the table is full.
    pub(super) fn claim(&mut self, address: IpAddr, number: u32) -> bool {
        if let Some(holder) = self.by_real_address.get(&address) {
            return *holder == number;
        }
        if self.by_real_address.len() >= NAMES_MAX
            || addresses::classify(address) != AddressKind::Real
        {
            return false;
        }

        self.by_real_address.insert(address, number);
        true
    }

    /// Returns the name that an address stands for.
    pub(super) fn name_at(&self, address: IpAddr) -> Option<Arc<str>> {
        match addresses::classify(address) {
            AddressKind::Name(number) | AddressKind::PublicName(number) => self.name(number),
            AddressKind::Real => self.name(*self.by_real_address.get(&address)?),
            AddressKind::Resolver => None,
        }
    }

    /// Returns the name with this number.
    pub(super) fn name(&self, number: u32) -> Option<Arc<str>> {
        let index = usize::try_from(number.checked_sub(NAMES_FIRST)?).ok()?;
        self.by_number.get(index).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_stable_and_never_reused() {
        let mut names = Names::default();
        let first = names.bind("a.example").unwrap();
        assert_eq!(names.bind("b.example"), Some(first + 1));
        assert_eq!(names.bind("a.example"), Some(first));
        for index in 2..NAMES_MAX {
            assert!(names.bind(&format!("n{index}.example")).is_some());
        }
        assert_eq!(names.bind("one-more.example"), None, "no address is used twice");
        assert_eq!(names.bind("b.example"), Some(first + 1));
        assert_eq!(names.name(first).as_deref(), Some("a.example"));
        assert_eq!(names.name(first - 1), None);
        assert_eq!(names.name(u32::MAX), None);
    }
}
