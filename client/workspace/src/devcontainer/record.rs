//! The settings that apply after a sandbox is created, and the progress of its lifecycle.
//!
//! The record is stored next to the sandbox's sync state, out of the sandbox's reach, so later commands
//! need neither the flag nor the file.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use towline_proto::v1;

use super::layer::{Commands, Probe, Settings, Stage};
use super::mounts;
use super::services::Service;
use crate::error::{Failure, Result};
use crate::state;

/// The record's name in a sandbox's state directory.
pub(crate) const RECORD: &str = "devcontainer.json";
/// The first version had no [`Setup`], and only the file's own settings.
const VERSION: u32 = 2;

/// A sandbox's record. Its values may be secrets.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Record {
    version: u32,
    /// The settings of the file.
    pub(super) settings: Settings,
    /// The names of the variables that the sandbox got from `containerEnv`.
    container_env: Vec<String>,
    /// `remoteEnv` as `NAME=value`, once the sandbox's own variables are known.
    pub(super) env: Option<Vec<String>>,
    /// The stages that run once and have succeeded.
    pub(super) done: Vec<Stage>,
    /// The variables that the user's shell adds, as `NAME=value`.
    #[serde(default)]
    pub(super) probed: Vec<String>,
    /// The working directory of commands, once it exists.
    pub(super) workdir: Option<PathBuf>,
    pub(super) setup: Option<Setup>,
}

/// The settings that were fixed when the sandbox was created.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Setup {
    /// The layers before the file's.
    pub(super) inherited: Vec<Settings>,
    pub(super) mounts: mounts::MountPlan,
    /// The script that runs in the background at each start, and its user.
    pub(super) entrypoint: String,
    pub(super) entrypoint_user: String,
    pub(super) services: Vec<Service>,
}

fn path(sandbox: &v1::Sandbox) -> Result<PathBuf> {
    Ok(state::directory(&sandbox.id)?.join(RECORD))
}

impl Record {
    pub(super) fn new(settings: Settings, container_env: Vec<String>, setup: Setup) -> Self {
        Self { version: VERSION, settings, container_env, setup: Some(setup), ..Self::default() }
    }

    pub(super) fn load(sandbox: &v1::Sandbox) -> Result<Option<Self>> {
        let path = path(sandbox)?;
        let record = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.ok().and_then(|bytes| Self::parse(&bytes)),
        };
        let record = record.ok_or_else(|| {
            Failure::new(format!("could not read `{}`", path.display()))
                .hint("remove it to use the sandbox without its devcontainer settings")
        })?;
        Ok(Some(record))
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let record: Self = serde_json::from_slice(bytes).ok()?;
        (1..=VERSION).contains(&record.version).then_some(record)
    }

    pub(crate) fn store(&self, sandbox: &v1::Sandbox) -> Result<()> {
        state::write(&path(sandbox)?, &serde_json::to_vec(self)?)
    }

    fn layers(&self) -> impl DoubleEndedIterator<Item = &Settings> {
        self.setup.iter().flat_map(|setup| &setup.inherited).chain([&self.settings])
    }

    /// Returns the commands of a stage in their order, each with its origin.
    pub(super) fn commands(&self, stage: Stage) -> impl Iterator<Item = (&str, &Commands)> {
        self.layers().filter_map(move |layer| Some((&*layer.origin, layer.commands.get(&stage)?)))
    }

    pub(super) fn needs_shell(&self) -> bool {
        self.layers().any(|layer| !layer.commands.is_empty())
            || self.setup.as_ref().is_some_and(|setup| !setup.services.is_empty())
    }

    pub(super) fn remote_env(&self) -> BTreeMap<&str, &str> {
        let all: BTreeMap<_, _> = self.layers().flat_map(|layer| &layer.remote_env).collect();
        all.into_iter().filter_map(|(name, value)| Some((&**name, value.as_deref()?))).collect()
    }

    pub(super) fn wait_for(&self) -> Option<Stage> {
        self.layers().rev().find_map(|layer| layer.wait_for)
    }

    /// A sandbox of the first version keeps the variables that it has had.
    pub(super) fn probe(&self) -> Probe {
        let default = if self.setup.is_some() { Probe::LoginInteractiveShell } else { Probe::None };
        self.layers().rev().find_map(|layer| layer.probe).unwrap_or(default)
    }

    /// Gives a command the variables and the working directory. Its own take precedence.
    pub(super) fn apply(&self, sandbox: &v1::Sandbox, start: &mut v1::ExecStart) {
        // The probed variables come from the profile of the sandbox's own user.
        let probed = if start.user.is_none() { &self.probed[..] } else { &[] };
        let mut env: Vec<_> = probed
            .iter()
            .chain(self.env.iter().flatten())
            .map(|text| text.clone().into_bytes())
            .collect();

        let folder = sandbox.spec.as_ref().and_then(|spec| spec.folder.as_ref());
        let is_in_folder = start.cwd.is_empty() || folder.is_some_and(|at| at.path == start.cwd);
        if is_in_folder && let Some(workdir) = &self.workdir {
            start.cwd = workdir.as_os_str().as_bytes().to_vec();
            // The directory is reached through a link, which a shell would otherwise resolve.
            env.push([b"PWD=", &start.cwd[..]].concat());
        }

        // Later variables win, so the command's own stay at the end.
        start.env.splice(..0, env);
    }
}

/// Returns whether a sandbox was created from a devcontainer.json on this machine.
pub(crate) fn has_record(sandbox: &v1::Sandbox) -> bool {
    path(sandbox).is_ok_and(|path| path.exists())
}

/// Removes the variables of `containerEnv` from a sandbox's environment.
pub(crate) fn remove_container_env(sandbox: &v1::Sandbox, env: &mut Vec<Vec<u8>>) -> Result<()> {
    for name in Record::load(sandbox)?.into_iter().flat_map(|record| record.container_env) {
        env.retain(|variable| !variable.starts_with(format!("{name}=").as_bytes()));
    }
    Ok(())
}

/// Returns `ports`, and the sandbox's forwarded ports that they do not already publish.
pub fn with_ports(
    sandbox: &v1::Sandbox,
    ports: &[v1::PortMapping],
) -> Result<Vec<v1::PortMapping>> {
    let mut all = ports.to_vec();
    let record = Record::load(sandbox)?.unwrap_or_default();

    // Later layers come first, so they win a local port that several layers ask for.
    for layer in record.layers().rev() {
        let of_tcp = layer.ports.iter().map(|pair| (pair, false));
        for (&(local, inside), udp) in of_tcp.chain(layer.udp_ports.iter().map(|pair| (pair, true)))
        {
            let new = v1::PortMapping {
                host_port: local.into(),
                port: inside.into(),
                udp,
                ..Default::default()
            };
            let is_overridden =
                ports.iter().any(|known| known.port == new.port && known.udp == udp);
            let is_taken =
                all.iter().any(|known| known.host_port == new.host_port && known.udp == udp);
            if !is_overridden && !is_taken {
                all.push(new);
            }
        }
    }
    Ok(all)
}

/// Gives a command `remoteEnv`, the variables of the user's shell and `workspaceFolder`. Its own
/// variables and working directory take precedence.
pub fn add_env(sandbox: &v1::Sandbox, start: &mut v1::ExecStart) -> Result<()> {
    if let Some(record) = Record::load(sandbox)? {
        record.apply(sandbox, start);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_is_read() {
        let record =
            Record::parse(include_bytes!("../../tests/golden/devcontainer-1.json")).unwrap();
        assert_eq!(record.done, [Stage::OnCreate]);
        assert_eq!(record.commands(Stage::PostCreate).count(), 1);
        assert_eq!(record.probe(), Probe::None);
        let mut start = v1::ExecStart::default();
        record.apply(&v1::Sandbox::default(), &mut start);
        assert_eq!(start.env, [b"PATH=/bin:/x"]);
    }

    #[test]
    fn the_second_format_is_read_and_written() {
        let golden = include_str!("../../tests/golden/devcontainer-2.json").trim_end();
        let record = Record::parse(golden.as_bytes()).unwrap();
        assert_eq!(Vec::from_iter(record.remote_env()), [("A", "file")]);
        assert_eq!(serde_json::to_string(&record).unwrap(), golden);
    }
}
