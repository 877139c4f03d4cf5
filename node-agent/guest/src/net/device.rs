//! The TUN device that carries all outbound packets of the workload.
//!
//! It is created in the caller's network namespace. Root in the sandbox can reconfigure it but
//! gains nothing, because there is no other way out.
#![expect(
    unsafe_code,
    reason = "TUNSETIFF has no safe form; registering a descriptor with tokio is unsafe"
)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::task::{Context, Poll, ready};

use rustix::fs::{Mode, OFlags};
use tokio::io::unix::AsyncFd;

use super::netlink::Netlink;

/// The interface name in the sandbox.
const NAME: &str = "tow0";
const TUN: &str = "/dev/net/tun";

/// The device. Closing it removes it.
#[derive(Debug)]
pub struct Tun {
    file: AsyncFd<OwnedFd>,
}

impl Tun {
    /// Creates the device with its addresses and default routes. Must be called within a tokio
    /// runtime with IO enabled.
    pub fn create() -> io::Result<Self> {
        let file =
            open().map_err(context("cannot create the network device through /dev/net/tun"))?;
        let mut netlink = Netlink::open(NAME).map_err(context("cannot find the network device"))?;
        netlink.set_up().map_err(context("cannot configure the network device"))?;

        // SAFETY: an `OwnedFd` is one descriptor, which stays the same and open until it is dropped.
        let file = unsafe { AsyncFd::register(file)? };
        Ok(Self { file })
    }

    /// Reads one packet.
    pub fn poll_receive(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.file.poll_read_ready(cx))?;
            match guard.try_io(|file| Ok(rustix::io::read(file.get_ref(), &mut *into)?)) {
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(result) => return Poll::Ready(result),
                Err(_) => {}
            }
        }
    }

    /// Sends one packet. It is dropped if the kernel's queue is full.
    pub fn send(&self, packet: &[u8]) {
        let _ = rustix::io::write(self.file.get_ref(), packet);
    }
}

/// Returns a function that prefixes an error with context.
fn context(what: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

fn open() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(TUN, flags, Mode::empty())?;
    // SAFETY: all-zero is a valid ifreq, whose name keeps its final NUL; the kernel reads it, and
    // writes the name back into it.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (to, from) in request.ifr_name.iter_mut().zip(NAME.as_bytes()) {
            *to = from.cast_signed();
        }
        let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_TUN_EXCL;
        request.ifr_ifru.ifru_flags = u16::try_from(flags).unwrap_or_default().cast_signed();
        libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request)
    };
    if result == 0 { Ok(file) } else { Err(io::Error::last_os_error()) }
}
