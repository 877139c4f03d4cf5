//! The file rules of a sandbox's policy outside of sync, where the daemon applies them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use towline_daemon::file_rules::{ServedByImage, is_in_local_image};
use towline_filesync::restrictions::Restrictions;
use towline_proto::v1;

use super::volumes;
use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;

/// Returns the rules for `tow cp`. Patterns are relative to the sandbox's folder, its volumes and the
/// current workspace folder.
pub async fn for_copy(cluster: &Cluster, sandbox: &v1::Sandbox) -> Result<Restrictions> {
    let policy = sandbox.spec.as_ref().map_or("", |spec| &spec.policy);
    let rules = cluster.file_rules(&sandbox.project, policy).await?;
    if rules.is_empty() {
        return Ok(rules);
    }

    let mut roots: Vec<PathBuf> =
        volumes::of_sandbox(&sandbox.id)?.into_iter().map(|volume| volume.host).collect();
    roots.extend(sandbox.spec.as_ref().and_then(folder_of).map(Path::to_owned));
    roots.extend(ProjectFolder::current().map(|folder| folder.path));
    Ok(rules.relative_to(roots))
}

/// Refuses to create a sandbox whose image would serve the files that its policy hides.
pub(crate) async fn check_image(cluster: &Cluster, spec: &v1::SandboxSpec) -> Result<()> {
    if let Some(folder) = folder_of(spec).filter(|folder| is_in_local_image(spec, folder))
        && cluster.file_rules("", &spec.policy).await?.hides_any()
    {
        return Err(Failure::other(ServedByImage(folder.to_owned())));
    }
    Ok(())
}

fn folder_of(spec: &v1::SandboxSpec) -> Option<&Path> {
    spec.folder.as_ref().map(|folder| Path::new(OsStr::from_bytes(&folder.path)))
}
