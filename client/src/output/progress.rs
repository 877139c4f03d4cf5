//! A spinner on stderr with the current operation and its elapsed time.
//!
//! It appears only on a terminal, and is cleared before a command's own output begins. Whatever is
//! printed meanwhile goes through [`above`].

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
pub use towline_workspace::frontend::Progress;
use towline_workspace::frontend::ProgressLine;

/// The visible lines. Concurrent operations get one each.
static LINES: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// The number of visible lines.
static VISIBLE: AtomicUsize = AtomicUsize::new(0);

/// Runs `print` with the visible lines erased, and draws them again below its output. Output that
/// moves the cursor away from a spinner would leave the spinner on the screen.
pub(crate) fn above<T>(print: impl FnOnce() -> T) -> T {
    if VISIBLE.load(Ordering::Relaxed) == 0 { print() } else { LINES.suspend(print) }
}

/// A visible progress line. Dropping it clears the line.
#[derive(Debug)]
pub(super) struct Spinner(ProgressBar);

impl Spinner {
    pub(super) fn start(text: String) -> Self {
        VISIBLE.fetch_add(1, Ordering::Relaxed);
        let bar = LINES.add(ProgressBar::new_spinner());
        let style = ProgressStyle::with_template("{spinner} {msg} ({elapsed})")
            .unwrap_or_else(|_| ProgressStyle::default_spinner());
        bar.set_style(style);
        bar.set_message(text);
        bar.enable_steady_tick(Duration::from_millis(100));
        Self(bar)
    }
}

impl ProgressLine for Spinner {
    fn set(&self, text: String) {
        self.0.set_message(text);
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.0.finish_and_clear();
        LINES.remove(&self.0);
        VISIBLE.fetch_sub(1, Ordering::Relaxed);
    }
}
