//! The `[files]` section: paths of the synced folder that a sandbox may not read or change.

/// Maximum number of patterns in each list of one document.
pub(crate) const PATTERNS_MAX: usize = 256;
/// Maximum length of a pattern in bytes.
const PATTERN_MAX: usize = 256;

/// File rules, as gitignore patterns relative to the synced folder. There are no negations, so more
/// patterns only ever restrict more.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// Paths that never reach the sandbox.
    pub hide: Vec<String>,
    /// Paths whose changes never leave the sandbox.
    pub read_only: Vec<String>,
}

impl Files {
    /// Returns whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.hide.is_empty() && self.read_only.is_empty()
    }

    /// Adds the rules of another document.
    pub fn merge(&mut self, other: &Self) {
        for (patterns, more) in
            [(&mut self.hide, &other.hide), (&mut self.read_only, &other.read_only)]
        {
            patterns.extend_from_slice(more);
            patterns.sort();
            patterns.dedup();
        }
    }
}

/// The reason why a file pattern is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FileError {
    #[error("a file pattern has 1 to {PATTERN_MAX} bytes, and no spaces at its ends")]
    Length,
    #[error("a file pattern cannot start with `!` or `#`; list only the paths to restrict")]
    Negation,
    #[error("a file pattern is relative to the folder and has no empty, `.`, `..` or `~` parts")]
    Relative,
    #[error(
        "a file pattern separates directories with `/`, and its wildcards are `*`, `**` and `?`"
    )]
    Character,
}

/// Refuses patterns that gitignore syntax would silently read as matching nothing.
pub(crate) fn check_pattern(text: &str) -> Result<(), FileError> {
    let inner = text.strip_prefix('/').unwrap_or(text);
    let inner = inner.strip_suffix('/').unwrap_or(inner);
    if !(1..=PATTERN_MAX).contains(&text.len()) || text.trim() != text {
        Err(FileError::Length)
    } else if text.starts_with(['!', '#']) {
        Err(FileError::Negation)
    } else if inner.split('/').any(|part| matches!(part, "" | "." | ".." | "~")) {
        Err(FileError::Relative)
    } else if text.contains(|c: char| c.is_control() || "\\[]{}".contains(c)) {
        Err(FileError::Character)
    } else {
        Ok(())
    }
}
