//! The input queue of this process's terminal.
#![expect(unsafe_code, reason = "rustix has no wrapper for TIOCSTI")]

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};

/// Appends bytes to a terminal's input, as if they were typed.
///
/// Linux refuses this if `dev.tty.legacy_tiocsti` is 0, as it is on recent distributions.
#[doc(hidden)] // internal
pub fn push_input(terminal: impl AsFd, bytes: &[u8]) -> io::Result<()> {
    for byte in bytes {
        let descriptor = terminal.as_fd().as_raw_fd();
        // SAFETY: TIOCSTI reads one byte through the pointer, which is valid during the call.
        if unsafe { libc::ioctl(descriptor, libc::TIOCSTI as _, std::ptr::from_ref(byte)) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
