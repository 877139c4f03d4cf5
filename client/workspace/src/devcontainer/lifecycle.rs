//! The part of a devcontainer.json that applies after the sandbox is created: lifecycle commands,
//! `remoteEnv` and ports.
//!
//! It is recorded next to the sandbox's sync state, out of the sandbox's reach, so later commands
//! need neither the flag nor the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::exec::{self};
use towline_sdk::{config, human, ids};

use super::Devcontainer;
use super::variables::with_container_env;
use crate::command::relay::Relay;
use crate::error::{Context as _, Exit, Failure, Result};
use crate::frontend::Reporter;
use crate::guest::Guest;
use crate::{lock, sandbox, state};

/// The record's name in a sandbox's state directory.
pub(crate) const RECORD: &str = "devcontainer.json";
const VERSION: u32 = 1;

const POST_START: &str = "postStartCommand";
const POST_ATTACH: &str = "postAttachCommand";
/// The stages in their order. Those before [`POST_START`] run once.
pub(super) const STAGES: [&str; 5] =
    ["onCreateCommand", "updateContentCommand", "postCreateCommand", POST_START, POST_ATTACH];
/// The marker of a finished [`POST_START`], on a file system that is empty after each boot.
const STARTED: &str = "/dev/shm/.towline-devcontainer-started";

/// The commands of one stage by name, which run in parallel.
pub(super) type Commands = BTreeMap<String, Vec<String>>;

/// The settings that an existing sandbox can follow.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Settings {
    /// The hash of the file.
    pub(super) digest: String,
    pub(super) remote_env: BTreeMap<String, String>,
    pub(super) ports: Vec<(u16, u16)>,
    pub(super) commands: BTreeMap<String, Commands>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    settings: Settings,
    /// The names of the variables that the sandbox got from `containerEnv`.
    container_env: Vec<String>,
    /// `remoteEnv` as `NAME=value`, once the sandbox's own variables are known.
    env: Option<Vec<String>>,
    /// The stages that run once and have succeeded.
    done: Vec<String>,
}

fn path(found: &v1::Sandbox) -> Result<PathBuf> {
    Ok(state::directory(&found.id)?.join(RECORD))
}

impl Record {
    fn load(found: &v1::Sandbox) -> Result<Option<Self>> {
        let path = path(found)?;
        let record = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.ok().and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok()),
        };
        let unreadable = || {
            Failure::new(format!("could not read `{}`", path.display()))
                .hint("remove it to use the sandbox without its devcontainer settings")
        };
        Ok(Some(record.filter(|record| record.version == VERSION).ok_or_else(unreadable)?))
    }

    fn store(&self, found: &v1::Sandbox) -> Result<()> {
        let path = path(found)?;
        config::write_private(&path, &serde_json::to_vec(self)?)
            .with_context(|| format!("could not write `{}`", path.display()))
    }

    fn variables(&self) -> impl Iterator<Item = Vec<u8>> {
        self.env.iter().flatten().map(|variable| variable.clone().into_bytes())
    }

    fn pending(&self) -> Vec<&'static str> {
        let once = STAGES.into_iter().take_while(|stage| *stage != POST_START);
        once.filter(|stage| !self.done.iter().any(|done| done == stage)).collect()
    }
}

impl Devcontainer {
    /// Records the settings of a new sandbox.
    pub(crate) fn store(&self, found: &v1::Sandbox) -> Result<()> {
        let container_env = self.container_env.keys().cloned().collect();
        let settings = self.settings.clone();
        Record { version: VERSION, settings, container_env, env: None, done: Vec::new() }
            .store(found)
    }

    /// Applies an edited file to an existing sandbox, as far as that is possible.
    pub(crate) fn update(&self, found: &v1::Sandbox, reporter: &dyn Reporter) -> Result<()> {
        let name = sandbox::name(found);
        let Some(record) = Record::load(found)? else {
            let text = format!("this folder's sandbox {name} was created without `--devcontainer`");
            return Err(
                Failure::new(text).hint("`tow run --new --devcontainer` creates another one")
            );
        };
        if record.settings.digest != self.settings.digest {
            self.warn(reporter);
            reporter.warning(format!(
                "devcontainer.json has changed: sandbox {name} follows its ports, remoteEnv and \
                 remaining commands, and `tow run --new --devcontainer` applies the rest"
            ));
        } else if !self.has_local_env {
            return Ok(());
        }
        Record { settings: self.settings.clone(), env: None, ..record }.store(found)
    }
}

/// Returns whether a sandbox was created from a devcontainer.json on this machine.
pub(crate) fn made(found: &v1::Sandbox) -> bool {
    path(found).is_ok_and(|path| path.exists())
}

/// Removes the variables of `containerEnv` from a sandbox's environment.
pub(crate) fn remove_container_env(found: &v1::Sandbox, env: &mut Vec<Vec<u8>>) -> Result<()> {
    for name in Record::load(found)?.into_iter().flat_map(|record| record.container_env) {
        env.retain(|variable| !variable.starts_with(format!("{name}=").as_bytes()));
    }
    Ok(())
}

/// Returns `ports`, and the sandbox's forwarded ports that they do not already publish.
pub fn with_ports(found: &v1::Sandbox, ports: &[v1::PortMapping]) -> Result<Vec<v1::PortMapping>> {
    let recorded = Record::load(found)?.into_iter().flat_map(|record| record.settings.ports);
    let more = recorded
        .map(|(local, inside)| v1::PortMapping {
            host_port: local.into(),
            port: inside.into(),
            ..Default::default()
        })
        .filter(|new| !ports.iter().any(|known| known.port == new.port && !known.udp));
    Ok(ports.iter().cloned().chain(more).collect())
}

/// Adds `remoteEnv` to a command, whose own variables take precedence.
pub fn add_env(found: &v1::Sandbox, start: &mut v1::ExecStart) -> Result<()> {
    start.env.splice(..0, Record::load(found)?.iter().flat_map(Record::variables));
    Ok(())
}

/// The reason for running lifecycle commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// The sandbox is about to be used.
    Start,
    /// A user also opens a shell, so `postAttachCommand` runs too.
    Attach,
}

/// The exclusive right to run a sandbox's lifecycle commands. Empty for other sandboxes.
pub struct Lifecycle(Option<(Record, File)>);

impl std::fmt::Debug for Lifecycle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lifecycle").finish_non_exhaustive()
    }
}

impl Lifecycle {
    /// Waits for other `tow` processes, and resolves `remoteEnv`. Cancel-safe.
    pub async fn lock(
        guest: &Guest<'_>,
        found: &v1::Sandbox,
        reporter: &dyn Reporter,
    ) -> Result<Self> {
        if !made(found) {
            return Ok(Self(None));
        }
        let name = format!("devcontainer-{}", ids::id_text::<SandboxId>(&found.id));
        let lock = lock::take(&name, "the lifecycle commands of another `tow`", reporter).await?;
        let Some(mut record) = Record::load(found)? else { return Ok(Self(None)) };
        if record.env.is_none() {
            record.env = Some(remote_env(guest, &record.settings).await?);
            record.store(found)?;
        }
        Ok(Self(Some((record, lock))))
    }

    /// Runs the commands that are due, and forwards signals to them. A stage that fails runs again
    /// before the next command.
    pub async fn run(
        self,
        guest: &Guest<'_>,
        found: &v1::Sandbox,
        occasion: Occasion,
        relay: &impl Relay,
    ) -> Result<()> {
        let Some((mut record, lock)) = self.0 else { return Ok(()) };
        for stage in record.pending() {
            run_stage(guest, &record, stage, relay).await?;
            record.done.push(stage.to_owned());
            record.store(found)?;
        }
        if record.settings.commands.contains_key(POST_START)
            && !shell(guest, &format!("[ -e {STARTED} ]")).await?.status.success()
        {
            run_stage(guest, &record, POST_START, relay).await?;
            shell(guest, &format!(": >{STARTED}")).await?;
        }
        drop(lock);
        if occasion == Occasion::Attach {
            run_stage(guest, &record, POST_ATTACH, relay).await
        } else {
            Ok(())
        }
    }
}

async fn shell(guest: &Guest<'_>, script: &str) -> Result<exec::Output> {
    Ok(Box::pin(exec::output(guest, exec::command(["/bin/sh", "-c", script]))).await?)
}

async fn remote_env(guest: &Guest<'_>, settings: &Settings) -> Result<Vec<String>> {
    let environ = if settings.remote_env.values().any(|value| value.contains("${containerEnv:")) {
        shell(guest, "cat /proc/self/environ").await?.stdout
    } else {
        Vec::new()
    };
    let environ = String::from_utf8_lossy(&environ);
    let variable = |(name, value): (&String, &String)| {
        let value = with_container_env(value, &environ).context("devcontainer.json: remoteEnv")?;
        Ok(format!("{name}={value}"))
    };
    settings.remote_env.iter().map(variable).collect()
}

async fn run_stage(
    guest: &Guest<'_>,
    record: &Record,
    stage: &str,
    relay: &impl Relay,
) -> Result<()> {
    let Some(commands) = record.settings.commands.get(stage) else { return Ok(()) };
    if !guest.reporter().is_quiet() {
        guest.reporter().note(format!("running {stage}"));
    }
    let run = async |argv: &[String]| {
        // Standard output belongs to the user's own command.
        let wrapper = ["/bin/sh", "-c", r#"exec "$@" >&2"#, "sh"];
        let mut start = exec::command(wrapper.into_iter().chain(argv.iter().map(String::as_str)));
        start.env = record.variables().collect();
        Box::pin(relay.run_hook(guest, start)).await
    };
    let ended = try_join_all(commands.values().map(|argv| run(argv))).await?;
    let Some((name, ended)) =
        commands.keys().zip(ended).find(|(_, ended)| ended.exit() != Exit::OK)
    else {
        return Ok(());
    };
    let name = if name.is_empty() { String::new() } else { format!(" `{}`", human::excerpt(name)) };
    let text = format!("devcontainer.json: {stage}{name} failed with exit code {}", ended.exit().0);
    let hint = format!(
        "`tow run --devcontainer` tries again with the current file; `tow exec {} -- CMD` skips it",
        guest.name()
    );
    Err(Failure::new(text).hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_is_read_and_written() {
        let golden = include_str!("../../tests/golden/devcontainer-1.json").trim_end();
        let record: Record = serde_json::from_str(golden).unwrap();
        assert_eq!(record.pending(), ["updateContentCommand", "postCreateCommand"]);
        assert_eq!(record.variables().collect::<Vec<_>>(), [b"PATH=/bin:/x"]);
        assert_eq!(serde_json::to_string(&record).unwrap(), golden);
    }
}
