//! The errors of SBOMs, scans and imports.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;

use towline_images::ImageError;

use crate::Program;

/// An error in running Syft or Grype.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    /// The program was not found.
    #[error(
        "{program} is not installed on the node; `tow doctor` or `towline-node-agent doctor` on \
         that machine says how to get it"
    )]
    NotInstalled {
        /// The program.
        program: Program,
    },
    /// The configured path of a program is not a file.
    #[error("`{program}` in the node's configuration is `{}`, which is not a file", path.display())]
    BadPath {
        /// The program.
        program: Program,
        /// The configured path.
        path: PathBuf,
    },
    /// The program is not in the pinned version.
    #[error(
        "`{}` is version {found}, not {}; install that version, or set `{program}` to this path in \
         the node's configuration",
        path.display(),
        program.version()
    )]
    OtherVersion {
        /// The program.
        program: Program,
        /// Its path.
        path: PathBuf,
        /// The version that it reports.
        found: String,
    },
    /// The kernel cannot confine the program.
    #[error("the node's kernel has no Landlock to confine a scanner; add `landlock` to `lsm=`")]
    NoLandlock,
    /// The program crashed or reported an error.
    #[error("{program} failed ({status}): {message}")]
    Failed {
        /// The program.
        program: Program,
        /// Its exit status.
        status: ExitStatus,
        /// An excerpt of its standard error.
        message: String,
    },
    /// The program ran for too long.
    #[error(
        "{program} did not finish within {seconds} s and was stopped; `scan_timeout_s` in the \
         node's configuration sets the limit"
    )]
    TimedOut {
        /// The program.
        program: Program,
        /// The limit.
        seconds: u64,
    },
    /// An input or output is too large.
    #[error("{what} exceeds the limit of {limit}")]
    Limit {
        /// The input or output.
        what: String,
        /// The limit, with its unit.
        limit: String,
    },
    /// The program was stopped to keep the disk from filling.
    #[error("the node has too little disk space for a scan; free some, such as with `tow prune`")]
    NoSpace,
    /// The program's output cannot be used.
    #[error("the output of {program} is invalid: {reason}")]
    BadOutput {
        /// The program.
        program: Program,
        /// The parser's message.
        reason: String,
    },
    /// The input is not a usable database.
    #[error("invalid vulnerability database: {0}")]
    BadDatabase(String),
    /// The caller no longer waits for the result.
    #[error("the scan was cancelled")]
    Cancelled,
    /// The image store failed.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A file operation failed.
    #[error("could not {what}: {error}")]
    Io {
        /// The operation.
        what: &'static str,
        /// The underlying error.
        error: io::Error,
    },
}

impl ScanError {
    /// Returns whether this node cannot run the program at all, whatever the input.
    pub fn is_unavailable(&self) -> bool {
        matches!(
            self,
            Self::NotInstalled { .. }
                | Self::BadPath { .. }
                | Self::OtherVersion { .. }
                | Self::NoLandlock
        )
    }

    pub(crate) fn io(what: &'static str) -> impl Fn(io::Error) -> Self {
        move |error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace,
            _ => Self::Io { what, error },
        }
    }

    pub(crate) fn too_large(what: impl Into<String>, bytes: u64) -> Self {
        Self::Limit { what: what.into(), limit: format!("{} MiB", bytes >> 20) }
    }
}

/// Returns at most `max` characters of a text, with spaces in place of control characters.
pub(crate) fn excerpt(text: &str, max: usize) -> String {
    text.trim().chars().take(max).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
