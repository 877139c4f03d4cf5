//! The facts that the ledger records besides the bases, and their encoding.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::{ContentId, Entry, TreePath, entry, wire};
use towline_proto::v1;

use super::records::paths;

/// The recorded facts about a path, besides its base. Most paths have no note.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) origin: Origin,
    pub(crate) gap: Option<Gap>,
    /// The local entry when the gap arose, or when a path that the sandbox lost was last synced. Only a
    /// difference from it is a change by the user.
    pub(crate) local: Option<Entry>,
}

/// The side on which a file came into being.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The user has created or edited it, or its origin is unknown.
    #[default]
    User,
    /// The sandbox has created it, and the user has not edited it since.
    Sandbox,
}

/// The reason why a path has no current base. A path without a base and without a gap is new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gap {
    /// A rule has taken it out of sync, or has kept its deletion from being applied.
    Excluded,
    /// The local version could not be read, or could not be written in the sandbox.
    UploadFailed,
    /// The sandbox crashed before the synced version was on its disk.
    LostInSandbox,
    /// This machine has no record of what was synced, for example after a power failure.
    Unknown,
    /// The sandbox was restored from a checkpoint that lacks the synced version.
    Restored,
    /// The user has removed this directory. The sandbox keeps it for its ignored files.
    KeptForIgnored,
}

/// The recorded facts about the whole tree.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Facts {
    /// The sandbox's files were there before the ledger began, and have no gaps yet.
    pub(super) has_unknown_past: bool,
    pub(super) installations: BTreeMap<TreePath, Installation>,
    pub(super) deletions: Deletions,
    /// The conflicts that no barrier has reported yet, by the paths of their conflict copies.
    pub(super) unreported_conflicts: BTreeMap<TreePath, TreePath>,
}

/// The deletion guard's counts since the last barrier.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Deletions {
    /// The number of protected files that the sandbox has deleted.
    pub(crate) files_removed: usize,
    /// The number of files that the user has added, outside any `.git`.
    pub(crate) files_added: usize,
    /// The files that are gone from the sandbox's commits, so that git explains their deletion.
    pub(crate) kept_by_git: BTreeSet<TreePath>,
}

/// A dependency directory in which the sandbox has installed packages of its own.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Installation {
    /// The directory is ignored in the sandbox, so sync does not see its files.
    pub(crate) is_ignored: bool,
    /// The user has been told that the sandbox owns it.
    pub(crate) is_announced: bool,
    /// The latest change time of the sandbox's own files in it.
    pub(crate) changed_ns: i64,
    /// The digest of its lock files at the first barrier after that change.
    pub(crate) installed_for: Option<ContentId>,
    /// The digest of its lock files when the user was last told that they have changed.
    pub(crate) reported_for: Option<ContentId>,
}

const GAPS: [(Gap, v1::SyncGap); 6] = [
    (Gap::Excluded, v1::SyncGap::Excluded),
    (Gap::UploadFailed, v1::SyncGap::UploadFailed),
    (Gap::LostInSandbox, v1::SyncGap::LostInSandbox),
    (Gap::Unknown, v1::SyncGap::Unknown),
    (Gap::Restored, v1::SyncGap::Restored),
    (Gap::KeptForIgnored, v1::SyncGap::KeptForIgnored),
];

impl Note {
    /// Encodes a path's note, or its absence.
    pub(super) fn to_wire(path: &TreePath, note: Option<&Self>) -> v1::SyncNote {
        let note = note.cloned().unwrap_or_default();
        let gap = GAPS.iter().find(|(gap, _)| Some(*gap) == note.gap);
        v1::SyncNote {
            local: Some(entry::to_wire(path, note.local.as_ref())),
            gap: gap.map_or(v1::SyncGap::Unspecified, |(_, encoded)| *encoded).into(),
            is_created_by_sandbox: note.origin == Origin::Sandbox,
        }
    }

    /// Decodes a note. A gap that a later release has added counts as unknown.
    pub(super) fn from_wire(message: v1::SyncNote) -> Option<(TreePath, Self)> {
        let known = GAPS.iter().find(|(_, encoded)| *encoded == message.gap());
        let gap =
            if message.gap == 0 { None } else { Some(known.map_or(Gap::Unknown, |(gap, _)| *gap)) };
        let origin = if message.is_created_by_sandbox { Origin::Sandbox } else { Origin::User };
        let (path, local) = Entry::from_wire(message.local?).ok()?;
        Some((path, Self { origin, gap, local }))
    }
}

impl Facts {
    pub(super) fn to_wire(&self) -> v1::SyncFacts {
        let installations =
            self.installations.iter().map(|(path, installation)| v1::SyncInstallation {
                path: path.to_wire(),
                is_ignored: installation.is_ignored,
                is_announced: installation.is_announced,
                changed_ns: installation.changed_ns,
                installed_for: digest_to_wire(installation.installed_for),
                reported_for: digest_to_wire(installation.reported_for),
            });
        let conflicts = self.unreported_conflicts.iter();
        let conflicts = conflicts
            .map(|(copy, path)| v1::FilesRename { from: path.to_wire(), to: copy.to_wire() });

        v1::SyncFacts {
            unreported_conflicts: conflicts.collect(),
            has_unknown_past: self.has_unknown_past,
            installations: installations.collect(),
            files_removed: self.deletions.files_removed as u64,
            files_added: self.deletions.files_added as u64,
            kept_by_git: self.deletions.kept_by_git.iter().map(wire::path).collect(),
        }
    }

    pub(super) fn from_wire(message: &v1::SyncFacts) -> Option<Self> {
        let mut installations = BTreeMap::new();
        for encoded in &message.installations {
            let installation = Installation {
                is_ignored: encoded.is_ignored,
                is_announced: encoded.is_announced,
                changed_ns: encoded.changed_ns,
                installed_for: ContentId::from_wire(&encoded.installed_for),
                reported_for: ContentId::from_wire(&encoded.reported_for),
            };
            installations.insert(TreePath::from_components(&encoded.path).ok()?, installation);
        }

        let mut unreported_conflicts = BTreeMap::new();
        for conflict in &message.unreported_conflicts {
            let copy = TreePath::from_components(&conflict.to).ok()?;
            unreported_conflicts.insert(copy, TreePath::from_components(&conflict.from).ok()?);
        }

        let deletions = Deletions {
            files_removed: message.files_removed.try_into().ok()?,
            files_added: message.files_added.try_into().ok()?,
            kept_by_git: paths(&message.kept_by_git)?,
        };
        Some(Self {
            has_unknown_past: message.has_unknown_past,
            installations,
            deletions,
            unreported_conflicts,
        })
    }
}

fn digest_to_wire(digest: Option<ContentId>) -> Vec<u8> {
    digest.map(ContentId::to_wire).unwrap_or_default()
}
