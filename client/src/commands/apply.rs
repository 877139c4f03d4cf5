//! `tow apply`: merges the changes of a fork or a private sandbox into the project folder.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use clap::Args;
use serde::Serialize;
use towline_filesync::TreePath;
use towline_proto::v1;
use towline_sdk::human;
use towline_sync::review::{Applied, Changes, Selection};

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json::SandboxRef;
use crate::review::output::{self, SkippedView};
use crate::{review, sandbox};

/// Arguments of `tow apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Name or ID of a fork or a private sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The way to apply the changes.
    #[command(flatten)]
    pub options: ApplyOptions,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Flags that select changes and their destination.
#[derive(Debug, Args)]
pub struct ApplyOptions {
    /// Commit the changes to this new branch, and leave the working tree as it is
    #[arg(long, value_name = "BRANCH")]
    pub branch: Option<String>,
    /// Apply guarded changes at this path, relative to the project folder; `.` for all (repeatable)
    #[arg(long, value_name = "PATH")]
    pub accept: Vec<PathBuf>,
    /// Leave out the changes at this path, relative to the project folder (repeatable)
    #[arg(long, value_name = "PATH")]
    pub exclude: Vec<PathBuf>,
    /// Fail unless the changes still have this digest, which `--stat` shows
    #[arg(long, value_name = "DIGEST")]
    pub expect: Option<String>,
}

pub(super) async fn run(args: ApplyArgs, env: &Env) -> Outcome {
    args.options.selection()?;
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = sandbox::find(&cluster, &args.name).await?;
    let changes = Box::pin(review::changes(&cluster, &found, env)).await?;
    args.options.apply(&cluster, &found, changes, env).await
}

impl ApplyOptions {
    /// Validates the paths.
    pub(super) fn selection(&self) -> Result<Selection, Failure> {
        let is_all = |path: &&PathBuf| *path == Path::new(".");
        let accept = self.accept.iter().filter(|path| !is_all(path));
        Ok(Selection {
            accept_all: self.accept.iter().any(|path| is_all(&path)),
            accept: accept.map(|path| tree_path(path)).collect::<Result<_, _>>()?,
            exclude: self.exclude.iter().map(|path| tree_path(path)).collect::<Result<_, _>>()?,
        })
    }

    /// Applies a sandbox's changes and prints the result.
    pub(super) async fn apply(
        &self,
        cluster: &Cluster,
        found: &v1::Sandbox,
        changes: Changes,
        env: &Env,
    ) -> Outcome {
        let (name, selection) = (sandbox::name(found), self.selection()?);
        if self.expect.as_ref().is_some_and(|expected| *expected != changes.digest()) {
            let text = format!("the changes of sandbox {name} do not have the expected digest");
            let hint = format!("nothing was changed; `tow diff {name} --folder` shows them");
            return Err(Failure::new(text).hint(hint).into());
        }
        let (review, rules) = (review::of(found)?, review::rules(cluster, found).await?);
        let progress = env.printer.progress("applying the changes");
        let applied = match &self.branch {
            None => review.apply(changes.clone(), rules, selection).await,
            Some(branch) => {
                let files = changes.files.iter().filter(|it| !selection.excludes(&it.path));
                let files: Vec<_> = files.map(|it| (it.path.clone(), it.status())).collect();
                if files.is_empty() {
                    output::warn_skipped(&changes, &env.printer);
                    return Err(
                        Failure::new(format!("sandbox {name} has no changes to commit")).into()
                    );
                }
                let message = format!("Apply the changes of sandbox {name}\n");
                let done =
                    review.commit(changes.clone(), rules, selection, branch.clone(), message);
                done.await.map(|()| Applied { files, backup: None })
            }
        };
        drop(progress);
        let applied = applied.map_err(|error| review::explain(error, &name))?;
        self.print(found, &changes, &applied, env)?;
        Ok(Exit::OK)
    }

    fn print(
        &self,
        found: &v1::Sandbox,
        changes: &Changes,
        applied: &Applied,
        env: &Env,
    ) -> std::io::Result<()> {
        let files = applied.files.iter();
        if env.printer.json() {
            return env.printer.view(&AppliedView {
                sandbox: found.into(),
                digest: changes.digest(),
                branch: self.branch.as_deref(),
                files: files
                    .map(|(path, change)| FileView { path: path.to_string(), change })
                    .collect(),
                skipped: output::skipped(changes),
                backup: applied.backup.as_ref().map(TreePath::to_string),
            });
        }
        let rows: Vec<_> =
            files.map(|(path, how)| vec![(*how).to_owned(), path.to_string()]).collect();
        human::table(&rows).iter().try_for_each(|line| env.printer.answer(line))?;
        if let Some(branch) = &self.branch {
            env.printer.answer(format!("created the branch {branch}"))?;
        } else if rows.is_empty() {
            env.printer.answer("nothing to apply")?;
        }
        if let Some(backup) = &applied.backup {
            env.printer.note(format!("the uncommitted versions of replaced files are in {backup}"));
        }
        output::warn_skipped(changes, &env.printer);
        Ok(())
    }
}

fn tree_path(typed: &Path) -> Result<TreePath, Failure> {
    let components = typed.components().filter(|it| *it != Component::CurDir);
    let names: Vec<_> = components.map(|it| it.as_os_str().as_bytes()).collect();
    TreePath::from_components(&names).map_err(|_| {
        let typed = human::excerpt(&typed.to_string_lossy());
        Failure::usage(format!("`{typed}` is not a path relative to the project folder"))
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
    backup: Option<String>,
}

#[derive(Serialize)]
struct FileView<'a> {
    path: String,
    change: &'a str,
}
