//! Ends each attempt of a run set as a local branch, whose name is a prefix and the attempt's number.

use std::fs;

use towline_proto::v1;
use towline_sync::review::Changes;

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::review::base::run_set_state_id;
use crate::review::{self, ApplyOptions};
use crate::{branch, sandbox, state};

/// The file in a set's state directory that contains the prefix.
const PREFIX_MARKER: &str = "branch-prefix";
/// The file in an attempt's state directory that names its branch. It is empty if the attempt has
/// changed nothing.
const RESULT_MARKER: &str = "result-branch";

/// Fails unless the branches of all attempts can be created.
pub async fn check(source: &v1::Sandbox, prefix: &str, attempts: usize) -> Result<()> {
    let Some(folder) = source.spec.as_ref().and_then(ProjectFolder::of_sandbox) else {
        let text =
            format!("sandbox {} has no workspace folder on this machine", sandbox::name(source));
        return Err(Failure::new(text).hint("omit `--branch`"));
    };

    for number in 1..=attempts {
        let name = format!("{prefix}-{number}");
        if branch::plan(&folder, &name).await?.exists {
            let text = format!("the branch `{name}` already exists");
            return Err(Failure::new(text).hint("choose another `--branch`"));
        }
    }
    Ok(())
}

/// Records that the attempts of a new set end as branches.
pub fn request(set: &v1::RunSet, prefix: &str) -> Result<()> {
    let Some(spec) = &set.spec else { return Ok(()) };
    state::write(&state::directory(&run_set_state_id(spec))?.join(PREFIX_MARKER), prefix.as_bytes())
}

/// Returns the branch that an attempt has ended as.
pub fn of(attempt: &v1::Attempt) -> Option<String> {
    read(&attempt.sandbox_id, RESULT_MARKER).filter(|name| !name.is_empty())
}

/// Returns the branch that has yet to be created for an attempt.
pub(super) fn missing(set: &v1::RunSet, attempt: &v1::Attempt) -> Option<String> {
    if read(&attempt.sandbox_id, RESULT_MARKER).is_some() {
        return None;
    }
    let prefix = read(&run_set_state_id(set.spec.as_ref()?), PREFIX_MARKER)?;
    Some(format!("{prefix}-{}", attempt.number))
}

/// Creates the branch of an attempt. Guarded changes arrive with a warning, as with `tow run --branch`.
pub(super) async fn create(
    cluster: &Cluster,
    running: &v1::Sandbox,
    changes: &Changes,
    name: &str,
    frontend: &dyn Frontend,
) -> Result<()> {
    let mut options = ApplyOptions { branch: Some(name.to_owned()), ..ApplyOptions::default() };
    options.selection.accept_all = true;
    let applied = review::apply_with_commits(cluster, running, changes, options, frontend).await?;

    if let Some(change) = changes.files.iter().find(|change| change.guarded.is_some()) {
        let warning = format!("guarded: the branch {name} changes files such as {}", change.path);
        frontend.reporter().warning(warning);
    }

    let result = if applied.is_some() { name } else { "" };
    state::write(&state::directory(&running.id)?.join(RESULT_MARKER), result.as_bytes())
}

fn read(id: &[u8], marker: &str) -> Option<String> {
    fs::read_to_string(state::directory(id).ok()?.join(marker)).ok()
}
