//! A frontend that passes everything on, and remembers the last lines of builds and tests.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use towline_workspace::error::Result;
use towline_workspace::frontend::{Frontend, Level, Progress, Reporter, Start};

/// Number of lines that are remembered.
const LINES_MAX: usize = 60;
/// Number of characters that are remembered of a line.
const LINE_MAX: usize = 400;

/// A coding agent cannot build images, so it learns from these lines why its attempt failed.
#[derive(Debug)]
pub struct Transcript<'a> {
    frontend: &'a dyn Frontend,
    lines: Mutex<VecDeque<String>>,
}

impl<'a> Transcript<'a> {
    /// Wraps a frontend.
    pub fn new(frontend: &'a dyn Frontend) -> Self {
        Self { frontend, lines: Mutex::default() }
    }

    /// Returns the remembered lines, and forgets them.
    pub fn take(&self) -> String {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        Vec::from(std::mem::take(&mut *lines)).join("\n")
    }
}

impl Reporter for Transcript<'_> {
    fn report(&self, level: Level, text: &str) {
        if level == Level::Output {
            let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
            if lines.len() == LINES_MAX {
                lines.pop_front();
            }
            lines.push_back(text.chars().take(LINE_MAX).collect());
        }
        self.frontend.reporter().report(level, text);
    }

    fn start_progress(&self, text: String) -> Progress {
        self.frontend.reporter().start_progress(text)
    }

    fn shows_hints(&self) -> bool {
        self.frontend.reporter().shows_hints()
    }

    fn is_quiet(&self) -> bool {
        self.frontend.reporter().is_quiet()
    }

    fn is_terminal(&self) -> bool {
        self.frontend.reporter().is_terminal()
    }
}

impl Frontend for Transcript<'_> {
    fn reporter(&self) -> &dyn Reporter {
        self
    }

    fn context(&self) -> Option<&str> {
        self.frontend.context()
    }

    fn project(&self) -> Option<&str> {
        self.frontend.project()
    }

    fn ensure_embedded(
        &self,
        start: Start,
        has_context: bool,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + Send + '_>> {
        self.frontend.ensure_embedded(start, has_context)
    }

    fn embedded_admin_socket(&self) -> Result<PathBuf> {
        self.frontend.embedded_admin_socket()
    }

    fn reconnect_timeout(&self) -> Duration {
        self.frontend.reconnect_timeout()
    }

    fn ask(&self, question: &str) -> Option<bool> {
        self.frontend.ask(question)
    }
}
