//! Hands an unfinished migration to the user's coding agent, and judges what it makes of it.
//!
//! The agent works in a private sandbox, so its changes reach the folder only through a review.

use std::process::Stdio;

use serde::Serialize;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use towline_sdk::{human, ids};
use towline_supply_chain::migration::{self, Judge, Source, Verdict};
use towline_sync::review::Changes;
use towline_workspace::agent::definition;
use towline_workspace::recipe::migration::Migration;
use towline_workspace::recipe::proposal::Proposal;
use towline_workspace::{review, sandbox};

use super::{Attempt, Job};
use crate::env::selected_project;
use crate::error::Failure;

const TASK: &str = include_str!("task.txt");
/// Maximum number of times that the agent is started.
const ROUNDS_MAX: u32 = 3;
/// Maximum size of a Dockerfile in the agent's prompt, which is one argument of a command.
const DRAFT_MAX: usize = 64 << 10;

/// A coding agent that is ready to be asked.
pub(super) struct Helper {
    name: String,
    /// The arguments before its prompt.
    task: Vec<String>,
}

/// The agent's work, which awaits the user's review.
#[derive(Serialize)]
pub(super) struct Handover {
    sandbox: String,
    rounds: u32,
    /// The digest of the changes that were judged.
    digest: String,
}

impl Handover {
    pub(super) fn advice(&self, verdict: &Verdict) -> String {
        let Self { sandbox, digest, .. } = self;
        if verdict.failure.is_some() {
            format!(
                "`tow diff {sandbox} --folder` shows the agent's last attempt, and `tow rm --force \
                 {sandbox}` discards it"
            )
        } else {
            format!(
                "the agent's result passes: `tow diff {sandbox} --folder` shows it, and `tow apply \
                 {sandbox} --expect {digest}` applies it"
            )
        }
    }
}

impl Helper {
    /// Finds the agent, so that a mistake in the request shows before the builds.
    pub(super) fn new(name: &str, source: &Source) -> Result<Self, Failure> {
        let agent = definition::load(&definition::directory()?, name, Some(&source.folder.path))?;
        source.in_folder(&source.dockerfile)?;
        Ok(Self { name: agent.name, task: agent.definition.task })
    }

    /// Lets the agent work until its result passes. The last verdict replaces that of `attempt`.
    pub(super) async fn finish(
        &self,
        job: &Job<'_>,
        attempt: &mut Attempt,
        judge: &mut Judge<'_>,
    ) -> Result<Handover, Failure> {
        let sandbox = format!("migrate-{:08x}", u32::from_le_bytes(ids::random()));
        let mut handover = Handover { sandbox, rounds: 0, digest: String::new() };
        let task = task(job, attempt)?;
        attempt.error = None;

        while let Some(failure) = attempt.verdict.failure.clone()
            && handover.rounds < ROUNDS_MAX
        {
            job.env.printer.caveat(format!("{failure}; asking {}", self.name));
            let prompt = format!("{task}\n{}", problem(job, attempt, &failure, handover.rounds));
            self.ask(job, &handover.sandbox, &prompt).await?;
            handover.rounds += 1;
            attempt.missing.clear();

            let record = sandbox::find(job.cluster, &handover.sandbox).await?;
            let changes = review::changes(job.cluster, &record, job.env).await?;
            if changes.digest() == handover.digest {
                break;
            }
            handover.digest = changes.digest();
            attempt.verdict = judge_changes(job, changes, judge).await?;
        }
        Ok(handover)
    }

    /// Runs `tow agent` as a process of its own, whose output then stays out of this command's answer.
    async fn ask(&self, job: &Job<'_>, sandbox: &str, prompt: &str) -> Result<(), Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["agent", &self.name, "--private", "--no-mcp", "--name", sandbox]);
        command.args(job.env.context.iter().map(|name| format!("--context={name}")));
        command.args(selected_project().map(|name| format!("--project={name}")));
        command.args(job.args.testing.placement_flags());
        command.arg("--").args(&self.task).arg(prompt);

        command.current_dir(&job.source.folder.path).kill_on_drop(true);
        let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status().await?;
        if status.success() {
            return Ok(());
        }

        let failure = Failure::new(format!("the agent {} failed", self.name));
        if job.cluster.find_sandbox(sandbox).await?.is_none() {
            return Err(failure);
        }
        Err(failure.hint(format!("`tow diff {sandbox} --folder` shows what it has changed")))
    }
}

/// Returns the part of the prompt that is the same in each round.
fn task(job: &Job<'_>, attempt: &Attempt) -> Result<String, Failure> {
    if attempt.draft.text.len() > DRAFT_MAX {
        let limit = human::bytes(DRAFT_MAX as u64);
        return Err(Failure::new(format!(
            "an agent cannot take a Dockerfile of more than {limit}"
        )));
    }

    let source = job.source;
    let variant = attempt.variant.as_ref().map(|name| {
        format!("A build stage can use {name}, which is the same system with a shell and root.")
    });
    let mut task = TASK
        .replace("{dockerfile}", &source.in_folder(&source.dockerfile)?.to_string_lossy())
        .replace("{context}", &format!("./{}", source.in_folder(&source.context)?.display()))
        .replace("{base}", &job.args.onto)
        .replace("{variant}", &variant.unwrap_or_default())
        .replace("{draft}", &attempt.draft.text);
    if let Some(stage) = &source.target {
        task += &format!("\nThe stage {stage} is the one that is built, and counts as the last.\n");
    }
    Ok(task)
}

/// Describes why the rules' draft, or the agent's previous result, was refused.
fn problem(job: &Job<'_>, attempt: &Attempt, failure: &str, rounds: u32) -> String {
    let mut text = if rounds == 0 {
        format!("That replacement is not enough: {failure}.\n")
    } else {
        format!("The files now have your earlier attempt, which failed: {failure}.\n")
    };
    for need in &attempt.missing {
        let dependents = need.needed_by.join(", ");
        text += &format!("The {} {} is needed by {dependents}.\n", need.kind.noun(), need.name);
    }
    text + "\nThe last output of the builds and tests was:\n\n" + &job.transcript.take()
}

/// Judges the folder as it would be after `changes`.
async fn judge_changes(
    job: &Job<'_>,
    changes: Changes,
    judge: &mut Judge<'_>,
) -> Result<Verdict, Failure> {
    let refusal = |why: String| Ok(Verdict { failure: Some(why), ..Verdict::default() });
    let rules = job.cluster.file_rules("", &judge.template().policy).await?;
    let folder = job.source.folder.path.clone();
    let proposal = match spawn_blocking(move || Proposal::new(&folder, rules, &changes)).await? {
        Ok(proposal) => proposal,
        Err(error) => return refusal(format!("{error:#}")),
    };

    let source = job.source.within(&proposal)?;
    let Ok(text) = migration::read(&source.dockerfile) else {
        return refusal("the Dockerfile cannot be read".to_owned());
    };

    // The original passes every test, so the base has to be checked.
    let base = &job.args.onto;
    let migration = Migration::new(&text, &source.args, source.target.as_deref(), base);
    if !migration.is_ok_and(|migration| migration.from == *base) {
        return refusal(format!("the last stage does not start from {base}"));
    }

    match judge.judge(&source, &text).await {
        Err(error) if migration::is_failed_build(&error) => refusal("the build failed".to_owned()),
        verdict => verdict,
    }
}
