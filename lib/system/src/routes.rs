//! Notifications of changed addresses and routes: rtnetlink(7) on Linux, and route(4) on macOS.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketType};

/// A subscription to the kernel's messages.
#[derive(Debug)]
pub struct RouteMonitor(OwnedFd);

impl RouteMonitor {
    /// Subscribes.
    #[cfg(target_os = "linux")]
    pub fn open() -> io::Result<Self> {
        use rustix::net::SocketFlags;
        use rustix::net::netlink::SocketAddrNetlink;
        let groups = libc::RTMGRP_IPV4_IFADDR
            | libc::RTMGRP_IPV4_ROUTE
            | libc::RTMGRP_IPV6_IFADDR
            | libc::RTMGRP_IPV6_ROUTE;
        let family = AddressFamily::NETLINK;
        let socket = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups.cast_unsigned()))?;
        Ok(Self(socket))
    }

    /// Subscribes.
    #[cfg(target_os = "macos")]
    pub fn open() -> io::Result<Self> {
        let socket = rustix::net::socket(AddressFamily::ROUTE, SocketType::RAW, None)?;
        rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
        Ok(Self(socket))
    }

    /// Blocks until an address or a route changes.
    pub fn wait(&self) -> io::Result<()> {
        while !self.receive(RecvFlags::empty())? {}
        Ok(())
    }

    /// Discards the messages that have arrived.
    pub fn drain(&self) -> io::Result<()> {
        loop {
            match self.receive(RecvFlags::DONTWAIT) {
                Ok(_) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Receives the start of one message, and returns whether it announces a change.
    fn receive(&self, flags: RecvFlags) -> Result<bool, Errno> {
        let mut header = [0; 12];
        match rustix::net::recv(&self.0, &mut header, flags) {
            Ok(_) => Ok(cfg!(target_os = "linux") || is_change_on_macos(header)),
            // The socket's buffer has overflowed.
            Err(Errno::NOBUFS) => Ok(true),
            Err(Errno::INTR) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether the start of a `struct rt_msghdr` announces a change. The socket also reports
/// the effects of connection attempts, which must not cause further attempts.
fn is_change_on_macos(header: [u8; 12]) -> bool {
    const RTM_ADD: u8 = 0x1;
    const RTM_CHANGE: u8 = 0x3;
    const RTM_NEWADDR: u8 = 0xc;
    const RTM_IFINFO: u8 = 0xe;
    const RTF_LLINFO: u32 = 0x400;
    const RTF_WASCLONED: u32 = 0x20000;
    let [_, _, _, kind, _, _, _, _, flags @ ..] = header;
    match kind {
        RTM_ADD..=RTM_CHANGE => u32::from_ne_bytes(flags) & (RTF_LLINFO | RTF_WASCLONED) == 0,
        RTM_NEWADDR..=RTM_IFINFO => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_effects_of_a_connection_attempt_are_no_change() {
        for (what, kind, flags, is_change) in [
            ("a new default route", 0x1, 0x803_u32, true),
            ("a deleted default route", 0x2, 0x803, true),
            ("a deleted address", 0xd, 0, true),
            ("a cloned route to one host", 0x1, 0x20007, false),
            ("an expired ARP entry", 0x2, 0x405, false),
            ("another program's query", 0x4, 0x803, false),
            ("a failed lookup", 0x7, 0, false),
            ("a multicast membership", 0xf, 0, false),
        ] {
            let mut header = [92, 0, 5, kind, 4, 0, 0, 0, 0, 0, 0, 0];
            header[8..].copy_from_slice(&flags.to_ne_bytes());
            assert_eq!(is_change_on_macos(header), is_change, "{what}");
        }
    }
}
