//! What a barrier did, and the few lines of it that people should read.

use std::collections::BTreeMap;
use std::path::PathBuf;

use towline_filesync::TreePath;
use towline_filesync::decide::Side;
use towline_filesync::guard::Held;

use super::reasons::{Reason, Wait, conflict_reason, place};

/// Most paths that one line names.
const NAMED: usize = 3;

/// Most reasons that are told under one label.
const REASONS: usize = 20;

/// What a barrier did.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Report {
    /// Paths that went to the sandbox.
    pub went_up: usize,
    /// Paths that came to the laptop.
    pub came_down: usize,
    /// Paths removed in the sandbox.
    pub removed_there: usize,
    /// Paths removed on the laptop.
    pub removed_here: usize,
    /// Bytes of content moved, both ways.
    pub bytes: u64,
    /// The sandbox's versions that were kept aside: the path, and where its version lies.
    pub conflicts: Vec<(TreePath, PathBuf)>,
    /// What the sandbox changed and this machine does not take.
    pub held: Vec<(TreePath, Held)>,
    /// Ignored paths in the sandbox.
    pub ignored_count: u64,
    /// The first of them.
    pub ignored: Vec<TreePath>,
    /// What looks like a secret and did not go up.
    pub secrets: Vec<TreePath>,
    /// What did not go up because the sandbox itself changed the ignore rules that kept it back.
    pub kept_back: Vec<TreePath>,
    /// What cannot be synced, and why.
    pub skipped: Vec<(TreePath, String)>,
    /// After a command: what cannot go up, and why. Nothing is missing on this machine for that.
    pub unfit_here: Vec<(TreePath, String)>,
    /// What failed, and why.
    pub failed: Vec<(TreePath, String)>,
    /// The paths that have not synced yet.
    pub unsettled: Vec<TreePath>,
    /// Why, for those that are open for writing; the others did not stop changing.
    pub waits: BTreeMap<TreePath, Wait>,
    /// Sidecar files that stay on their side because their database does.
    pub orphans: Vec<TreePath>,
    /// Files with several names that were replaced, and on which side.
    pub unlinked: Vec<(TreePath, Side)>,
    /// Edits here are seen by commands only: the system watches too few directories, or none.
    pub unwatched: bool,
    /// The same in the sandbox.
    pub unwatched_there: bool,
    /// Something that should be here by now is only in the sandbox.
    pub only_there: bool,
}

/// Paths of a kind that a report keeps while nobody asks for it.
const KEPT_MAX: usize = 10_000;

impl Report {
    /// Forgets what nobody would read.
    pub(super) fn bound(&mut self) {
        self.conflicts.truncate(KEPT_MAX);
        self.held.truncate(KEPT_MAX);
        self.failed.truncate(KEPT_MAX);
        self.unlinked.truncate(KEPT_MAX);
    }

    /// Each path that did not sync, and why; most important first.
    pub(super) fn reasons(&self) -> impl Iterator<Item = (&TreePath, Reason<'_>)> {
        let held = self.held.iter().map(|(path, held)| (path, Reason::Held(*held)));
        let failed = self.failed.iter().chain(&self.skipped);
        let wait = |path: &TreePath| self.waits.get(path).copied().unwrap_or(Wait::Changing);
        held.chain(failed.map(|(path, why)| (path, Reason::Failed(why))))
            .chain(self.unsettled.iter().map(move |path| (path, Reason::Waiting(wait(path)))))
            .chain(self.unfit_here.iter().map(|(path, why)| (path, Reason::UnfitHere(why))))
            .chain(self.secrets.iter().map(|path| (path, Reason::Secret)))
            .chain(self.kept_back.iter().map(|path| (path, Reason::KeptBack)))
            .chain(self.orphans.iter().map(|path| (path, Reason::Orphan)))
    }

    /// The lines to show, most important first.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (path, aside) in &self.conflicts {
            lines.push(format!("conflict: {path} {}", conflict_reason(aside)));
        }
        lines.truncate(20);
        if self.conflicts.len() > 20 {
            lines.push(format!("conflict: {} more, see .tow/conflicts", self.conflicts.len() - 20));
        }
        for (reason, paths) in by_reason(self.reasons()) {
            lines.push(format!(
                "{}: {} ({})",
                reason.label(),
                named(&paths),
                reason.text(paths[0])
            ));
        }
        for side in [Side::Laptop, Side::Guest] {
            let unlinked = self.unlinked.iter().filter(|(_, other)| *other == side);
            let paths: Vec<&TreePath> = unlinked.map(|(path, _)| path).collect();
            if !paths.is_empty() {
                let (paths, place) = (named(&paths), place(side));
                lines.push(format!(
                    "hard link broken: {paths} (replaced {place}; its other names keep the old content)"
                ));
            }
        }
        if self.unwatched {
            lines.push(
                "edits here reach the sandbox with the next command only: the folder is on a \
                 network or FUSE file system, or a limit of `sysctl fs.inotify` is reached (raise \
                 `max_user_watches` or `max_user_instances`)"
                    .to_owned(),
            );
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
            let more =
                if self.ignored_count > NAMED.min(paths.len()) as u64 { ", …" } else { "" };
            let names: Vec<String> = paths.iter().take(NAMED).map(ToString::to_string).collect();
            lines.push(format!("{count} stayed in the sandbox ({}{more})", names.join(", ")));
        }
        lines
    }
}

/// Groups paths by reason; a sandbox may give any number of reasons, of which the first are told.
fn by_reason<'a>(
    items: impl Iterator<Item = (&'a TreePath, Reason<'a>)>,
) -> Vec<(Reason<'a>, Vec<&'a TreePath>)> {
    let mut groups: Vec<(Reason<'a>, Vec<&TreePath>)> = Vec::new();
    for (path, reason) in items {
        if let Some((_, paths)) = groups.iter_mut().find(|(other, _)| *other == reason) {
            paths.push(path);
        } else if groups.iter().filter(|(it, _)| it.label() == reason.label()).count() < REASONS {
            groups.push((reason, vec![path]));
        }
    }
    groups
}

/// The first few of these paths; what lies below a named one is not named again.
fn named(paths: &[&TreePath]) -> String {
    let mut sorted = paths.to_vec();
    sorted.sort();
    let mut tops: Vec<&TreePath> = Vec::new();
    for path in sorted {
        if !tops.last().is_some_and(|top| path.is_below(top) || path == *top) {
            tops.push(path);
        }
    }
    let mut text: Vec<String> = tops.iter().take(NAMED).map(ToString::to_string).collect();
    if tops.len() > NAMED {
        text.push(format!("and {} more", tops.len() - NAMED));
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
    fn lines_are_few_and_say_what_to_do() {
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
                "stayed here: sub/.env (looks like a secret; a line `!.env` in .towignore lets it go up)",
                "5 ignored paths stayed in the sandbox (target, a.log, …)",
            ]
        );
    }
}
