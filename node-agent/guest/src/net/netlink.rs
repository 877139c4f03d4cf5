//! The rtnetlink requests that configure the network device: MTU, link state, addresses and routes.
//! Each is one message followed by its acknowledgement.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::addresses::{OWN_V4, OWN_V6, RESOLVER_V4};
use super::packet::PACKET_MAX;

const NLMSG_ERROR: u16 = 2;
const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
/// REQUEST and ACK.
const CHANGE: u16 = 0x05;
/// With CREATE and REPLACE.
const PUT: u16 = 0x505;
const IFLA_MTU: u16 = 4;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_F_NODAD: u8 = 2;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTNH_F_ONLINK: u32 = 4;
const INET: u8 = 2;
const INET6: u8 = 10;
const IFF_UP: u32 = 1;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_BOOT: u8 = 3;
const RT_SCOPE_UNIVERSE: u8 = 0;
const RT_SCOPE_LINK: u8 = 253;
const RTN_UNICAST: u8 = 1;

/// A netlink socket for configuring one device.
#[derive(Debug)]
pub(super) struct Netlink {
    socket: OwnedFd,
    device: u32,
}

impl Netlink {
    /// Finds the device.
    pub(super) fn open(device: &str) -> io::Result<Self> {
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let any = rustix::net::socket_with(
            AddressFamily::UNIX,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let device = rustix::net::netdevice::name_to_index(&any, device)?;
        Ok(Self { socket, device })
    }

    /// Sets the device's MTU, brings it up and adds its addresses and routes.
    pub(super) fn set_up(&mut self) -> io::Result<()> {
        let mtu = u32::try_from(PACKET_MAX).unwrap_or(u32::MAX).to_ne_bytes();
        self.request(RTM_NEWLINK, CHANGE, &self.link(0), &[(IFLA_MTU, &mtu)])?;

        // Disable the link-local address to avoid router solicitations. This fails on a kernel
        // without IPv6, which then gets no IPv6 address.
        let mode = attribute(IFLA_INET6_ADDR_GEN_MODE, &[IN6_ADDR_GEN_MODE_NONE]);
        let family = attribute(INET6.into(), &mode);
        let has_v6 =
            self.request(RTM_NEWLINK, CHANGE, &self.link(0), &[(IFLA_AF_SPEC, &family)]).is_ok();

        self.request(RTM_NEWLINK, CHANGE, &self.link(IFF_UP), &[])?;
        self.add(OWN_V4.into())?;
        if has_v6 {
            match self.add(OWN_V6.into()) {
                // IPv6 is disabled in this network namespace.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::ACCESS) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Adds an address and the default route of its family.
    fn add(&mut self, address: IpAddr) -> io::Result<()> {
        // Skip duplicate address detection: there are no other hosts on the link.
        let (family, octets, flags) = match address {
            IpAddr::V4(address) => (INET, address.octets().to_vec(), 0),
            IpAddr::V6(address) => (INET6, address.octets().to_vec(), IFA_F_NODAD),
        };
        let whole = u8::try_from(octets.len() * 8).unwrap_or(0);
        let mut body = vec![family, whole, flags, 0];
        body.extend(self.device.to_ne_bytes());
        self.request(RTM_NEWADDR, PUT, &body, &[(IFA_LOCAL, &octets), (IFA_ADDRESS, &octets)])?;

        let device = self.device.to_ne_bytes();
        let gateway = RESOLVER_V4.octets();
        let mut attributes = vec![(RTA_OIF, &device[..])];
        let mut scope = RT_SCOPE_LINK;
        let mut route_flags = 0;
        if address.is_ipv4() {
            // The device needs no gateway, but scripts for containers read it from `ip route`.
            attributes.push((RTA_GATEWAY, &gateway[..]));
            scope = RT_SCOPE_UNIVERSE;
            route_flags = RTNH_F_ONLINK;
        }

        let mut route = vec![family, 0, 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, scope, RTN_UNICAST];
        route.extend(route_flags.to_ne_bytes());
        self.request(RTM_NEWROUTE, PUT, &route, &attributes)
    }

    /// `struct ifinfomsg`.
    fn link(&self, flags: u32) -> Vec<u8> {
        let mut body = vec![0; 4];
        body.extend(self.device.to_ne_bytes());
        body.extend(flags.to_ne_bytes());
        body.extend(flags.to_ne_bytes());
        body
    }

    fn request(
        &self,
        kind: u16,
        flags: u16,
        body: &[u8],
        attributes: &[(u16, &[u8])],
    ) -> io::Result<()> {
        let mut payload = body.to_vec();
        for (kind, data) in attributes {
            payload.extend(attribute(*kind, data));
        }

        let mut message = u32::try_from(16 + payload.len()).unwrap_or(0).to_ne_bytes().to_vec();
        message.extend(kind.to_ne_bytes());
        message.extend(flags.to_ne_bytes());
        // Sequence number and port id are zero: only one request is in flight.
        message.extend([0; 8]);
        message.extend(payload);

        rustix::net::send(&self.socket, &message, SendFlags::empty())?;
        let mut answer = [0; 4096];
        let (len, _) = rustix::net::recv(&self.socket, &mut answer[..], RecvFlags::empty())?;
        acknowledged(&answer[..len])
    }
}

fn unexpected_response() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected netlink response")
}

/// Reads an acknowledgement: a header, and an error number that is negative or zero.
fn acknowledged(answer: &[u8]) -> io::Result<()> {
    let kind = answer.get(4..6).and_then(|kind| kind.try_into().ok()).map(u16::from_ne_bytes);
    let error = answer.get(16..20).and_then(|error| error.try_into().ok()).map(i32::from_ne_bytes);
    match (kind, error) {
        (Some(NLMSG_ERROR), Some(0)) => Ok(()),
        (Some(NLMSG_ERROR), Some(error)) => {
            Err(io::Error::from_raw_os_error(error.checked_neg().ok_or_else(unexpected_response)?))
        }
        _ => Err(unexpected_response()),
    }
}

/// `struct rtattr` and its data, padded.
fn attribute(kind: u16, data: &[u8]) -> Vec<u8> {
    let mut bytes = u16::try_from(4 + data.len()).unwrap_or(0).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(data);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_are_parsed() {
        let answer = |error: i32| {
            let mut bytes = vec![36, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            bytes.extend(error.to_ne_bytes());
            bytes
        };
        assert!(acknowledged(&answer(0)).is_ok());
        let refused = acknowledged(&answer(-1)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        assert!(acknowledged(&answer(i32::MIN)).is_err());
        assert!(acknowledged(&[]).is_err());
    }

    #[test]
    fn attribute_length_excludes_padding() {
        assert_eq!(attribute(8, &[1]), [5, 0, 8, 0, 1, 0, 0, 0]);
        assert_eq!(attribute(4, &[1, 2, 3, 4]), [8, 0, 4, 0, 1, 2, 3, 4]);
    }
}
