//! The client's terminal: detection, size and raw mode.
//!
//! The original settings are restored when the guard is dropped and when `tow` panics.

use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd;
use std::sync::Once;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};

#[doc(hidden)]
pub use crate::compat::terminal::*;

/// Rows and columns assumed without a terminal.
const DEFAULT_SIZE: (u32, u32) = (24, 80);
/// Polling interval of [`is_foreground`]. A shell's `fg` sends no signal to a job that is running.
pub(crate) const FOREGROUND_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether `tow` may use standard input, which a background job may not if it is the terminal.
pub(crate) fn is_foreground() -> bool {
    tcgetpgrp(io::stdin()).ok().is_none_or(|group| group == rustix::process::getpgrp())
}

/// Whether stdin, stdout and stderr are all terminals.
pub fn is_stdio_terminal() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Whether a user can read notices or press keys: stdin or stderr is a terminal.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() || io::stderr().is_terminal()
}

/// Returns the rows and columns of the first terminal among stdout, stdin and stderr.
pub fn size() -> (u32, u32) {
    fn of(fd: impl AsFd) -> Option<(u32, u32)> {
        let size = tcgetwinsize(fd).ok()?;
        if size.ws_row == 0 || size.ws_col == 0 {
            return None;
        }
        Some((size.ws_row.into(), size.ws_col.into()))
    }

    of(io::stdout())
        .or_else(|| of(io::stdin()))
        .or_else(|| of(io::stderr()))
        .unwrap_or(DEFAULT_SIZE)
}

static SAVED: Mutex<Option<Termios>> = Mutex::new(None);

/// A guard that keeps standard input in raw mode until it is dropped.
#[derive(Debug)]
pub struct RawMode(());

impl RawMode {
    /// Enters raw mode. Returns `None` if standard input is not a terminal.
    pub fn enter() -> io::Result<Option<Self>> {
        let stdin = io::stdin();
        if !stdin.is_terminal() {
            return Ok(None);
        }

        let before = tcgetattr(&stdin)?;
        restore_on_panic();
        SAVED.lock().get_or_insert(before);
        let guard = Self(());
        guard.again()?;
        Ok(Some(guard))
    }

    /// Reapplies raw mode after another program has used the terminal.
    pub fn again(&self) -> io::Result<()> {
        let stdin = io::stdin();
        let mut raw = tcgetattr(&stdin)?;
        raw.make_raw();
        Ok(tcsetattr(&stdin, OptionalActions::Drain, &raw)?)
    }
}

#[cfg(test)]
impl RawMode {
    /// Returns a guard that has not changed the terminal.
    pub(crate) fn unchanged() -> Self {
        Self(())
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        restore();
    }
}

fn restore() {
    let saved = SAVED.lock().take();
    if let Some(before) = saved {
        // Ignore errors: the terminal may be gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &before);
    }
}

fn restore_on_panic() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            restore();
            before(info);
        }));
    });
}
