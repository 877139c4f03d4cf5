//! A spinner on stderr with the current operation and its elapsed time.
//!
//! It appears only on a terminal, and is cleared before a command's own output begins.

use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use towline_sdk::{human, sandboxes, v1};

/// The visible lines. Concurrent operations get one each.
static LINES: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// A progress line. Dropping it clears the line.
#[derive(Debug)]
pub struct Progress(Option<ProgressBar>);

impl Progress {
    pub(super) fn start(shown: bool, text: String) -> Self {
        if !shown {
            return Self(None);
        }
        let bar = LINES.add(ProgressBar::new_spinner());
        let style = ProgressStyle::with_template("{spinner} {msg} ({elapsed})")
            .unwrap_or_else(|_| ProgressStyle::default_spinner());
        bar.set_style(style);
        bar.set_message(text);
        bar.enable_steady_tick(Duration::from_millis(100));
        Self(Some(bar))
    }

    /// Returns whether the line is visible.
    pub(crate) fn is_shown(&self) -> bool {
        self.0.is_some()
    }

    /// Replaces the message.
    pub fn set(&self, text: impl Into<String>) {
        if let Some(bar) = &self.0 {
            bar.set_message(text.into());
        }
    }
}

impl towline_sdk::Progress for Progress {
    fn sandbox(&self, sandbox: &v1::Sandbox) {
        self.set(sandboxes::describe(sandbox));
    }

    fn copied(&self, bytes: u64) {
        self.set(format!("copying: {}", human::bytes(bytes)));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = self.0.take() {
            bar.finish_and_clear();
            LINES.remove(&bar);
        }
    }
}
