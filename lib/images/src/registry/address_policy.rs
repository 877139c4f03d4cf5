//! Restricts the addresses that a pull or push connects to, to prevent server-side request forgery.
//!
//! The user names a registry, and the registry names further hosts (token services, blob stores).
//! Either could otherwise direct the node at services that only the node can reach. Link-local,
//! metadata, multicast and reserved addresses are always refused, and no hop may be more private
//! than the registry that the user named.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// Class of an address, ordered from public to most private.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    /// The public internet.
    Public,
    /// Private, shared or unique local ranges.
    Private,
    /// This machine.
    Loopback,
}

/// Policy for registries on private and loopback addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrivateRegistries {
    /// All are allowed. For a node on the user's own machine.
    Any,
    /// Only the listed ones, as `host` or `host:port`, are allowed. For a shared node.
    Only(Vec<String>),
    /// Like `Only`, with further ranges that count as private.
    OnlyWithRanges {
        /// As in `Only`.
        registries: Vec<String>,
        /// The ranges.
        ranges: Vec<IpNet>,
    },
}

impl PrivateRegistries {
    /// Returns whether the registry `host:port` is allowed to have a private address.
    pub(crate) fn allows(&self, host: &str, port: u16) -> bool {
        match self {
            PrivateRegistries::Any => true,
            PrivateRegistries::Only(list)
            | PrivateRegistries::OnlyWithRanges { registries: list, .. } => {
                list.iter().any(|known| known == host || *known == format!("{host}:{port}"))
            }
        }
    }

    /// Like [`class`], with the operator's ranges.
    pub(crate) fn class(&self, address: IpAddr) -> Option<Class> {
        let class = class(address)?;
        let PrivateRegistries::OnlyWithRanges { ranges, .. } = self else { return Some(class) };

        let embedded = match address {
            IpAddr::V6(v6) => embedded_v4(v6).map(IpAddr::V4),
            IpAddr::V4(_) => None,
        };
        let mut forms = std::iter::once(address).chain(embedded);
        let is_named = forms.any(|form| ranges.iter().any(|range| range.contains(&form)));
        Some(if is_named { class.max(Class::Private) } else { class })
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Class::Public => "public",
            Class::Private => "private",
            Class::Loopback => "loopback",
        })
    }
}

/// Returns the class of an address, or `None` if the address is always refused.
pub(crate) fn class(address: IpAddr) -> Option<Class> {
    match address {
        IpAddr::V4(v4) => class_v4(v4),
        IpAddr::V6(v6) => class_v6(v6),
    }
}

fn class_v4(address: Ipv4Addr) -> Option<Class> {
    match address.octets() {
        // Cloud services that respond to any local process: Alibaba's and Azure's.
        [100, 100, 100, 200] | [168, 63, 129, 16] => None,
        [127, ..] => Some(Class::Loopback),
        [10, ..] | [192, 168, ..] => Some(Class::Private),
        [172, second, ..] if second & 0xf0 == 16 => Some(Class::Private),
        // The internal Services of a GKE cluster.
        [34, 118, 224..=239, _] => Some(Class::Private),
        // Shared address space (RFC 6598), benchmarking (RFC 2544).
        [100, second, ..] if second & 0xc0 == 64 => Some(Class::Private),
        [198, 18 | 19, ..] => Some(Class::Private),
        // This network, link-local with the metadata services, IETF assignments, documentation,
        // 6to4 relays, multicast and reserved.
        [0, ..] | [169, 254, ..] | [192, 0, 0 | 2, _] | [192, 88, 99, _] => None,
        [198, 51, 100, _] | [203, 0, 113, _] | [224..=255, ..] => None,
        _ => Some(Class::Public),
    }
}

fn class_v6(address: Ipv6Addr) -> Option<Class> {
    if address == Ipv6Addr::LOCALHOST {
        return Some(Class::Loopback);
    }
    if let Some(embedded) = embedded_v4(address) {
        return class_v4(embedded);
    }

    match address.segments() {
        [0x64, 0xff9b, 1, ..] => None,
        // Amazon's metadata service; Teredo and other IETF assignments; documentation.
        [0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254] => None,
        [0x2001, 0..0x200, ..] | [0x2001, 0xdb8, ..] | [0x3fff, 0..0x1000, ..] => None,
        [first, ..] if first & 0xfe00 == 0xfc00 => Some(Class::Private),
        [first, ..] if first & 0xe000 == 0x2000 => Some(Class::Public),
        _ => None,
    }
}

/// Returns the IPv4 address in an IPv6 one that is mapped, translated (RFC 6052) or 6to4.
fn embedded_v4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low]
        | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => Some(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low))),
        _ => None,
    }
}

/// Returns whether a host name denotes this machine without a DNS lookup.
pub(crate) fn is_local_name(host: &str) -> bool {
    host == "localhost" || host.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operators_range_is_private_in_every_form() {
        let ranges = vec!["8.8.0.0/16".parse().unwrap(), "169.254.0.0/16".parse().unwrap()];
        let policy = PrivateRegistries::OnlyWithRanges { registries: Vec::new(), ranges };
        let class = |text: &str| policy.class(text.parse().unwrap());

        for text in ["8.8.8.8", "::ffff:8.8.8.8", "64:ff9b::808:808", "2002:808:808::1"] {
            assert_eq!(class(text), Some(Class::Private), "{text}");
        }
        assert_eq!((class("8.9.0.1"), class("169.254.0.1")), (Some(Class::Public), None));
    }

    #[test]
    fn classifies_address_ranges() {
        let cases: [(Option<Class>, &[&str]); 4] = [
            (Some(Class::Public), &["8.8.8.8", "172.32.0.1", "100.128.0.1", "2606:4700::1"]),
            (
                Some(Class::Private),
                &[
                    "10.0.0.1",
                    "172.16.0.1",
                    "172.31.255.255",
                    "192.168.1.1",
                    "100.64.0.1",
                    "34.118.224.0",
                    "34.118.239.255",
                    "fd00::1",
                ],
            ),
            (Some(Class::Loopback), &["127.0.0.1", "127.9.9.9", "::1"]),
            (
                None,
                &[
                    "0.0.0.0",
                    "169.254.169.254",
                    "224.0.0.1",
                    "255.255.255.255",
                    "240.0.0.1",
                    "192.0.2.1",
                    "198.51.100.7",
                    "203.0.113.9",
                    "168.63.129.16",
                    "100.100.100.200",
                    "::",
                    "fe80::1",
                    "ff02::1",
                    "fec0::1",
                    "2001:db8::1",
                    "2001::1",
                    "fd00:ec2::254",
                    "::7f00:1",
                    "64:ff9b:1::1",
                ],
            ),
        ];
        for (expected, addresses) in cases {
            for address in addresses {
                assert_eq!(class(address.parse().unwrap()), expected, "{address}");
            }
        }
    }

    #[test]
    fn embedded_ipv4_determines_the_class() {
        for (text, expected) in [
            ("::ffff:127.0.0.1", Some(Class::Loopback)),
            ("::ffff:169.254.169.254", None),
            ("::ffff:10.0.0.1", Some(Class::Private)),
            ("64:ff9b::169.254.169.254", None),
            ("64:ff9b::10.0.0.1", Some(Class::Private)),
            ("2002:7f00:1::", Some(Class::Loopback)),
            ("::ffff:8.8.8.8", Some(Class::Public)),
        ] {
            assert_eq!(class(text.parse().unwrap()), expected, "{text}");
        }
    }

    #[test]
    fn private_registries_match_by_host_and_port() {
        let only = PrivateRegistries::Only(vec!["registry.corp".into(), "10.0.0.5:5000".into()]);
        assert!(only.allows("registry.corp", 443));
        assert!(only.allows("10.0.0.5", 5000));
        assert!(!only.allows("10.0.0.5", 22));
        assert!(PrivateRegistries::Any.allows("127.0.0.1", 5000));
    }
}
