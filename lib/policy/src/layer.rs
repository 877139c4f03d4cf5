//! The `[egress]` rules of one document, indexed so that a decision costs one map lookup per label
//! of a name or per prefix length in use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::host::{Form, Host, carried_addresses};
use crate::http::HttpRules;
use crate::pattern::{ANY_PORT, Hosts, Pattern};

/// All rules that have the same pattern.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) pattern: Pattern,
    pub(crate) deny: bool,
    pub(crate) ask: bool,
    pub(crate) allow: bool,
    pub(crate) http: HttpRules,
    /// For an allowance: the time at which it ends.
    pub(crate) until_ms: u64,
}

/// The entries for one set of hosts, by port.
type Ports = BTreeMap<u16, Entry>;

/// Rules by pattern.
#[derive(Debug, Clone, Default)]
pub(crate) struct Layer {
    names: BTreeMap<String, Ports>,
    domains: BTreeMap<String, Ports>,
    ranges: BTreeMap<IpNet, Ports>,
    prefix_lengths: BTreeSet<u8>,
    any: Ports,
}

impl Layer {
    /// Returns the entry of a pattern, adding an empty one if needed.
    pub(crate) fn entry(&mut self, pattern: Pattern) -> &mut Entry {
        let ports = match &pattern.hosts {
            Hosts::Name(name) => self.names.entry(name.clone()).or_default(),
            Hosts::Below(domain) => self.domains.entry(domain.clone()).or_default(),
            Hosts::Range(range) => {
                self.prefix_lengths.insert(range.prefix_len());
                self.ranges.entry(*range).or_default()
            }
            Hosts::Any => &mut self.any,
        };
        ports.entry(pattern.port).or_insert_with(|| Entry {
            pattern,
            deny: false,
            ask: false,
            allow: false,
            http: HttpRules::default(),
            until_ms: 0,
        })
    }

    /// Returns the entries that match a destination, the most specific first.
    pub(crate) fn matching(&self, host: &Host, port: u16) -> Vec<&Entry> {
        self.for_host(host).into_iter().flat_map(|ports| on_port(ports, port)).collect()
    }

    /// Returns all entries except those for `*`.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        let hosts = self.names.values().chain(self.domains.values()).chain(self.ranges.values());
        hosts.flat_map(Ports::values)
    }

    /// Returns whether a name has a rule other than `allow`.
    pub(crate) fn restricts_names(&self) -> bool {
        let mut entries = self.names.values().chain(self.domains.values()).flat_map(Ports::values);
        entries.any(|entry| entry.deny || entry.ask || !entry.allow)
    }

    /// Returns the port of each entry for a host.
    pub(crate) fn ports(&self, host: &Host) -> impl Iterator<Item = u16> {
        self.for_host(host).into_iter().flat_map(|ports| ports.keys().copied())
    }

    /// Returns a `deny` range that contains an address, in any form that a gateway may give it.
    pub(crate) fn denied_range(&self, address: IpAddr, port: u16) -> Option<&Entry> {
        let carried = carried_addresses(address).into_iter().map(IpAddr::V4);
        let ranges = [address].into_iter().chain(carried).flat_map(|form| self.for_address(form));
        ranges.flat_map(|ports| on_port(ports, port)).find(|entry| entry.deny)
    }

    fn for_host(&self, host: &Host) -> Vec<&Ports> {
        let mut matches: Vec<&Ports> = match &host.0 {
            Form::Name(name) => {
                let parents = name.match_indices('.').map(|(at, _)| &name[at + 1..]);
                let domains = parents.filter_map(|parent| self.domains.get(parent));
                self.names.get(name).into_iter().chain(domains).collect()
            }
            Form::Address(address) => self.for_address(*address).collect(),
        };
        matches.push(&self.any);
        matches
    }

    fn for_address(&self, address: IpAddr) -> impl Iterator<Item = &Ports> {
        let lengths = self.prefix_lengths.iter().rev();
        lengths
            .filter_map(move |length| self.ranges.get(&IpNet::new(address, *length).ok()?.trunc()))
    }
}

/// Returns the entry for a port, and then the entry for all ports.
fn on_port(ports: &Ports, port: u16) -> impl Iterator<Item = &Entry> {
    let exact = if port == ANY_PORT { None } else { ports.get(&port) };
    exact.into_iter().chain(ports.get(&ANY_PORT))
}
