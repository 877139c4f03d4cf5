//! Selects an existing sandbox for a folder.

use towline_proto::v1::{self, Desired};

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::{sandbox, state, user};

/// Returns the folder's newest sandbox, optionally restricted to one name.
pub async fn folder_sandbox(
    cluster: &Cluster,
    folder: &ProjectFolder,
    name: Option<&str>,
) -> Result<Option<v1::Sandbox>> {
    let all = cluster.list_sandboxes(Some(folder.to_proto())).await?;
    // A fork is selected only by name.
    let named = |found: &v1::Sandbox| match name {
        Some(name) => found.spec.as_ref().is_some_and(|spec| spec.name == name),
        None => !state::is_fork(found),
    };
    // A coding agent's sandbox does not displace the user's own.
    let rank =
        |found: &v1::Sandbox| (state::agent(found).is_none(), found.created_ms, found.id.clone());
    Ok(all.into_iter().filter(usable).filter(named).max_by_key(rank))
}

/// Returns the named sandbox, or the current folder's.
pub async fn named_or_current(cluster: &Cluster, name: Option<&str>) -> Result<v1::Sandbox> {
    if let Some(name) = name {
        return sandbox::find(cluster, name).await;
    }
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref())?;
    let found = folder_sandbox(cluster, &folder, None).await?;
    found.ok_or_else(|| {
        let text = format!("there is no sandbox for the folder `{}`", folder.path.display());
        Failure::new(text).hint("`tow run -- CMD` creates one; `tow ls` lists all")
    })
}

/// Returns whether `tow run` can reuse the sandbox: it is neither being removed nor created by
/// `--rm`.
pub(crate) fn usable(found: &v1::Sandbox) -> bool {
    let throwaway = found.spec.as_ref().is_some_and(|spec| spec.remove_on_exit);
    found.desired() != Desired::Deleted && !throwaway
}

/// Returns the named sandbox, or the folder's only running one.
pub async fn running_for_sync(
    cluster: &Cluster,
    folder: &ProjectFolder,
    name: Option<&str>,
) -> Result<v1::Sandbox> {
    if let Some(name) = name {
        let found = sandbox::find(cluster, name).await?;
        if found.spec.as_ref().and_then(ProjectFolder::of_sandbox).as_ref() != Some(folder) {
            let text = format!("sandbox {name} belongs to another folder");
            return Err(Failure::new(text).hint("`tow ls` shows each sandbox's folder"));
        }
        sandbox::must_run(&found, "synchronised")?;
        return Ok(found);
    }
    let mut running = cluster.list_sandboxes(Some(folder.to_proto())).await?;
    running.retain(|found| sandbox::phase(found) == v1::Phase::Running);
    running.retain(|found| !state::is_fork(found));
    match &running[..] {
        [] => {
            Err(Failure::new("this folder has no running sandbox")
                .hint("`tow run -- CMD…` starts one"))
        }
        [found] => Ok(found.clone()),
        several => {
            let names: Vec<String> = several.iter().map(sandbox::name).collect();
            let text = format!("this folder has several running sandboxes: {}", names.join(", "));
            Err(Failure::usage(text).hint("name one with `--sandbox`"))
        }
    }
}
