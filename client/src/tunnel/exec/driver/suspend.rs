//! Job control: `tow` and its command are suspended and continued together.
//!
//! With a terminal, ctrl-z reaches the command as a key, and the guest reports if that stops it.
//! Without one, ctrl-z sends SIGTSTP to `tow`, which stops the command first. In the background,
//! `tow` leaves the terminal alone.

use std::io;
use std::time::Duration;

use tokio::time::Instant;
use towline_proto::signal::{CONT, STOP};
use towline_workspace::signal;

use super::{Dialer, Session};
use crate::tunnel::terminal::{self, FOREGROUND_POLL_INTERVAL, RawMode};

/// Polling interval and timeout for the output and frames that precede a suspension.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The job control state of a session.
#[derive(Debug, Default)]
pub(super) struct JobControl {
    /// A pending suspension, and the time at which it stops waiting for the flush.
    suspension: Option<(Cause, Instant)>,
    /// Whether raw mode is due once `tow` is in the foreground.
    awaits_foreground: bool,
    /// The time at which [`Session::poll_job_control`] is due.
    pub(super) poll_at: Option<Instant>,
}

/// The cause of a suspension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The command has stopped.
    Command,
    /// `tow` has received SIGTSTP.
    Signal,
}

impl<D: Dialer> Session<'_, D> {
    /// Enters raw mode, now or once `tow` is in the foreground.
    pub(super) fn take_terminal(&mut self) -> io::Result<()> {
        self.job.awaits_foreground = !terminal::is_foreground();
        if self.job.awaits_foreground {
            self.job.poll_at = Some(Instant::now() + FOREGROUND_POLL_INTERVAL);
        } else {
            self.raw = RawMode::enter()?;
        }
        Ok(())
    }

    fn uses_terminal(&self) -> bool {
        self.raw.is_some() || self.job.awaits_foreground
    }

    /// Handles the guest's report that the command has stopped.
    pub(super) fn on_command_stopped(&mut self) {
        // Without a terminal there is no shell to return to.
        if self.uses_terminal() {
            self.suspend_soon(Cause::Command);
        }
    }

    /// Handles SIGTSTP.
    pub(super) fn on_suspend_signal(&mut self) {
        if self.io.forward_signals {
            // The kernel would discard SIGTSTP, because the command's process group is orphaned.
            self.client.signal(STOP);
        }
        self.suspend_soon(Cause::Signal);
    }

    fn suspend_soon(&mut self, cause: Cause) {
        let now = Instant::now();
        self.job.suspension.get_or_insert((cause, now + FLUSH_TIMEOUT));
        self.job.poll_at = Some(now);
    }

    /// Suspends `tow` or takes the terminal if that is due. `is_sent` tells whether the stream's
    /// queue is empty.
    pub(super) fn poll_job_control(&mut self, is_sent: bool) {
        self.job.poll_at = None;
        let uses_terminal = self.uses_terminal();

        if let Some((cause, deadline)) = self.job.suspension {
            // Flush the pending output and frames first, because nothing moves while `tow` is stopped.
            let now = Instant::now();
            let is_flushed =
                is_sent && !self.client.wants_to_send() && !self.client.output_pending();
            if !is_flushed && now < deadline {
                self.job.poll_at = Some(now + FLUSH_POLL_INTERVAL);
                return;
            }

            // Give the terminal back, and stop until the shell continues the job.
            self.job.suspension = None;
            self.raw = None;
            // Outside raw mode, ctrl-z would have stopped the whole job, such as a calling script.
            signal::suspend(cause == Cause::Command);
            if cause == Cause::Command || self.io.forward_signals {
                self.client.signal(CONT);
            }
        }

        if uses_terminal && self.raw.is_none() {
            // A failure means that the terminal is gone, which ends the input.
            let _ = self.take_terminal();
            if self.raw.is_some() {
                self.resize();
            }
        }
    }
}
