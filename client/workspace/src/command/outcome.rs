//! The results of an exec session and their exit codes.

use towline_proto::{signal, v1};

use crate::error::Exit;

/// The way in which an exec session ended.
#[derive(Debug)]
pub enum Ended {
    /// The command exited.
    Exited(v1::ExitStatus),
    /// The client detached, or has shown all retained output. The command may still be running.
    Left,
    /// A signal terminated the session.
    Signalled(i32),
    /// A signal or ctrl-c cancelled the wait for a broken link. The command keeps running, as after
    /// [`Self::Left`].
    GaveUp(i32),
    /// The reader of the client's output closed it.
    OutputClosed,
}

impl Ended {
    /// Returns whether the command may have ended because its sandbox was stopped.
    pub fn may_be_from_stop(&self) -> bool {
        let signals = [signal::TERM, signal::KILL, signal::HUP];
        matches!(self, Self::Exited(status) if status.reason.is_empty())
            && signals.map(Exit::of_signal).contains(&self.exit())
    }

    /// Returns the exit code of `tow`.
    pub fn exit(&self) -> Exit {
        use v1::exit_status::How;
        match self {
            Self::Exited(status) => match status.how {
                Some(How::Code(code)) => Exit(code.to_le_bytes()[0]),
                Some(How::Signal(signal)) => Exit::of_signal(signal),
                None => Exit(crate::error::TOWLINE_FAILED),
            },
            Self::Left => Exit::OK,
            Self::Signalled(signal) | Self::GaveUp(signal) => Exit::of_signal(*signal),
            Self::OutputClosed => Exit::of_signal(signal::PIPE),
        }
    }
}

/// The last known state of a command after its session has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandState {
    /// The command did not start.
    NeverBegan,
    /// The command is running, or its state is unknown.
    MayRun,
    /// The command exited.
    Over,
}
