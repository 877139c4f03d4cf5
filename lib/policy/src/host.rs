//! Destinations in canonical form, so that no spelling of a host escapes the rules for it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum length in bytes of a name and of one label (RFC 1035).
const NAME_MAX: usize = 253;
const LABEL_MAX: usize = 63;

/// A host name in lower case without a trailing dot, or an IP address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub(crate) Form);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Form {
    Name(String),
    Address(IpAddr),
}

/// The error for a text that is neither a host name nor an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected an IP address or a host name (labels of 1 to {LABEL_MAX} ASCII letters, digits, `-` \
     or `_`, at most {NAME_MAX} bytes)"
)]
pub struct HostError;

impl Host {
    /// Parses a name or an address. Every form that resolvers read as an address becomes that
    /// address: `[::1]`, `::ffff:127.0.0.1`, `0x7f.1` and `2130706433`.
    pub fn parse(text: &str) -> Result<Self, HostError> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(address) = bare.parse::<Ipv6Addr>() {
            return Ok(IpAddr::V6(address).into());
        }

        let text = text.strip_suffix('.').unwrap_or(text);
        if text.len() > NAME_MAX || !text.split('.').all(is_label) {
            return Err(HostError);
        }
        let name = text.to_ascii_lowercase();
        Ok(numeric_address(&name).map_or(Self(Form::Name(name)), |v4| IpAddr::V4(v4).into()))
    }

    /// Returns the name, unless the host is an address.
    pub fn name(&self) -> Option<&str> {
        match &self.0 {
            Form::Name(name) => Some(name),
            Form::Address(_) => None,
        }
    }

    /// Returns the address, unless the host is a name.
    pub fn address(&self) -> Option<IpAddr> {
        match self.0 {
            Form::Name(_) => None,
            Form::Address(address) => Some(address),
        }
    }
}

impl From<IpAddr> for Host {
    fn from(address: IpAddr) -> Self {
        Self(Form::Address(address.to_canonical()))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Form::Name(name) => f.write_str(name),
            Form::Address(address) => address.fmt(f),
        }
    }
}

fn is_label(label: &str) -> bool {
    (1..=LABEL_MAX).contains(&label.len())
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Parses an address as `inet_aton` does: up to four decimal, octal or hexadecimal numbers, of which
/// the last fills the remaining bytes.
fn numeric_address(text: &str) -> Option<Ipv4Addr> {
    let numbers: Vec<u32> = text.split('.').map(address_number).collect::<Option<_>>()?;
    if numbers.len() > 4 {
        return None;
    }
    let (last, leading) = numbers.split_last()?;

    // The last number must leave the bytes of the leading ones free.
    let mut octets = last.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(leading) {
        if *octet != 0 {
            return None;
        }
        *octet = u8::try_from(*number).ok()?;
    }
    Some(octets.into())
}

/// Parses one number of an address, with C's prefixes for hexadecimal and octal.
fn address_number(part: &str) -> Option<u32> {
    match part.strip_prefix("0x") {
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None => u32::from_str_radix(part, if part.starts_with('0') { 8 } else { 10 }).ok(),
    }
}

/// Returns the IPv4 addresses that an IPv6 address embeds, to which a gateway might translate it:
/// mapped, compatible, NAT64, 6to4, Teredo and ISATAP addresses.
pub fn carried_addresses(address: IpAddr) -> Vec<Ipv4Addr> {
    let IpAddr::V6(address) = address else { return Vec::new() };
    let segments = address.segments();
    let mut carried = Vec::new();

    let is_mapped_or_compatible =
        segments[..5] == [0; 5] && (segments[5] == 0 || segments[5] == 0xffff);
    let is_translated = segments[..4] == [0, 0, 0, 0] && segments[4] == 0xffff && segments[5] == 0;
    let is_nat64 = (segments[0], segments[1]) == (0x64, 0xff9b);
    if is_mapped_or_compatible || is_translated || is_nat64 {
        carried.push(embedded_at(address, 12));
    }

    let is_6to4 = segments[0] == 0x2002;
    if is_6to4 {
        carried.push(embedded_at(address, 2));
    }

    // Teredo has the server's address, and the client's with all bits inverted.
    let is_teredo = (segments[0], segments[1]) == (0x2001, 0);
    if is_teredo {
        carried.push(embedded_at(address, 4));
        carried.push(Ipv4Addr::from_bits(!embedded_at(address, 12).to_bits()));
    }

    let is_isatap = segments[4] & !0x0200 == 0 && segments[5] == 0x5efe;
    if is_isatap {
        carried.push(embedded_at(address, 12));
    }
    carried
}

/// Reads an IPv4 address from the four bytes at an offset.
fn embedded_at(address: Ipv6Addr, offset: usize) -> Ipv4Addr {
    let octets = address.octets();
    Ipv4Addr::new(octets[offset], octets[offset + 1], octets[offset + 2], octets[offset + 3])
}
