//! Checksum offload for the TCP segments that the workload receives, as a virtio network card has.
//!
//! Such a segment carries only the checksum of its pseudo-header. The kernel trusts it without
//! reading the data, and can still rewrite and forward it, for example to a container.

use smoltcp::wire::{IpProtocol, Ipv4Packet, Ipv6Packet};

/// The length of `struct virtio_net_hdr`, which precedes each packet. All zeros mean no offload.
pub(super) const HEADER_LEN: usize = 10;
const NEEDS_CHECKSUM: u8 = 1;
/// The offset of the checksum in a TCP header.
const CHECKSUM_OFFSET: u16 = 16;

/// Stores the partial checksum in a TCP segment, and returns its header; `None` if it is malformed.
pub(super) fn prepare(packet: &mut [u8]) -> Option<[u8; HEADER_LEN]> {
    let (addresses, start) = match packet.first()? >> 4 {
        4 => (12..20, Ipv4Packet::new_checked(&*packet).ok()?.header_len().into()),
        _ => (8..40, u16::try_from(Ipv6Packet::new_checked(&*packet).ok()?.header_len()).ok()?),
    };
    let length = u16::try_from(packet.len()).ok()?;
    let words = packet[addresses].as_chunks().0.iter().map(|word| u16::from_be_bytes(*word));
    let sum = words.chain([u8::from(IpProtocol::Tcp).into(), length - start]).fold(0, add);
    let field = packet.get_mut(usize::from(start + CHECKSUM_OFFSET)..)?.first_chunk_mut()?;
    *field = sum.to_be_bytes();
    let mut header = [0; HEADER_LEN];
    header[0] = NEEDS_CHECKSUM;
    header[6..8].copy_from_slice(&start.to_ne_bytes());
    header[8..].copy_from_slice(&CHECKSUM_OFFSET.to_ne_bytes());
    Some(header)
}

/// Adds in ones' complement.
fn add(sum: u16, word: u16) -> u16 {
    let (sum, carry) = sum.overflowing_add(word);
    sum + u16::from(carry)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;
    use smoltcp::phy::ChecksumCapabilities;
    use smoltcp::wire::{IpAddress, IpRepr, TcpPacket};

    use super::*;

    proptest! {
        #[test]
        fn completing_the_checksum_gives_a_valid_segment(
            [from, to] in prop_oneof![
                any::<[Ipv4Addr; 2]>().prop_map(|pair| pair.map(IpAddress::Ipv4)),
                any::<[Ipv6Addr; 2]>().prop_map(|pair| pair.map(IpAddress::Ipv6)),
            ],
            segment in prop::collection::vec(any::<u8>(), 20..300),
        ) {
            let ip = IpRepr::new(from, to, IpProtocol::Tcp, segment.len(), 64);
            let mut packet = [vec![0; ip.header_len()], segment].concat();
            ip.emit(&mut packet[..], &ChecksumCapabilities::default());
            let header = prepare(&mut packet).unwrap();
            let field = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
            let segment = &mut packet[field(6)..];
            let word = |pair: &[u8]| u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]);
            let sum = segment.chunks(2).map(word).fold(0, add);
            segment[field(8)..][..2].copy_from_slice(&(!sum).to_be_bytes());
            prop_assert!(TcpPacket::new_unchecked(segment).verify_checksum(&from, &to));
        }
    }
}
