//! The changes of a run set's attempts. All attempts share one base, and each one's changes are cached
//! because reading them starts its sandbox.

use std::fs;

use towline_proto::lifecycle::Action;
use towline_proto::v1::{self};
use towline_sdk::config::write_private;
use towline_sdk::removal::{Decision, decide};
use towline_sdk::{ErrorKind, run_sets};
use towline_sync::review::Changes;

use crate::cluster::Cluster;
use crate::error::{Context as _, Failure, Result};
use crate::frontend::Frontend;
use crate::removal::{self, Facts, Intent, Loss};
use crate::review::base::{of_run_set, run_set_state_id};
use crate::{review, state};

/// The cached changes in an attempt's state directory, and the generation of the stopped sandbox that
/// they belong to.
const CACHE: &str = "review-cache";
const CACHE_GENERATION: &str = "review-cache-generation";

/// Returns the sandbox and the changes of an attempt that has ended.
pub async fn of(
    cluster: &Cluster,
    set: &v1::RunSet,
    attempt: &v1::Attempt,
    frontend: &dyn Frontend,
) -> Result<(v1::Sandbox, Changes)> {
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
    let record = async || {
        let found = cluster.sandbox_by_id(&attempt.sandbox_id).await?;
        found.with_context(|| format!("the sandbox of attempt {number} was removed"))
    };
    let found = record().await?;
    state::review(&folder, &found.id)?.inherit(&base)?;
    let state = state::directory(&found.id)?;
    let cache = state.join(CACHE);
    let marker = state.join(CACHE_GENERATION);
    if let Some(changes) = cached(&found) {
        return Ok((found, changes));
    }
    let changes = review::changes(cluster, &found, frontend).await?;
    let found = record().await?;
    if found.has_requested(Action::Stop) {
        changes.store(&cache)?;
        write_private(&marker, found.generation.to_string().as_bytes())
            .with_context(|| format!("could not write `{}`", marker.display()))?;
    }
    Ok((found, changes))
}

/// Returns the changes that were last read, if the sandbox has not run since.
fn cached(found: &v1::Sandbox) -> Option<Changes> {
    let state = state::directory(&found.id).ok()?;
    let generation = fs::read_to_string(state.join(CACHE_GENERATION)).ok()?;
    if generation != found.generation.to_string() {
        return None;
    }
    Changes::load(&state.join(CACHE)).ok()?
}

/// Removes an attempt's sandbox if it is stopped, and returns what is lost with it. The facts of a
/// stopped sandbox hold only for its generation. Any other sandbox is removed with its set.
pub async fn discard(cluster: &Cluster, found: v1::Sandbox) -> Result<Facts> {
    let mut facts = facts(found);
    if facts.sandbox.has_requested(Action::Stop)
        && let Decision::Remove(removal) = decide(&facts, Intent::RunSet)
    {
        match cluster.request_removal(&removal).await {
            Err(error) if error.kind() == ErrorKind::SandboxChanged => {
                facts.losses.push(Loss::Unknown("it was started in the meantime".to_owned()));
            }
            deleting => drop(deleting?),
        }
    }
    Ok(facts)
}

/// Returns what is lost with an attempt's sandbox, as far as that is known without starting it.
fn facts(found: v1::Sandbox) -> Facts {
    let (mut facts, folder) = removal::known(found);
    if folder.is_some() {
        match (review::of(&facts.sandbox), cached(&facts.sandbox)) {
            (Ok(review), Some(changes)) => {
                facts.losses.extend(removal::of_changes(&review, &changes));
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
