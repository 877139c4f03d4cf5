//! The signals that `tow` handles while a command runs.
//!
//! Without a terminal they are forwarded to the command. With one, keys arrive as bytes, and a
//! signal terminates `tow` itself. SIGHUP also hangs the command up.

use std::io;

use rustix::process::Signal;
use towline_workspace::signal::{Listener, Termination};

/// A received signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    /// A signal that can be forwarded to the command.
    Signal(i32),
    /// SIGWINCH: the window size changed.
    Resized,
    /// SIGTSTP: ctrl-z was pressed outside raw mode.
    Suspend,
    /// SIGCONT: `tow` was stopped, and another program may have changed the terminal's mode.
    Continued,
}

/// The listeners for all handled signals.
#[derive(Debug)]
pub(super) struct Signals {
    termination: Termination,
    quit: Listener,
    user1: Listener,
    user2: Listener,
    window: Listener,
    suspend: Listener,
    resume: Listener,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self {
            termination: Termination::listen()?,
            quit: Listener::new(Signal::QUIT)?,
            user1: Listener::new(Signal::USR1)?,
            user2: Listener::new(Signal::USR2)?,
            window: Listener::new(Signal::WINCH)?,
            suspend: Listener::new(Signal::TSTP)?,
            resume: Listener::new(Signal::CONT)?,
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> Received {
        tokio::select! {
            number = self.termination.next() => Received::Signal(number),
            number = self.quit.recv() => Received::Signal(number),
            number = self.user1.recv() => Received::Signal(number),
            number = self.user2.recv() => Received::Signal(number),
            _ = self.window.recv() => Received::Resized,
            _ = self.suspend.recv() => Received::Suspend,
            _ = self.resume.recv() => Received::Continued,
        }
    }
}
