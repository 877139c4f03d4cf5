//! The signals that `tow` receives while a command runs.
//!
//! Without a terminal they are the command's. With one, keys arrive as bytes, and a signal means
//! that somebody wants `tow` itself to leave.

use std::io;

use rustix::process::Signal;

use crate::signal::{Listener, Termination};

/// What happened to us.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    /// A signal that has a meaning for the command.
    Signal(i32),
    /// The window changed.
    Resized,
    /// We were stopped and go on: the terminal may have been used by others.
    Continued,
}

/// All that is listened to.
#[derive(Debug)]
pub(super) struct Signals {
    termination: Termination,
    quit: Listener,
    user1: Listener,
    user2: Listener,
    window: Listener,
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
            resume: Listener::new(Signal::CONT)?,
        })
    }

    /// Waits for the next one. Cancel-safe.
    pub(super) async fn next(&mut self) -> Received {
        tokio::select! {
            number = self.termination.next() => Received::Signal(number),
            number = self.quit.recv() => Received::Signal(number),
            number = self.user1.recv() => Received::Signal(number),
            number = self.user2.recv() => Received::Signal(number),
            _ = self.window.recv() => Received::Resized,
            _ = self.resume.recv() => Received::Continued,
        }
    }
}
