//! Resizes a command's terminal, and forces a redraw for a newly attached client.

use std::sync::Arc;
use std::time::Duration;

use rustix::io::Result;
use rustix::termios::{Winsize, tcgetwinsize, tcsetwinsize};

use super::Exec;

/// Time for which the temporary size stays in effect, so that the program sees it.
const REDRAW_DELAY: Duration = Duration::from_millis(100);

/// Sets the terminal's size. The kernel sends SIGWINCH only if the size changes, so `redraw`
/// briefly removes one row.
pub(super) fn resize(exec: &Arc<Exec>, size: Winsize, redraw: bool) -> Result<()> {
    let mut state = exec.lock();
    let Some(terminal) = state.running().and_then(|running| running.terminal.clone()) else {
        return Ok(());
    };
    state.window = Some(size);

    // A changed size causes a redraw by itself, and a single row cannot be made smaller.
    let needs_detour = redraw
        && size.ws_row >= 2
        && tcgetwinsize(&*terminal)
            .is_ok_and(|current| (current.ws_row, current.ws_col) == (size.ws_row, size.ws_col));
    if !needs_detour {
        return tcsetwinsize(&*terminal, size);
    }

    tcsetwinsize(&*terminal, Winsize { ws_row: size.ws_row - 1, ..size })?;
    let exec = Arc::clone(exec);
    tokio::spawn(async move {
        tokio::time::sleep(REDRAW_DELAY).await;
        // Restore the latest requested size, which may have changed in the meantime.
        let state = exec.lock();
        if let Some(size) = state.window {
            let _ = tcsetwinsize(&*terminal, size);
        }
    });
    Ok(())
}
