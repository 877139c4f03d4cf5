//! Queries sock_diag(7) for TCP listeners and their accept queues.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const INET: u8 = 2;
const INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
/// `struct nlmsghdr`, then `struct inet_diag_req_v2`.
const REQUEST_LEN: usize = 16 + 56;
/// The kernel's maximum size for one part of a dump.
const DUMP_LEN: usize = 32 << 10;
/// Field offsets in a response, from the start of `struct nlmsghdr`.
const KIND_AT: usize = 4;
const ERROR_AT: usize = 16;
const FAMILY_AT: usize = 16;
const STATE_AT: usize = 17;
const PORT_AT: usize = 20;
const ADDRESS_AT: usize = 24;
const RQUEUE_AT: usize = 72;
const WQUEUE_AT: usize = 76;
const INODE_AT: usize = 84;

/// The accept queue of a listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AcceptQueue {
    /// Connections waiting to be accepted.
    pub(crate) waiting: u32,
    /// The listen backlog, capped by `net.core.somaxconn`. The kernel admits one more than this,
    /// and then drops the final ACK of further handshakes.
    pub(crate) len: u32,
}

impl AcceptQueue {
    /// Returns whether one more connection is sure to fit. The extra slot is left for other clients
    /// unless the backlog is zero.
    pub(crate) fn has_room(self) -> bool {
        self.waiting < self.len.max(1)
    }
}

/// Returns the accept queue of the listener for this address, which may be a wildcard listener, or
/// `None` if there is none in this network namespace. Fails if the kernel does not support the
/// query.
pub(crate) fn accept_queue(address: SocketAddr) -> io::Result<Option<AcceptQueue>> {
    let socket = send_request(&request(address, NLM_F_REQUEST))?;
    let mut answer = [0; 4096];
    let (len, _) = rustix::net::recv(&socket, &mut answer[..], RecvFlags::empty())?;
    read(answer.get(..len).unwrap_or_default())
}

/// Returns up to `max` listeners of this network namespace with their inodes. Fails if the kernel
/// does not support the query.
pub(crate) fn listeners(max: usize) -> io::Result<Vec<(SocketAddr, u64)>> {
    let mut listeners = Vec::new();
    let mut answer = vec![0; DUMP_LEN];
    for any in [IpAddr::from([0u8; 4]), IpAddr::from([0u8; 16])] {
        let socket = send_request(&request(SocketAddr::new(any, 0), NLM_F_REQUEST | NLM_F_DUMP))?;
        let mut more = true;
        while more && listeners.len() < max {
            let (len, _) = rustix::net::recv(&socket, &mut answer[..], RecvFlags::empty())?;
            more = read_listeners(&answer[..len], &mut listeners)?;
        }
    }
    listeners.truncate(max);
    Ok(listeners)
}

/// Parses one part of a dump. Returns false after the last.
fn read_listeners(mut answer: &[u8], listeners: &mut Vec<(SocketAddr, u64)>) -> io::Result<bool> {
    loop {
        let len = (u32::from_ne_bytes(field(answer, 0)?) as usize).next_multiple_of(4);
        let message = answer.split_off(..len).ok_or_else(unexpected_response)?;
        match u16::from_ne_bytes(field(message, KIND_AT)?) {
            SOCK_DIAG_BY_FAMILY => {}
            NLMSG_DONE if field(message, ERROR_AT)? == [0; 4] => return Ok(false),
            _ => return Err(unexpected_response()),
        }

        let ip = match field(message, FAMILY_AT)? {
            [INET] => IpAddr::from(field::<4>(message, ADDRESS_AT)?),
            _ => IpAddr::from(field::<16>(message, ADDRESS_AT)?).to_canonical(),
        };
        let port = u16::from_be_bytes(field(message, PORT_AT)?);
        listeners.push(((ip, port).into(), u32::from_ne_bytes(field(message, INODE_AT)?).into()));
        if answer.is_empty() {
            return Ok(true);
        }
    }
}

fn field<const N: usize>(message: &[u8], at: usize) -> io::Result<[u8; N]> {
    message.get(at..).and_then(<[u8]>::first_chunk).copied().ok_or_else(unexpected_response)
}

fn unexpected_response() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected netlink response")
}

/// Sends a request and returns the socket on which the response arrives.
fn send_request(request: &[u8]) -> io::Result<OwnedFd> {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(SOCK_DIAG),
    )?;
    rustix::net::send(&socket, request, SendFlags::empty())?;
    Ok(socket)
}

/// Builds a request for the socket that would receive a connection to this address or, for a dump,
/// for all listeners of its family.
fn request(address: SocketAddr, flags: u16) -> Vec<u8> {
    let (family, octets) = match address.ip() {
        IpAddr::V4(ip) => (INET, ip.octets().to_vec()),
        IpAddr::V6(ip) => (INET6, ip.octets().to_vec()),
    };

    let mut message = Vec::with_capacity(REQUEST_LEN);
    message.extend(u32::try_from(REQUEST_LEN).unwrap_or(0).to_ne_bytes());
    message.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    // Sequence number and port id are zero: there is only one request.
    message.extend([0; 8]);

    // No extensions, and the state filter for dumps.
    message.extend([family, IPPROTO_TCP, 0, 0]);
    message.extend((1u32 << TCP_LISTEN).to_ne_bytes());

    // The socket: its ports in network order, its addresses, any device, any cookie.
    message.extend(address.port().to_be_bytes());
    message.extend([0; 2]);
    message.extend(&octets);
    message.resize(message.len() + 16 - octets.len(), 0);
    message.extend([0; 16 + 4]);
    message.extend([u8::MAX; 8]);
    message
}

fn read(answer: &[u8]) -> io::Result<Option<AcceptQueue>> {
    match u16::from_ne_bytes(field(answer, KIND_AT)?) {
        SOCK_DIAG_BY_FAMILY if answer.get(STATE_AT) == Some(&TCP_LISTEN) => {
            let waiting = u32::from_ne_bytes(field(answer, RQUEUE_AT)?);
            let len = u32::from_ne_bytes(field(answer, WQUEUE_AT)?);
            Ok(Some(AcceptQueue { waiting, len }))
        }
        SOCK_DIAG_BY_FAMILY => Ok(None),
        NLMSG_ERROR => {
            let error = i32::from_ne_bytes(field(answer, ERROR_AT)?);
            let error = error.checked_neg().ok_or_else(unexpected_response)?;
            match Errno::from_raw_os_error(error) {
                Errno::NOENT => Ok(None),
                errno => Err(errno.into()),
            }
        }
        _ => Err(unexpected_response()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed() {
        let mut answer = vec![0; 88];
        answer[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        answer[STATE_AT] = TCP_LISTEN;
        answer[RQUEUE_AT..RQUEUE_AT + 4].copy_from_slice(&3u32.to_ne_bytes());
        answer[WQUEUE_AT..WQUEUE_AT + 4].copy_from_slice(&5u32.to_ne_bytes());
        assert_eq!(read(&answer).unwrap(), Some(AcceptQueue { waiting: 3, len: 5 }));
        assert!(read(&answer[..WQUEUE_AT]).is_err());
        answer[STATE_AT] = 1;
        assert_eq!(read(&answer).unwrap(), None, "a connection, not a listener");

        let error = |number: i32| {
            let mut bytes = vec![0; 36];
            bytes[4..6].copy_from_slice(&NLMSG_ERROR.to_ne_bytes());
            bytes[ERROR_AT..ERROR_AT + 4].copy_from_slice(&number.to_ne_bytes());
            read(&bytes)
        };
        assert_eq!(error(-Errno::NOENT.raw_os_error()).unwrap(), None);
        assert!(error(-Errno::OPNOTSUPP.raw_os_error()).is_err());
        assert!(error(i32::MIN).is_err());
        assert!(read(&[]).is_err());
    }

    #[test]
    fn zero_backlog_has_room_for_one() {
        let has_room = |waiting, len| AcceptQueue { waiting, len }.has_room();
        assert!(has_room(0, 0) && !has_room(1, 0));
        assert!(has_room(4, 5) && !has_room(5, 5) && !has_room(6, 5));
    }

    #[test]
    fn listeners_of_both_families_are_listed_over_many_answers() {
        let bind = |address| std::net::TcpListener::bind(address).ok();
        let ours: Vec<_> =
            ["127.0.0.1:0", "[::1]:0"].repeat(200).into_iter().filter_map(bind).collect();
        let found = listeners(usize::MAX).unwrap();
        let is_found = |one: &&std::net::TcpListener| {
            found.contains(&(one.local_addr().unwrap(), rustix::fs::fstat(one).unwrap().st_ino))
        };
        // A dump is not atomic and may skip a listener if others close between its parts.
        assert!(ours.iter().filter(is_found).count() > ours.len() - 10);
        assert_eq!(listeners(7).unwrap().len(), 7);
    }
}
