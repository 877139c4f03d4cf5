//! Finds the base for a private copy that this machine did not make itself: an attempt of a run set, or
//! a fork that was made over HTTP or with the SDK.

use std::sync::Arc;

use towline_proto::v1;
use towline_sync::review::Review;

use super::{explain, of};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::sync;
use crate::sync::fork::Inheritance;
use crate::{sandbox, state};

/// Maximum length of a chain of forks without a base.
const ANCESTORS_MAX: usize = 16;

/// Returns the id of a run set's state directory. It is known before the set exists, so that the base
/// is recorded first.
pub(crate) fn run_set_state_id(spec: &v1::RunSetSpec) -> Vec<u8> {
    blake3::hash(&[&spec.source_id[..], spec.name.as_bytes()].concat()).as_bytes()[..16].to_vec()
}

/// Returns the folder and the base of a run set, if this machine has both.
pub fn of_run_set(set: &v1::RunSet) -> Option<(ProjectFolder, Review)> {
    let source = v1::SandboxSpec { folder: set.folder.clone(), ..v1::SandboxSpec::default() };
    let folder = ProjectFolder::of_sandbox(&source)?;
    let review = state::review(&folder, &run_set_state_id(set.spec.as_ref()?)).ok()?;
    review.has_base().then_some((folder, review))
}

/// The place from which a sandbox without a base can get one.
enum Origin {
    /// The base of a run set, or of a private copy that the sandbox was forked from.
    Shared(Review),
    /// The sync state of the sandbox that it was forked from at this time.
    Synced { source: Box<v1::Sandbox>, forked_ms: u64 },
}

async fn origin(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
) -> Result<Option<Origin>> {
    // Walk up the chain of forks to the first ancestor that has a base or a sync state.
    let mut copy = sandbox.clone();
    for _ in 0..ANCESTORS_MAX {
        if !copy.run_set.is_empty() {
            let set = cluster.find_run_set(&format!("{}/{}", copy.project, copy.run_set)).await?;
            return Ok(set.as_ref().and_then(of_run_set).map(|(_, base)| Origin::Shared(base)));
        }

        let Some(forked_from) = &copy.forked_from else { break };
        let Some(source) = cluster.sandbox_by_id(&forked_from.sandbox_id).await? else { break };
        let review = state::review(folder, &source.id)?;

        // Each sync of a private copy replaces its base. The source's base is the fork's too only if
        // it was recorded before the fork.
        let has_synced = sync::has_synced(&review.target().state);
        if review.has_base() && (!has_synced || review.has_base_before(copy.created_ms)) {
            return Ok(Some(Origin::Shared(review)));
        }
        if has_synced {
            let forked_ms = copy.created_ms;
            return Ok(Some(Origin::Synced { source: Box::new(source), forked_ms }));
        }
        copy = source;
    }
    Ok(None)
}

/// Returns the folder of a private copy that has no base, but should have one.
fn lacking(sandbox: &v1::Sandbox) -> Option<ProjectFolder> {
    let lacks_base =
        state::is_fork(sandbox) && !state::awaits_upload(sandbox) && of(sandbox).is_err();
    if !lacks_base {
        return None;
    }
    ProjectFolder::of_sandbox(sandbox.spec.as_ref()?)
}

/// Fails unless a sandbox has a base, or can get one once it runs.
pub(crate) async fn check_base(cluster: &Cluster, sandbox: &v1::Sandbox) -> Result<()> {
    match lacking(sandbox) {
        Some(folder) if origin(cluster, sandbox, &folder).await?.is_some() => Ok(()),
        _ => of(sandbox).map(drop),
    }
}

/// Gives a running sandbox its base if it has none and one can be found.
pub(super) async fn provide(
    cluster: &Cluster,
    running: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<()> {
    let Some(folder) = lacking(running) else { return Ok(()) };
    let review = state::review(&folder, &running.id)?;
    match origin(cluster, running, &folder).await? {
        None => {}
        Some(Origin::Shared(base)) => review.inherit(&base)?,
        Some(Origin::Synced { source, forked_ms }) => {
            let _progress = frontend.reporter().progress("recording the folder's state");
            let source_guest = Guest::of(frontend, cluster.clone(), &source)?;
            let mut inheritance =
                Inheritance::saved(&source_guest, &source, &folder, frontend).await?;
            let synced = inheritance.take_sync_state();
            inheritance.pass_to(running)?;
            let guest = Guest::of(frontend, cluster.clone(), running)?;
            let adopted = review.adopt(&guest, synced, forked_ms, Arc::new(|_| {})).await;
            adopted.map_err(|error| explain(error, &sandbox::name(running)))?;
        }
    }
    Ok(())
}
