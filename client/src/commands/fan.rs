//! `tow fan`: run sets, whose attempts the control plane runs in copies of one sandbox.

pub mod create;
mod show;
mod table;

use std::io::IsTerminal as _;

use clap::{Args, Subcommand};
use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::views::RunSetView;
use towline_sdk::{human, run_sets};
use towline_sync::review::history::may_have_commits;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::run_set::changes;
use towline_workspace::{removal, review};

use crate::args::AddedFlags;
use crate::changes::apply::ApplyOptions;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::logs::{self, LogsArgs};
use crate::output::json;

/// Maximum number of attempts whose lost changes are named when a set is removed.
const WARNINGS_MAX: usize = 10;

/// Arguments of `tow fan`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct FanArgs {
    /// The subcommand; without one, a run set is created.
    #[command(subcommand)]
    pub verb: Option<FanVerb>,
    /// The new run set.
    #[command(flatten)]
    pub create: create::NewRunSetArgs,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// The subcommands of `tow fan`.
#[derive(Debug, Subcommand)]
pub enum FanVerb {
    /// List run sets
    Ls,
    /// Show a run set's attempts, live on a terminal
    Show {
        /// Name or ID of the run set
        #[arg(value_name = "SET")]
        set: String,
        /// Wait until the set has ended, and fail if no attempt passed
        #[arg(short, long)]
        follow: bool,
        /// Print the table once, even on a terminal
        #[arg(long, conflicts_with = "follow")]
        no_stream: bool,
    },
    /// Show the output of an attempt's command and check
    Logs {
        /// The attempt.
        #[command(flatten)]
        attempt: AttemptArgs,
        /// Follow the output until the command exits
        #[arg(short, long)]
        follow: bool,
    },
    /// Show an attempt's changes to the workspace folder, as a patch
    Diff {
        /// The attempt.
        #[command(flatten)]
        attempt: AttemptArgs,
        /// List the changed files instead of the patch
        #[arg(long)]
        stat: bool,
    },
    /// Merge an attempt's changes into the workspace folder
    Apply {
        /// The attempt.
        #[command(flatten)]
        attempt: AttemptArgs,
        /// The way to apply the changes.
        #[command(flatten)]
        options: ApplyOptions,
    },
    /// Cancel the unfinished attempts of a run set, and remove their sandboxes
    Cancel {
        /// Name or ID of the run set
        #[arg(value_name = "SET")]
        set: String,
    },
    /// Remove run sets, with all attempts and their changes
    Rm {
        /// Names or IDs of the run sets
        #[arg(required = true, value_name = "SET")]
        sets: Vec<String>,
    },
}

/// The arguments that select one attempt.
#[derive(Debug, Args)]
pub struct AttemptArgs {
    /// Name or ID of the run set
    #[arg(value_name = "SET")]
    pub set: String,
    /// Number of the attempt
    #[arg(value_name = "ATTEMPT")]
    pub number: u32,
}

pub(super) async fn run(args: FanArgs, flags: AddedFlags, env: &Env) -> Outcome {
    let Some(verb) = args.verb else { return create::run(args.create, flags.branch, env).await };
    let cluster = Cluster::open(env, Start::UnlessDown).await?;

    match verb {
        FanVerb::Ls => list(&cluster, env).await,
        FanVerb::Show { set, follow, no_stream } => {
            let is_live = !no_stream && !args.json && std::io::stdout().is_terminal();
            let set = find(&cluster, &set).await?;
            let set = show::show(&cluster, set, follow || is_live, env).await?;
            Ok(if follow { show::verdict(&set) } else { Exit::OK })
        }
        FanVerb::Logs { attempt, follow } => {
            let (_, attempt) = attempt.find(&cluster).await?;
            let name = json::id_text::<SandboxId>(&attempt.sandbox_id);
            let has_check = !attempt.check_id.is_empty() && !args.json;
            let guest = Guest::named(env, &name).await?;
            if has_check && logs::show_previous(&guest, &attempt.command_id).await? {
                env.printer.note("the output of the check follows");
            }

            let args = LogsArgs {
                follow,
                tail: None,
                since: None,
                timestamps: false,
                exec: None,
                blocked: false,
                json: args.json,
                name,
            };
            logs::print(args, env).await
        }
        FanVerb::Diff { attempt, stat } => {
            let (set, attempt) = attempt.find(&cluster).await?;
            let (sandbox, changes) = changes::of(&cluster, &set, &attempt, env).await?;
            // Reading the commits starts the sandbox, which the cached changes do not need.
            let mut commits = Vec::new();
            if may_have_commits(&changes) {
                commits =
                    changes::with_changes(&cluster, &set, &attempt, env, async |running, _| {
                        review::commits(&cluster, running, env).await
                    })
                    .await?;
            }
            crate::changes::print(&sandbox, changes, &commits, stat, &env.printer)?;
            Ok(Exit::OK)
        }
        FanVerb::Apply { attempt, options } => {
            options.selection()?;
            let (set, attempt) = attempt.find(&cluster).await?;
            let (sandbox, changes) = changes::of(&cluster, &set, &attempt, env).await?;
            if attempt.state() != v1::AttemptState::Passed {
                env.printer.warning(format!("attempt {} did not pass", attempt.number));
            }

            if options.branch.is_some() && !flags.squash {
                return changes::with_changes(
                    &cluster,
                    &set,
                    &attempt,
                    env,
                    async |running, changes| {
                        options.apply_with_commits(&cluster, running, changes, env).await
                    },
                )
                .await?;
            }
            options.apply(&cluster, &sandbox, changes, env).await
        }
        FanVerb::Cancel { set } => cancel(&cluster, &set, env).await,
        FanVerb::Rm { sets } => remove(&cluster, &sets, env).await,
    }
}

async fn find(cluster: &Cluster, id_or_name: &str) -> anyhow::Result<v1::RunSet> {
    let set = cluster.find_run_set(id_or_name).await?;
    set.filter(run_sets::is_ordinary).ok_or_else(|| {
        let text = format!("there is no run set `{}`", human::excerpt(id_or_name));
        Failure::new(text).hint("`tow fan ls` lists run sets").into()
    })
}

impl AttemptArgs {
    /// Returns the set and the attempt, which has a sandbox.
    async fn find(&self, cluster: &Cluster) -> anyhow::Result<(v1::RunSet, v1::Attempt)> {
        let set = find(cluster, &self.set).await?;
        let name = run_sets::name(&set);
        let number = self.number;
        let text = match set.attempts.iter().find(|it| it.number == number).cloned() {
            Some(attempt) if !attempt.sandbox_id.is_empty() => return Ok((set, attempt)),
            Some(attempt) => {
                format!(
                    "attempt {number} has no sandbox: its status is {}",
                    table::status(&attempt)
                )
            }
            None => format!("run set {name} has attempts 1 to {}", set.attempts.len()),
        };
        Err(Failure::new(text).hint(format!("`tow fan show {name}` lists them")).into())
    }
}

async fn list(cluster: &Cluster, env: &Env) -> Outcome {
    let mut sets = cluster.list_run_sets().await?;
    sets.retain(run_sets::is_ordinary);
    if env.printer.json() {
        sets.iter().try_for_each(|set| env.printer.view(&RunSetView::from(set)))?;
    } else {
        env.printer.answer_lines(&table::sets(&sets))?;
    }
    Ok(Exit::OK)
}

async fn cancel(cluster: &Cluster, name: &str, env: &Env) -> Outcome {
    let mut set = find(cluster, name).await?;
    if !set.state().is_final() {
        set = cluster.cancel_run_set(&set).await?;
    }

    let progress = env.printer.progress(format!("cancelling {}", run_sets::name(&set)));
    while !set.state().is_final() {
        set = show::next(cluster, &set).await?;
    }
    drop(progress);

    env.printer.result(&RunSetView::from(&set), table::headline(&set))?;
    Ok(Exit::OK)
}

async fn remove(cluster: &Cluster, names: &[String], env: &Env) -> Outcome {
    // Nothing is removed if any of the names is wrong.
    let mut sets = Vec::new();
    for name in names {
        sets.push(find(cluster, name).await?);
    }

    for set in &sets {
        let name = run_sets::name(set);
        let mut sandboxes = cluster.list_sandboxes(set.folder.clone()).await?;
        sandboxes
            .retain(|sandbox| set.attempts.iter().any(|attempt| attempt.sandbox_id == sandbox.id));
        let mut attempts = Vec::new();
        for sandbox in sandboxes {
            attempts.push(changes::discard(cluster, sandbox).await?);
        }

        cluster.delete_run_set(set, &env.printer.progress(format!("removing {name}"))).await?;

        let mut with_work = attempts.iter().filter(|facts| !facts.losses.is_empty());
        with_work.by_ref().take(WARNINGS_MAX).for_each(|facts| removal::warn(facts, env));
        if let more @ 1.. = with_work.count() {
            env.printer.warning(format!(
                "{more} more attempts are removed with their changes; `tow checkpoint ls` lists \
                 the disks that are kept"
            ));
        }

        changes::forget(set)?;
        env.printer.result(&RunSetView::from(set), format!("removed {name} and its sandboxes"))?;
    }
    Ok(Exit::OK)
}
