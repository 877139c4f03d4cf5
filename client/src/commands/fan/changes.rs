//! The changes of a run set's attempts. All attempts share one base, and each one's changes are cached
//! because reading them starts its sandbox.

use std::fs;

use anyhow::Context as _;
use towline_proto::v1::{self, Desired};
use towline_sdk::config::write_private;
use towline_sdk::run_sets;
use towline_sync::review::{Changes, Review};

use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::Failure;
use crate::folder::ProjectFolder;
use crate::review;

/// The cached changes in an attempt's state directory, and the generation of the stopped sandbox that
/// they belong to.
const CACHE: &str = "review-cache";
const CACHE_GENERATION: &str = "review-cache-generation";

/// Returns the id of a set's state directory. It is known before the set exists, so that the base is
/// recorded first.
pub(super) fn state_id(spec: &v1::RunSetSpec) -> Vec<u8> {
    blake3::hash(&[&spec.source_id[..], spec.name.as_bytes()].concat()).as_bytes()[..16].to_vec()
}

/// Returns the folder and the set's base, if this machine has both.
pub(super) fn base(set: &v1::RunSet) -> Option<(ProjectFolder, Review)> {
    let source = v1::SandboxSpec { folder: set.folder.clone(), ..v1::SandboxSpec::default() };
    let folder = ProjectFolder::of_sandbox(&source)?;
    let review = review::in_folder(&folder, &state_id(set.spec.as_ref()?)).ok()?;
    review.has_base().then_some((folder, review))
}

/// Returns the sandbox and the changes of an attempt that has ended.
pub(super) async fn of(
    cluster: &Cluster,
    set: &v1::RunSet,
    attempt: &v1::Attempt,
    env: &Env,
) -> anyhow::Result<(v1::Sandbox, Changes)> {
    let (name, number) = (run_sets::name(set), attempt.number);
    if !attempt.state().is_final() {
        let hint = format!("`tow fan show {name} --follow` waits for it");
        return Err(Failure::new(format!("attempt {number} has not ended")).hint(hint).into());
    }
    let Some((folder, base)) = base(set) else {
        let text = format!("this machine has no record of the folder that {name} started with");
        let hint = "only the user who created a run set from a project folder can review it";
        return Err(Failure::new(text).hint(hint).into());
    };
    let record = async || {
        let found = cluster.sandbox_by_id(&attempt.sandbox_id).await?;
        found.with_context(|| format!("the sandbox of attempt {number} was removed"))
    };
    let found = record().await?;
    review::in_folder(&folder, &found.id)?.inherit(&base)?;
    let state = towline_sync::state_directory(&found.id)?;
    let (cache, marker) = (state.join(CACHE), state.join(CACHE_GENERATION));
    let is_current = fs::read_to_string(&marker).is_ok_and(|it| it == found.generation.to_string());
    if is_current && let Ok(Some(changes)) = Changes::load(&cache) {
        return Ok((found, changes));
    }
    let changes = Box::pin(review::changes(cluster, &found, env)).await?;
    let found = record().await?;
    if found.desired() == Desired::Stopped {
        changes.store(&cache)?;
        write_private(&marker, found.generation.to_string().as_bytes())
            .with_context(|| format!("could not write `{}`", marker.display()))?;
    }
    Ok((found, changes))
}

/// Deletes this machine's state of a removed set.
pub(super) fn forget(set: &v1::RunSet) -> anyhow::Result<()> {
    let attempts = set.attempts.iter().map(|it| it.sandbox_id.clone()).filter(|id| !id.is_empty());
    attempts.chain(set.spec.as_ref().map(state_id)).try_for_each(|id| towline_sync::forget(&id))
}
