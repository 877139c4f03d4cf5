//! Counts the input that a process has left in its pipe or terminal.

use std::io;
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

/// Returns the number of bytes that were written to a pipe or a terminal's master, and not read.
pub(super) fn count(input: impl AsFd, is_terminal: bool) -> io::Result<u64> {
    if !is_terminal {
        return Ok(ioctl_fionread(input)?);
    }

    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let slave = ioctl_tiocgptpeer(input, flags)?;

    // In canonical mode, an unfinished line would not count. Leave that mode for the measurement.
    let modes = tcgetattr(&slave)?;
    let mut unbuffered = modes.clone();
    unbuffered.local_modes.remove(LocalModes::ICANON);
    tcsetattr(&slave, OptionalActions::Now, &unbuffered)?;

    // A poll waits for the bytes that are still on their way from the master.
    let polled = poll(&mut [PollFd::new(&slave, PollFlags::IN)], Some(&Timespec::default()));
    let count = polled.and_then(|_| ioctl_fionread(&slave));
    tcsetattr(&slave, OptionalActions::Now, &modes)?;
    Ok(count?)
}
