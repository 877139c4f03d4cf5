//! Records the `towline.toml` that was applied to a sandbox, so that a later edit is either applied
//! or rejected.
//!
//! The record is stored next to the sandbox's sync state, out of the sandbox's reach.
//! `spec/edits.rs` decides which edits the sandbox does not satisfy, and `spec/changes.rs` which of
//! those it can follow.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use towline_daemon::client::DaemonClient;
use towline_proto::v1;

use crate::error::{Failure, Result, TOWLINE_FAILED};
use crate::folder::{self, FolderConfig, ProjectFolder};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::spec::SpecOptions;
use crate::spec::changes::{self, Edits};
use crate::spec::edits::{self, Mismatch};
use crate::{ports, sandbox, state};

/// The record's name in a sandbox's state directory.
pub(crate) const FILE: &str = "config.toml";
const VERSION: u32 = 1;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    version: u32,
    config: FolderConfig,
}

fn path(sandbox: &v1::Sandbox) -> Result<PathBuf> {
    Ok(state::directory(&sandbox.id)?.join(FILE))
}

/// Records the settings that were applied to a sandbox.
pub fn store(sandbox: &v1::Sandbox, config: &FolderConfig) -> Result<()> {
    let path = path(sandbox)?;
    let text = toml::to_string(&Record { version: VERSION, config: config.clone() })?;
    state::write_hint(&path, text.as_bytes())
}

fn load(sandbox: &v1::Sandbox) -> Option<FolderConfig> {
    let text = std::fs::read_to_string(path(sandbox).ok()?).ok()?;
    let record: Record = toml::from_str(&text).ok()?;
    (record.version == VERSION).then_some(record.config)
}

/// Infers the applied settings of a sandbox without a record, such as one created by an older
/// version. A file that has not changed since the sandbox's creation was applied; otherwise every
/// key counts as edited.
fn assume(sandbox: &v1::Sandbox, folder: &ProjectFolder, now: &FolderConfig) -> FolderConfig {
    let changed_ms = std::fs::metadata(folder.path.join(folder::FILE))
        .ok()
        .and_then(|meta| u64::try_from(meta.ctime() * 1000 + meta.ctime_nsec() / 1_000_000).ok());
    if changed_ms.is_some_and(|changed| changed <= sandbox.created_ms) {
        now.clone()
    } else {
        FolderConfig::default()
    }
}

/// Returns the edits that a change of the sandbox applies, or `None` if the file is as it was last
/// applied. Fails if there is an edit that the sandbox cannot follow.
pub(crate) fn edits(
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    now: &FolderConfig,
    flags: &SpecOptions,
) -> Result<Option<Edits>> {
    let stored = load(sandbox);
    if stored.as_ref() == Some(now) {
        return Ok(None);
    }

    let applied = stored.unwrap_or_else(|| assume(sandbox, folder, now));
    let mismatches = mismatches(sandbox, &applied, now, flags)?;
    let mut refused: Vec<&Mismatch> = mismatches.iter().collect();
    refused.retain(|mismatch| !mismatch.is_overridden && !mismatch.is_changeable());
    if !refused.is_empty() {
        return Err(refusal(&sandbox::name(sandbox), &refused));
    }
    changes::of_edits(&applied, now, &mismatches).map(Some)
}

/// Compares the edits with the sandbox. The variables of a dev container are not from this file.
fn mismatches(
    sandbox: &v1::Sandbox,
    applied: &FolderConfig,
    now: &FolderConfig,
    flags: &SpecOptions,
) -> Result<Vec<Mismatch>> {
    let mut spec = sandbox.spec.clone().unwrap_or_default();
    crate::devcontainer::remove_container_env(sandbox, &mut spec.env)?;
    edits::mismatches(applied, now, &spec, flags)
}

/// Rejects edits that the sandbox does not satisfy, applies a new idle timeout, and unpublishes ports
/// that were removed from the file. `run_flags` is set for `tow run`, which publishes the file's ports
/// itself.
pub(crate) async fn check(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    now: &FolderConfig,
    run_flags: Option<&SpecOptions>,
    frontend: &dyn Frontend,
) -> Result<()> {
    let stored = load(sandbox);
    if stored.as_ref() == Some(now) {
        return Ok(());
    }

    let applied = stored.unwrap_or_else(|| assume(sandbox, folder, now));
    let no_flags = SpecOptions::default();
    let mismatches = mismatches(sandbox, &applied, now, run_flags.unwrap_or(&no_flags))?;
    let refused: Vec<&Mismatch> =
        mismatches.iter().filter(|mismatch| !mismatch.is_overridden).collect();
    if !refused.is_empty() {
        return Err(refusal(&sandbox::name(sandbox), &refused));
    }

    if run_flags.is_none_or(|flags| flags.idle.is_none()) {
        update_idle(guest, sandbox, &applied, now).await?;
    }

    // Only `tow run` publishes the file's ports, so any other command warns about the added ones.
    let unpublished = update_ports(guest.daemon(), sandbox, &applied, now).await?;
    let lacks_ports = run_flags.is_none() && unpublished > 0;
    let warning = if lacks_ports {
        Some(format!(
            "`{}`: ports: {unpublished} added and not published; `tow run` or `tow ports \
         --publish` publishes them",
            folder::FILE
        ))
    } else {
        None
    };
    crate::reported::warn_once(sandbox, "ports", warning, frontend.reporter());

    // A flag overrides an edit for one command only. The file is therefore recorded only once all of
    // it applies; until then, each command checks it again.
    if mismatches.is_empty() && !lacks_ports { store(sandbox, now) } else { Ok(()) }
}

/// Applies an edit of `idle`. Without the key, a sandbox that followed it gets the project's default.
async fn update_idle(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    applied: &FolderConfig,
    now: &FolderConfig,
) -> Result<()> {
    let before = SpecOptions::default().idle_s(applied)?;
    let wanted = SpecOptions::default().idle_s(now)?;
    let actual = sandbox.spec.as_ref().map(v1::SandboxSpec::idle_s);

    // Nothing changes if the key was not edited, or if it was removed and the sandbox has another
    // value, as from a flag.
    if before == wanted || wanted.is_none() && before != actual {
        return Ok(());
    }

    let cluster = guest.cluster().await?;
    let idle_s = match wanted {
        Some(idle_s) => idle_s,
        None => {
            // A scoped token may not list projects.
            let projects = cluster.list_projects().await.unwrap_or_default();
            let project = projects.iter().find(|project| project.name == sandbox.project);
            project.map_or(0, |project| project.default_idle_s)
        }
    };
    sandbox::sleep::set_idle(cluster, sandbox, idle_s, guest.reporter()).await
}

/// Unpublishes the ports that were removed, and counts those that were added and are not published.
async fn update_ports(
    daemon: &DaemonClient,
    sandbox: &v1::Sandbox,
    applied: &FolderConfig,
    now: &FolderConfig,
) -> Result<usize> {
    if applied.ports == now.ports {
        return Ok(0);
    }
    let before = ports::wanted(applied, &[])?;
    let wanted = ports::wanted(now, &[])?;

    let list = v1::ListPorts { sandbox_id: sandbox.id.clone() };
    let published = daemon.list_ports(list).await?;
    let mut ports = Vec::new();
    for port in &published {
        if let Some(asked) = &port.asked
            && before.contains(asked)
            && !wanted.contains(asked)
        {
            ports.push(v1::PortMapping { host_port: port.host_port, ..asked.clone() });
        }
    }
    if !ports.is_empty() {
        let request = v1::UnpublishPorts { sandbox_id: sandbox.id.clone(), ports };
        daemon.unpublish(request).await?;
    }

    let added = wanted.iter().filter(|port| !before.contains(port));
    let unpublished =
        added.filter(|port| !published.iter().any(|shown| shown.asked.as_ref() == Some(*port)));
    Ok(unpublished.count())
}

fn refusal(name: &str, mismatches: &[&Mismatch]) -> Failure {
    /// Maximum number of mismatches that one error lists.
    const LISTED_MAX: usize = 12;
    let mut text = format!("`{}` was edited, and sandbox {name} does not match it:", folder::FILE);
    for Mismatch { key, actual, wanted, .. } in mismatches.iter().take(LISTED_MAX) {
        let wanted = wanted.as_deref().unwrap_or("removed");
        text.push_str(&format!("\n  {key}: {actual} in the sandbox, {wanted} in the file"));
    }

    let commands = mismatches.iter().map(|mismatch| command_for(mismatch, name));
    let hint = match commands.collect::<Option<Vec<_>>>() {
        Some(mut commands) => {
            commands.dedup();
            format!("{} can change the sandbox", commands.join(" and "))
        }
        None => "`tow run --new` creates a sandbox with these settings".to_owned(),
    };
    Failure::new(text).hint(format!("{hint}; or undo the edit")).code(TOWLINE_FAILED)
}

/// Returns the command that applies an edit to the existing sandbox `name`, if any can.
fn command_for(mismatch: &Mismatch, name: &str) -> Option<String> {
    match mismatch.key.as_str() {
        _ if mismatch.is_changeable() => Some(format!("`tow run --name {name} -- true`")),
        "timeout" => Some(format!("`tow timeout {name}`")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_str!("../tests/golden/applied-config-1.toml");
        let record: Record = toml::from_str(golden).unwrap();
        assert_eq!((record.version, record.config.shape.cpus), (VERSION, Some(2)));
        assert_eq!(toml::to_string(&record).unwrap(), golden);
    }

    /// The GPU keys are optional, so that records without them stay readable by older versions.
    #[test]
    fn version_1_with_gpus_is_read_and_written_unchanged() {
        let golden = include_str!("../tests/golden/applied-config-1-gpus.toml");
        let record: Record = toml::from_str(golden).unwrap();
        assert_eq!(record.config.gpus.as_deref(), Some("H100:2"));
        assert_eq!(toml::to_string(&record).unwrap(), golden);
    }
}
