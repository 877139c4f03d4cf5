//! The limits, options and states of sockets.
#![expect(unsafe_code, reason = "no crate sets `TCP_NOTSENT_LOWAT` on macOS")]

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketType, sockopt};

use crate::Calls;

/// Minimum size of a socket's buffers. It is below the default of Linux.
const BUFFER_MIN: usize = 128 << 10;
#[cfg(target_os = "linux")]
const TCP_NOTSENT_LOWAT: libc::c_int = libc::TCP_NOTSENT_LOWAT;
#[cfg(target_os = "macos")]
const TCP_NOTSENT_LOWAT: libc::c_int = 0x201;

/// Returns the maximum length of a Unix socket's path, without the final NUL.
pub fn path_max() -> usize {
    match Calls::selected() {
        #[cfg(target_os = "linux")]
        Calls::Linux => 107,
        Calls::Portable => 103,
    }
}

/// Returns whether the peer of a Unix socket has closed it, as opposed to shutting down writing.
pub fn is_disconnected(socket: impl AsFd) -> bool {
    // macOS reports nothing without an event, and a mere shutdown as a hang-up with `IN`.
    let mut fds = [PollFd::new(&socket, PollFlags::OUT)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut fds, Some(&now)).is_ok() && fds[0].revents().contains(PollFlags::HUP)
}

/// Enlarges small buffers. On macOS, a Unix socket starts with 8 KiB, which slows down transfers,
/// and a UDP socket sends no datagram above 9 KiB. Errors are ignored, as the socket still works.
pub fn enlarge_buffers(socket: impl AsFd) {
    if sockopt::socket_send_buffer_size(&socket).is_ok_and(|size| size < BUFFER_MIN) {
        let _ = sockopt::set_socket_send_buffer_size(&socket, BUFFER_MIN);
    }
    if sockopt::socket_recv_buffer_size(&socket).is_ok_and(|size| size < BUFFER_MIN) {
        let _ = sockopt::set_socket_recv_buffer_size(&socket, BUFFER_MIN);
    }
}

/// Limits the bytes that a TCP socket has queued and not yet sent.
pub fn limit_unsent(socket: impl AsFd, bytes: u32) -> io::Result<()> {
    let number = socket.as_fd().as_raw_fd();
    let value = (&raw const bytes).cast();
    // SAFETY: the option takes an integer of four bytes, which outlives the call.
    match unsafe { libc::setsockopt(number, libc::IPPROTO_TCP, TCP_NOTSENT_LOWAT, value, 4) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns whether a TCP listener at `address` would take the connections of a server that listens
/// on all addresses. Linux refuses such a listener, but macOS allows it with `SO_REUSEADDR`.
pub fn would_shadow(address: SocketAddr) -> bool {
    Calls::selected() == Calls::Portable && bind_wildcard(address) == Err(Errno::ADDRINUSE)
}

/// Binds the port on all addresses of the family, without listening, and releases it.
fn bind_wildcard(address: SocketAddr) -> Result<(), Errno> {
    let (family, any) = match address {
        SocketAddr::V4(_) => (AddressFamily::INET, IpAddr::from(Ipv4Addr::UNSPECIFIED)),
        SocketAddr::V6(_) => (AddressFamily::INET6, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
    };
    let socket = rustix::net::socket(family, SocketType::STREAM, None)?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    rustix::net::bind(&socket, &SocketAddr::new(any, address.port()))
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_shutdown_is_no_disconnection() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        assert!(!is_disconnected(&ours));
        theirs.shutdown(Shutdown::Write).unwrap();
        assert!(!is_disconnected(&ours));
        drop(theirs);
        assert!(is_disconnected(&ours));
    }

    #[test]
    fn small_buffers_are_enlarged() {
        let (socket, _peer) = UnixStream::pair().unwrap();
        sockopt::set_socket_send_buffer_size(&socket, 8192).unwrap();
        enlarge_buffers(&socket);
        assert!(sockopt::socket_send_buffer_size(&socket).unwrap() >= BUFFER_MIN);
    }
}
