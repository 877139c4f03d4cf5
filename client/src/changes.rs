//! Prints a sandbox's changes as a patch, as a table or as JSON.

pub(crate) mod apply;

use std::io::{self, IsTerminal as _, Write as _};

use serde::Serialize;
use towline_proto::v1;
use towline_sdk::human;
use towline_sync::review::history::{Commit, without_skipped_commits};
use towline_sync::review::{Change, Changes};
use towline_workspace::review::summary;

use crate::output::Printer;
use crate::output::json::SandboxRef;

/// Maximum number of warnings of one kind.
const WARNINGS_MAX: usize = 10;

/// Prints changes: as JSON if it was requested, else as a table with `stat`, else as a patch.
pub(crate) fn print(
    sandbox: &v1::Sandbox,
    changes: Changes,
    commits: &[Commit],
    stat: bool,
    printer: &Printer,
) -> io::Result<()> {
    if printer.json() {
        return printer.view(&view(sandbox, &changes, commits, !stat));
    }
    let changes = &if commits.is_empty() { changes } else { without_skipped_commits(changes) };

    if stat {
        let rows: Vec<_> = changes.files.iter().map(row).collect();
        printer.answer_lines(&human::table(&rows))?;
        printer.answer(format!("{}; digest {}", summary(changes), changes.digest()))?;
    } else {
        let mut out = io::stdout().lock();
        let patch =
            if out.is_terminal() { changes.readable().into_bytes() } else { changes.patch() };
        out.write_all(&patch).and_then(|()| out.flush())?;
        if changes.is_empty() {
            printer.hint("no changes");
        }
    }

    if !printer.quiet() {
        commits.iter().for_each(|commit| printer.note(format!("commit {}", commit.title())));
    }

    let guarded =
        changes.files.iter().filter_map(|change| Some((&change.path, change.guarded.as_ref()?)));
    warn(guarded.map(|(path, why)| format!("guarded: {path}: {why}")), printer);
    warn(commits.iter().filter_map(Commit::warning), printer);
    warn_skipped(changes, printer);
    Ok(())
}

/// Prints a warning for each path that is not among the changes.
pub(crate) fn warn_skipped(changes: &Changes, printer: &Printer) {
    warn(
        changes
            .skipped
            .iter()
            .map(|skipped| format!("skipped: {}: {}", skipped.path, skipped.reason)),
        printer,
    );
}

fn warn(mut lines: impl Iterator<Item = String>, printer: &Printer) {
    lines.by_ref().take(WARNINGS_MAX).for_each(|line| printer.warning(line));
    match lines.count() {
        0 => {}
        more => printer.warning(format!("and {more} more, which `--json` lists")),
    }
}

fn row(change: &Change) -> Vec<String> {
    let lines = if change.is_binary() {
        "binary".to_owned()
    } else {
        format!("+{} -{}", change.added, change.removed)
    };
    vec![change.status().to_owned(), change.path.to_string(), lines]
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.folder-changes/1")]
struct ChangesView<'a> {
    #[serde(flatten)]
    sandbox: SandboxRef,
    digest: String,
    files: Vec<FileView<'a>>,
    skipped: Vec<SkippedView<'a>>,
    commits: Vec<CommitView<'a>>,
    /// The patch for reading; null with `--stat`.
    patch: Option<String>,
}

#[derive(Serialize)]
struct FileView<'a> {
    path: String,
    change: &'static str,
    old_mode: Option<String>,
    mode: Option<String>,
    binary: bool,
    lines_added: u64,
    lines_removed: u64,
    guarded: Option<&'a str>,
}

/// One of a sandbox's commits.
#[derive(Serialize)]
pub(crate) struct CommitView<'a> {
    id: &'a str,
    subject: &'a str,
    guarded: Vec<SkippedView<'a>>,
}

impl<'a> From<&'a Commit> for CommitView<'a> {
    fn from(commit: &'a Commit) -> Self {
        let guarded = commit
            .guarded
            .iter()
            .map(|(path, reason)| SkippedView { path: path.to_string(), reason });
        Self { id: &commit.id, subject: &commit.subject, guarded: guarded.collect() }
    }
}

/// A path that is not among the changes.
#[derive(Serialize)]
pub(crate) struct SkippedView<'a> {
    path: String,
    reason: &'a str,
}

pub(crate) fn skipped(changes: &Changes) -> Vec<SkippedView<'_>> {
    let all = changes.skipped.iter();
    all.map(|skipped| SkippedView { path: skipped.path.to_string(), reason: &skipped.reason })
        .collect()
}

fn view<'a>(
    sandbox: &v1::Sandbox,
    changes: &'a Changes,
    commits: &'a [Commit],
    with_patch: bool,
) -> ChangesView<'a> {
    let files = changes.files.iter().map(|change| FileView {
        path: change.path.to_string(),
        change: change.status(),
        old_mode: change.old.as_ref().map(|old| old.mode.octal()),
        mode: change.new.as_ref().map(|new| new.mode.octal()),
        binary: change.is_binary(),
        lines_added: change.added,
        lines_removed: change.removed,
        guarded: change.guarded.as_deref(),
    });
    ChangesView {
        sandbox: sandbox.into(),
        digest: changes.digest(),
        files: files.collect(),
        skipped: skipped(changes),
        commits: commits.iter().map(CommitView::from).collect(),
        patch: if with_patch { Some(changes.readable()) } else { None },
    }
}
