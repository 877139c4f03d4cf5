//! The reasons that a path did not sync. `tow run`, `tow sync flush` and `tow sync why` all use
//! these messages.

use std::path::Path;

use towline_filesync::TreePath;
use towline_filesync::decide::Side;
use towline_filesync::guard::Held;

/// The reason that a path has not synced yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// It changed during each attempt.
    Changing,
    /// A process on this side has it open for writing.
    Open(Side),
    /// A process on this side has a file of its group open for writing.
    DatabaseOpen(Side),
}

/// The reason that a path did not sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason<'a> {
    Held(Held),
    /// It failed, or cannot be synced.
    Failed(&'a str),
    Waiting(Wait),
    /// It exists locally and cannot be uploaded.
    Unsyncable(&'a str),
    Secret,
    /// Only a sandbox's change to the ignore rules would allow the upload.
    Withheld,
    /// A sidecar file of a database that is not synced.
    Orphan,
}

impl Reason<'_> {
    /// Returns the start of its line. `tow sync flush` fails for lines that start with "not
    /// synced".
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Held(_) => "held",
            Self::Failed(_) => "not synced",
            Self::Waiting(_) => "not synced yet",
            Self::Unsyncable(_) | Self::Secret | Self::Withheld => "stayed here",
            Self::Orphan => "skipped",
        }
    }

    /// Returns the reason as text, with a remedy for this path if there is one.
    pub(crate) fn text(self, path: &TreePath) -> String {
        let name = String::from_utf8_lossy(path.name());
        match self {
            Self::Held(held) => held.reason().to_owned(),
            Self::Failed(why) | Self::Unsyncable(why) => why.to_owned(),
            Self::Waiting(Wait::Changing) => "still being written".to_owned(),
            Self::Waiting(Wait::Open(side)) => format!("open for writing {}", side_name(side)),
            Self::Waiting(Wait::DatabaseOpen(side)) => {
                format!("the database is open for writing {}", side_name(side))
            }
            Self::Secret => {
                format!("looks like a secret; a line `!{name}` in .towignore allows the upload")
            }
            Self::Withheld => format!(
                "withheld because a sandbox changed what git ignores or tracks; a line `!{name}` in .towignore allows the upload"
            ),
            Self::Orphan => "it belongs to a database that is not synced".to_owned(),
        }
    }
}

/// Describes a conflict and the location of its conflict copy.
pub fn conflict_reason(copy: &Path) -> String {
    format!("changed on both sides; this machine's stays, the sandbox's is in {}", copy.display())
}

/// Returns the display name of a side.
pub(crate) fn side_name(side: Side) -> &'static str {
    match side {
        Side::Laptop => "on this machine",
        Side::Guest => "in the sandbox",
    }
}
