//! The changes of a run set's attempts. All attempts share one base, and each one's changes are cached
//! because reading them starts its sandbox.

use std::fs;

use towline_proto::lifecycle::Action;
use towline_proto::v1::{self};
use towline_sdk::config::write_private;
use towline_sdk::removal::{Decision, decide, insist};
use towline_sdk::{ErrorKind, human, run_sets};
use towline_sync::review::Changes;

use super::branches;
use crate::cluster::Cluster;
use crate::error::{Context as _, Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::removal::{self, Facts, Intent, Loss};
use crate::review::base::{of_run_set, run_set_state_id};
use crate::{review, state};

/// The cached changes in an attempt's state directory, and the generation of the stopped sandbox that
/// they belong to.
const CACHE: &str = "review-cache";
const CACHE_GENERATION: &str = "review-cache-generation";
/// The results and the git work that were found together with the cached changes. Each line has the
/// kind of a loss and its text.
const CACHE_LOSSES: &str = "review-cache-losses";

/// Returns the sandbox and the changes of an attempt that has ended. If it is to end as a branch, creates
/// that too.
pub async fn of(
    cluster: &Cluster,
    set: &v1::RunSet,
    attempt: &v1::Attempt,
    frontend: &dyn Frontend,
) -> Result<(v1::Sandbox, Changes)> {
    let sandbox = reviewable(cluster, set, attempt).await?;
    let branch = branches::missing(set, attempt);
    if branch.is_none()
        && let Some(changes) = cached(&sandbox)
    {
        return Ok((sandbox, changes));
    }

    let changes = with_changes(cluster, set, attempt, frontend, async |running, changes| {
        if let Some(branch) = &branch
            && let Err(error) = branches::create(cluster, running, &changes, branch, frontend).await
        {
            frontend.reporter().warning(format!("could not create the branch {branch}: {error:#}"));
        }
        changes
    })
    .await?;
    Ok((sandbox_of(cluster, attempt).await?, changes))
}

/// Returns the sandbox of an attempt that has ended, after giving it the set's base.
async fn reviewable(
    cluster: &Cluster,
    set: &v1::RunSet,
    attempt: &v1::Attempt,
) -> Result<v1::Sandbox> {
    let name = run_sets::name(set);
    let number = attempt.number;
    if !attempt.state().is_final() {
        let hint = format!("`tow fan show {name} --follow` waits for it");
        return Err(Failure::new(format!("attempt {number} has not ended")).hint(hint));
    }
    let Some((folder, base)) = of_run_set(set) else {
        let text = format!("this machine has no record of the folder that {name} started with");
        let hint = "only the user who created a run set from a workspace folder can review it";
        return Err(Failure::new(text).hint(hint));
    };

    let sandbox = sandbox_of(cluster, attempt).await?;
    state::review(&folder, &sandbox.id)?.inherit(&base)?;
    Ok(sandbox)
}

/// Starts the sandbox of an attempt that has ended, and passes its changes to `work` while it runs.
#[doc(hidden)] // internal
pub async fn with_changes<T>(
    cluster: &Cluster,
    set: &v1::RunSet,
    attempt: &v1::Attempt,
    frontend: &dyn Frontend,
    work: impl AsyncFnOnce(&v1::Sandbox, Changes) -> T,
) -> Result<T> {
    let sandbox = reviewable(cluster, set, attempt).await?;
    let state = state::directory(&sandbox.id)?;
    let cache = state.join(CACHE);
    let marker = state.join(CACHE_GENERATION);

    // `tow fan rm` starts no sandbox, so it can name only the results that are found now.
    let guest = Guest::of(frontend, cluster.clone(), &sandbox)?;
    let (output, changes, losses) =
        review::with_changes(cluster, &sandbox, frontend, async |running, changes| {
            let output = work(running, changes.clone()).await;
            let losses = removal::of_private_results(&guest, running, &changes).await;
            (output, changes, losses.ok())
        })
        .await?;

    // The cache is valid for one generation, so it needs the record from after the stop.
    let sandbox = sandbox_of(cluster, attempt).await?;
    if sandbox.has_requested(Action::Stop) {
        changes.store(&cache)?;
        state::write(&state.join(CACHE_LOSSES), encode_losses(losses.as_deref()).as_bytes())?;
        write_private(&marker, sandbox.generation.to_string().as_bytes())
            .with_context(|| format!("could not write `{}`", marker.display()))?;
    }
    Ok(output)
}

async fn sandbox_of(cluster: &Cluster, attempt: &v1::Attempt) -> Result<v1::Sandbox> {
    let sandbox = cluster.sandbox_by_id(&attempt.sandbox_id).await?;
    sandbox.with_context(|| format!("the sandbox of attempt {} was removed", attempt.number))
}

/// Returns the changes that were last read, if the sandbox has not run since.
fn cached(sandbox: &v1::Sandbox) -> Option<Changes> {
    let state = state::directory(&sandbox.id).ok()?;
    let generation = fs::read_to_string(state.join(CACHE_GENERATION)).ok()?;
    if generation != sandbox.generation.to_string() {
        return None;
    }
    Changes::load(&state.join(CACHE)).ok()?
}

/// Formats the losses beside an attempt's changes. `None` means that they could not be found out.
fn encode_losses(losses: Option<&[Loss]>) -> String {
    let Some(losses) = losses else { return "unknown its results were not listed".to_owned() };

    let mut lines = Vec::new();
    for loss in losses {
        let (kind, text) = match loss {
            Loss::Results(text) => ("results", text),
            Loss::Commits(text) => ("commits", text),
            Loss::Uncommitted(text) => ("uncommitted", text),
            Loss::Unknown(text) => ("unknown", text),
            _ => continue,
        };
        lines.push(format!("{kind} {}", human::printable(text)));
    }
    lines.join("\n")
}

/// Returns the losses that were cached with an attempt's changes.
fn cached_losses(sandbox: &v1::Sandbox) -> Vec<Loss> {
    let path = state::directory(&sandbox.id).map(|state| state.join(CACHE_LOSSES));
    let text = path.ok().and_then(|path| fs::read_to_string(path).ok());

    let mut losses = Vec::new();
    for line in text.unwrap_or_else(|| encode_losses(None)).lines() {
        let (kind, text) = line.split_once(' ').unwrap_or_default();
        let text = text.to_owned();
        losses.push(match kind {
            "results" => Loss::Results(text),
            "commits" => Loss::Commits(text),
            "uncommitted" => Loss::Uncommitted(text),
            _ => Loss::Unknown(text),
        });
    }
    losses
}

/// Removes an attempt's sandbox if it is stopped or may have work, and returns what is lost with it.
/// Any other sandbox is removed with its set, which keeps no disk.
pub async fn discard(cluster: &Cluster, sandbox: v1::Sandbox) -> Result<Facts> {
    let mut facts = facts(sandbox);
    let is_stopped = facts.sandbox.has_requested(Action::Stop);

    // The facts of a stopped sandbox are valid only for its generation.
    if is_stopped && let Decision::Remove(removal) = decide(&facts, Intent::RunSet) {
        match cluster.request_removal(&removal).await {
            Err(error) if error.kind() == ErrorKind::SandboxChanged => {
                facts.losses.push(Loss::Unknown("it was started in the meantime".to_owned()));
            }
            deleting => {
                *facts.sandbox = deleting?;
                return Ok(facts);
            }
        }
    }

    // A failure here must not keep the set. The caller's warning then says that nothing is kept.
    if facts.has_work_on_disk()
        && let Ok(deleting) = cluster.request_removal(&insist(&facts)).await
    {
        *facts.sandbox = deleting;
    }
    Ok(facts)
}

/// Returns what is lost with an attempt's sandbox, as far as that is known without starting it.
fn facts(sandbox: v1::Sandbox) -> Facts {
    let (mut facts, folder) = removal::known(sandbox);
    if folder.is_some() {
        match (review::of(&facts.sandbox), cached(&facts.sandbox)) {
            (Ok(review), Some(changes)) => {
                facts.losses.extend(removal::of_changes(&review, &changes));
                facts.losses.extend(cached_losses(&facts.sandbox));
            }
            _ => facts.losses.push(Loss::Unknown("its changes were not read".to_owned())),
        }
    }
    facts
}

/// Deletes this machine's state of a removed set.
pub fn forget(set: &v1::RunSet) -> Result<()> {
    let attempts =
        set.attempts.iter().map(|attempt| attempt.sandbox_id.clone()).filter(|id| !id.is_empty());
    attempts.chain(set.spec.as_ref().map(run_set_state_id)).try_for_each(|id| state::forget(&id))
}
