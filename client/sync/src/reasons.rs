//! Why a path did not sync. The lines of `tow run` and `tow sync flush` and the answer of `tow sync why` all take
//! their words from here.

use std::path::Path;

use towline_filesync::TreePath;
use towline_filesync::decide::Side;
use towline_filesync::guard::Held;

/// Why a path that will sync has not synced yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// It changed during each attempt.
    Changing,
    /// A process on this side has it open for writing.
    Open(Side),
    /// A process on this side has a file of its group open for writing.
    DatabaseOpen(Side),
}

/// Why a path did not sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason<'a> {
    Held(Held),
    /// It failed, or cannot be synced.
    Failed(&'a str),
    Waiting(Wait),
    /// It is on the laptop and cannot go up.
    UnfitHere(&'a str),
    Secret,
    /// Only a sandbox's change to the ignore rules would let it go up.
    KeptBack,
    /// A sidecar file of a database that is not synced.
    Orphan,
}

impl Reason<'_> {
    /// The start of its line. `tow sync flush` fails for lines that start with "not synced".
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Held(_) => "held",
            Self::Failed(_) => "not synced",
            Self::Waiting(_) => "not synced yet",
            Self::UnfitHere(_) | Self::Secret | Self::KeptBack => "stayed here",
            Self::Orphan => "skipped",
        }
    }

    /// The reason in words, with the next step for this path where there is one.
    pub(super) fn text(self, path: &TreePath) -> String {
        let name = String::from_utf8_lossy(path.name());
        match self {
            Self::Held(held) => held.reason().to_owned(),
            Self::Failed(why) | Self::UnfitHere(why) => why.to_owned(),
            Self::Waiting(Wait::Changing) => "still being written".to_owned(),
            Self::Waiting(Wait::Open(side)) => format!("open for writing {}", place(side)),
            Self::Waiting(Wait::DatabaseOpen(side)) => {
                format!("the database is open for writing {}", place(side))
            }
            Self::Secret => {
                format!("looks like a secret; a line `!{name}` in .towignore lets it go up")
            }
            Self::KeptBack => format!(
                "it would go up only because a sandbox changed what git ignores or tracks; a line `!{name}` in .towignore lets it"
            ),
            Self::Orphan => "it belongs to a database that is not synced".to_owned(),
        }
    }
}

/// Says of a path that it is in conflict, and where the sandbox's version is kept.
pub fn conflict_reason(kept: &Path) -> String {
    format!("changed on both sides; this machine's stays, the sandbox's is in {}", kept.display())
}

/// A side in words.
pub(super) fn place(side: Side) -> &'static str {
    match side {
        Side::Laptop => "on this machine",
        Side::Guest => "in the sandbox",
    }
}
