//! The result of a barrier and its summary for the user.

use std::collections::BTreeMap;
use std::path::PathBuf;

use towline_filesync::TreePath;
use towline_filesync::decide::Side;
use towline_filesync::guard::Held;

use super::reasons::{Reason, Wait, conflict_reason, side_name};

/// Maximum number of paths named in one line.
const NAMED_PATHS_MAX: usize = 3;

/// Maximum number of reasons shown under one label.
const REASONS_MAX: usize = 20;

/// The reasons for which a folder has no watcher on this system.
const UNWATCHED_CAUSES: &str = if cfg!(target_os = "linux") {
    "it is on a network, FUSE or Windows file system, or a limit of `sysctl fs.inotify` is reached \
     (raise `max_user_watches` or `max_user_instances`)"
} else {
    "it is not on a local volume, or FSEvents is unavailable"
};

/// The result of a barrier.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Report {
    /// Number of paths uploaded.
    pub went_up: usize,
    /// Number of paths downloaded.
    pub came_down: usize,
    /// Paths removed in the sandbox.
    pub removed_there: usize,
    /// Paths removed on the laptop.
    pub removed_here: usize,
    /// Bytes of content transferred, in both directions.
    pub bytes: u64,
    /// The conflicts: each path and its conflict copy.
    pub conflicts: Vec<(TreePath, PathBuf)>,
    /// Files of which a restored sandbox had an older version, which the folder's state has replaced.
    pub outdated: Vec<TreePath>,
    /// For each conflict of a git ref: its path, and the ref that keeps the sandbox's commit.
    pub kept_refs: BTreeMap<TreePath, String>,
    /// The sandbox's changes that are held.
    pub held: Vec<(TreePath, Held)>,
    /// Number of ignored paths in the sandbox.
    pub ignored_count: u64,
    /// The first of those ignored paths.
    pub ignored: Vec<TreePath>,
    /// Paths not uploaded because they look like secrets.
    pub secrets: Vec<TreePath>,
    /// Paths not uploaded because only a sandbox's change to the ignore rules included them.
    pub kept_back: Vec<TreePath>,
    /// Before a command: descriptions of the `.towignore` rules that can never match.
    pub dead_rules: Vec<String>,
    /// Before a command: paths that the policy hides, but that git tracks and so uploads anyway.
    pub exposed: Vec<TreePath>,
    /// Paths that cannot be synced, with the reasons.
    pub skipped: Vec<(TreePath, String)>,
    /// After a command: local paths that cannot be uploaded, with the reasons. No local data is
    /// missing because of them.
    pub unfit_here: Vec<(TreePath, String)>,
    /// Paths that failed to sync, with the errors.
    pub failed: Vec<(TreePath, String)>,
    /// The paths that have not synced yet.
    pub unsettled: Vec<TreePath>,
    /// The reasons for unsettled paths that are open for writing. The others kept changing.
    pub waits: BTreeMap<TreePath, Wait>,
    /// Sidecar files that stay on their side because their database does.
    pub orphans: Vec<TreePath>,
    /// Hard-linked files that were replaced, and on which side.
    pub unlinked: Vec<(TreePath, Side)>,
    /// Local edits are found by polling, because some or all directories are unwatched.
    pub unwatched: bool,
    /// Edits in the sandbox may sync only at barriers, because directories are unwatched there.
    pub unwatched_there: bool,
    /// Data that should have been downloaded exists only in the sandbox.
    pub only_there: bool,
    /// Dependency directories that are not uploaded and that the sandbox lacks.
    pub missing_dependencies: Vec<TreePath>,
}

/// Maximum number of paths per category that a report accumulates between barriers.
const REPORTED_MAX: usize = 10_000;

impl Report {
    /// Truncates the lists to [`REPORTED_MAX`].
    pub(super) fn bound(&mut self) {
        self.conflicts.truncate(REPORTED_MAX);
        self.outdated.truncate(REPORTED_MAX);
        self.held.truncate(REPORTED_MAX);
        self.failed.truncate(REPORTED_MAX);
        self.unlinked.truncate(REPORTED_MAX);
    }

    /// Returns each path that did not sync with its reason, most important first.
    pub(super) fn reasons(&self) -> impl Iterator<Item = (&TreePath, Reason<'_>)> {
        let held = self.held.iter().map(|(path, held)| (path, Reason::Held(*held)));
        let failed = self.failed.iter().chain(&self.skipped);
        let wait = |path: &TreePath| self.waits.get(path).copied().unwrap_or(Wait::Changing);
        held.chain(failed.map(|(path, why)| (path, Reason::Failed(why))))
            .chain(self.unsettled.iter().map(move |path| (path, Reason::Waiting(wait(path)))))
            .chain(self.unfit_here.iter().map(|(path, why)| (path, Reason::Unsyncable(why))))
            .chain(self.secrets.iter().map(|path| (path, Reason::Secret)))
            .chain(self.kept_back.iter().map(|path| (path, Reason::Withheld)))
            .chain(self.orphans.iter().map(|path| (path, Reason::Orphan)))
    }

    /// Returns the lines to display, most important first.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (path, copy) in &self.conflicts {
            let reason = self.kept_refs.get(path).map_or_else(
                || conflict_reason(copy),
                |name| {
                    format!(
                        "moved on both sides; this machine's stays, the sandbox's commit is {name}"
                    )
                },
            );
            lines.push(format!("conflict: {path} {reason}"));
        }
        lines.truncate(20);
        if self.conflicts.len() > 20 {
            lines.push(format!("conflict: {} more, see .tow/conflicts", self.conflicts.len() - 20));
        }
        if !self.outdated.is_empty() {
            lines.push(format!(
                "older in the checkpoint: {} (replaced or removed in the sandbox, to match this folder)",
                named(&self.outdated.iter().collect::<Vec<_>>())
            ));
        }
        for (reason, paths) in by_reason(self.reasons()) {
            lines.push(format!(
                "{}: {} ({})",
                reason.label(),
                named(&paths),
                reason.text(paths[0])
            ));
        }
        if !self.exposed.is_empty() {
            lines.push(format!(
                "hidden by the policy, but tracked by git: {} (the sandbox can read the content \
                 with `git show`; to prevent that, add `.git/` to the policy's `hide` and create a \
                 new sandbox)",
                named(&self.exposed.iter().collect::<Vec<_>>())
            ));
        }
        lines.extend(self.dead_rules.iter().take(REASONS_MAX).cloned());
        for side in [Side::Laptop, Side::Guest] {
            let unlinked = self.unlinked.iter().filter(|(_, other)| *other == side);
            let paths: Vec<&TreePath> = unlinked.map(|(path, _)| path).collect();
            if !paths.is_empty() {
                let (paths, side_name) = (named(&paths), side_name(side));
                lines.push(format!(
                    "hard link broken: {paths} (replaced {side_name}; its other names keep the old content)"
                ));
            }
        }
        if self.unwatched {
            lines.push(format!(
                "edits here reach a running command with a delay, because the folder is polled: \
                 {UNWATCHED_CAUSES}"
            ));
        }
        if self.unwatched_there {
            lines.push(
                "edits in the sandbox may come here only when a command ends: a limit of `sysctl \
                 fs.inotify` is reached there (raise `max_user_watches` or `max_user_instances`)"
                    .to_owned(),
            );
        }
        if self.ignored_count > 0 {
            let paths: Vec<&TreePath> = self.ignored.iter().collect();
            let count = counted(self.ignored_count, "ignored path");
            let more = if self.ignored_count > NAMED_PATHS_MAX.min(paths.len()) as u64 {
                ", …"
            } else {
                ""
            };
            let names: Vec<String> =
                paths.iter().take(NAMED_PATHS_MAX).map(ToString::to_string).collect();
            lines.push(format!("{count} stayed in the sandbox ({}{more})", names.join(", ")));
        }
        lines
    }
}

/// Groups paths by reason. A sandbox can send any number of reasons, so only the first are kept.
fn by_reason<'a>(
    items: impl Iterator<Item = (&'a TreePath, Reason<'a>)>,
) -> Vec<(Reason<'a>, Vec<&'a TreePath>)> {
    let mut groups: Vec<(Reason<'a>, Vec<&TreePath>)> = Vec::new();
    for (path, reason) in items {
        if let Some((_, paths)) = groups.iter_mut().find(|(other, _)| *other == reason) {
            paths.push(path);
        } else if groups.iter().filter(|(it, _)| it.label() == reason.label()).count() < REASONS_MAX
        {
            groups.push((reason, vec![path]));
        }
    }
    groups
}

/// Formats the first few paths, omitting descendants of a named path.
fn named(paths: &[&TreePath]) -> String {
    let mut sorted = paths.to_vec();
    sorted.sort();
    let mut tops: Vec<&TreePath> = Vec::new();
    for path in sorted {
        if !tops.last().is_some_and(|top| path.is_below(top) || path == *top) {
            tops.push(path);
        }
    }
    let mut text: Vec<String> =
        tops.iter().take(NAMED_PATHS_MAX).map(ToString::to_string).collect();
    if tops.len() > NAMED_PATHS_MAX {
        text.push(format!("and {} more", tops.len() - NAMED_PATHS_MAX));
    }
    text.join(", ")
}

fn counted(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> TreePath {
        TreePath::from_bytes(text.as_bytes()).unwrap()
    }

    #[test]
    fn lines_are_grouped_and_name_a_remedy() {
        let report = Report {
            held: vec![
                (path(".git/hooks"), Held::Git),
                (path(".git/hooks/pre-commit"), Held::Git),
                (path("l"), Held::Symlink),
            ],
            ignored_count: 5,
            ignored: vec![path("target"), path("a.log")],
            secrets: vec![path("sub/.env")],
            ..Report::default()
        };
        assert_eq!(
            report.lines(),
            [
                "held: .git/hooks (git could run code from it)",
                "held: l (the symlink leaves the folder)",
                "stayed here: sub/.env (looks like a secret; a line `!.env` in .towignore allows the upload)",
                "5 ignored paths stayed in the sandbox (target, a.log, …)",
            ]
        );
    }
}
