//! The flags and the output of `tow apply` and `tow fan apply`.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use clap::Args;
use serde::Serialize;
use towline_filesync::TreePath;
use towline_proto::v1;
use towline_sdk::human;
use towline_sync::review::history::{Commit, without_skipped_commits};
use towline_sync::review::{Applied, Changes, Selection};
use towline_workspace::cluster::Cluster;
use towline_workspace::{review, sandbox};

use super::{CommitView, SkippedView, skipped, warn_skipped};
use crate::args::AddedFlags;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json::SandboxRef;

/// Flags that select changes and their destination.
#[derive(Debug, Args)]
#[command(arg = AddedFlags::squash())]
pub struct ApplyOptions {
    /// Bring the commits and other changes to this new branch, and leave the working tree as it is
    #[arg(long, value_name = "BRANCH")]
    pub branch: Option<String>,
    /// Apply guarded changes at this path, relative to the workspace folder; `.` for all
    /// (repeatable)
    #[arg(long, value_name = "PATH")]
    pub accept: Vec<PathBuf>,
    /// Leave out the changes at this path, relative to the workspace folder (repeatable)
    #[arg(long, value_name = "PATH")]
    pub exclude: Vec<PathBuf>,
    /// Fail unless the changes still have this digest, which `--stat` shows
    #[arg(long, value_name = "DIGEST")]
    pub expect: Option<String>,
}

impl ApplyOptions {
    /// Validates the paths.
    pub(crate) fn selection(&self) -> Result<Selection, Failure> {
        let everything = Path::new(".");
        let accept = self.accept.iter().filter(|path| *path != everything);
        Ok(Selection {
            accept_all: self.accept.iter().any(|path| path == everything),
            accept: accept.map(|path| tree_path(path)).collect::<Result<_, _>>()?,
            exclude: self.exclude.iter().map(|path| tree_path(path)).collect::<Result<_, _>>()?,
        })
    }

    /// Applies a sandbox's changes and prints the result.
    pub(crate) async fn apply(
        &self,
        cluster: &Cluster,
        sandbox: &v1::Sandbox,
        changes: Changes,
        env: &Env,
    ) -> Outcome {
        let applied =
            review::apply(cluster, sandbox, &changes, self.options()?, &env.printer).await?;
        let applied = applied.ok_or_else(|| nothing_to_commit(sandbox, &changes, env))?;
        self.print(sandbox, &changes, &applied, &[], env)?;
        Ok(Exit::OK)
    }

    /// Like [`Self::apply`], but the branch gets the commits of the running sandbox.
    pub(crate) async fn apply_with_commits(
        &self,
        cluster: &Cluster,
        running: &v1::Sandbox,
        changes: Changes,
        env: &Env,
    ) -> Outcome {
        let applied =
            review::apply_with_commits(cluster, running, &changes, self.options()?, env).await?;
        let (applied, commits) =
            applied.ok_or_else(|| nothing_to_commit(running, &changes, env))?;

        let changes = if commits.is_empty() { changes } else { without_skipped_commits(changes) };
        self.print(running, &changes, &applied, &commits, env)?;
        Ok(Exit::OK)
    }

    fn options(&self) -> Result<review::ApplyOptions, Failure> {
        let mut options = review::ApplyOptions::default();
        options.selection = self.selection()?;
        options.branch.clone_from(&self.branch);
        options.expected_digest.clone_from(&self.expect);
        Ok(options)
    }

    fn print(
        &self,
        sandbox: &v1::Sandbox,
        changes: &Changes,
        applied: &Applied,
        commits: &[Commit],
        env: &Env,
    ) -> std::io::Result<()> {
        let files = applied.files.iter();
        if env.printer.json() {
            return env.printer.view(&AppliedView {
                sandbox: sandbox.into(),
                digest: changes.digest(),
                branch: self.branch.as_deref(),
                files: files
                    .map(|(path, change)| FileView { path: path.to_string(), change })
                    .collect(),
                skipped: skipped(changes),
                commits: commits.iter().map(CommitView::from).collect(),
                backup: applied.backup.as_ref().map(TreePath::to_string),
            });
        }

        let rows: Vec<_> =
            files.map(|(path, how)| vec![(*how).to_owned(), path.to_string()]).collect();
        env.printer.answer_lines(&human::table(&rows))?;
        for commit in commits {
            env.printer.answer(format!("commit {}", commit.title()))?;
        }
        if let Some(branch) = &self.branch {
            env.printer.answer(format!("created the branch {branch}"))?;
        } else if rows.is_empty() {
            env.printer.answer("nothing to apply")?;
        }

        if let Some(backup) = &applied.backup {
            env.printer.note(format!("the uncommitted versions of replaced files are in {backup}"));
        }
        warn_skipped(changes, &env.printer);
        Ok(())
    }
}

/// Names the changes that were skipped, and returns the error for a branch that would get none.
fn nothing_to_commit(sandbox: &v1::Sandbox, changes: &Changes, env: &Env) -> Failure {
    warn_skipped(changes, &env.printer);
    Failure::new(format!("sandbox {} has no changes to commit", sandbox::name(sandbox)))
}

fn tree_path(typed: &Path) -> Result<TreePath, Failure> {
    let components = typed.components().filter(|component| *component != Component::CurDir);
    let names: Vec<_> = components.map(|component| component.as_os_str().as_bytes()).collect();
    TreePath::from_components(&names).map_err(|_| {
        let typed = human::excerpt(&typed.to_string_lossy());
        Failure::usage(format!("`{typed}` is not a path relative to the workspace folder"))
    })
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.applied/1")]
struct AppliedView<'a> {
    #[serde(flatten)]
    sandbox: SandboxRef,
    digest: String,
    branch: Option<&'a str>,
    files: Vec<FileView<'a>>,
    skipped: Vec<SkippedView<'a>>,
    /// The sandbox's commits that the branch has got.
    commits: Vec<CommitView<'a>>,
    backup: Option<String>,
}

#[derive(Serialize)]
struct FileView<'a> {
    path: String,
    change: &'a str,
}
