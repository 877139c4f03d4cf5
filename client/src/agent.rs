//! Coding agents: prepares a sandbox for the program that a data file describes.
//!
//! `definition` reads the files, `install` builds and caches the program, `settings` and `redact`
//! read the user's files without credentials, and `home` writes both into the sandbox.

pub(crate) mod definition;
mod home;
mod install;
mod redact;
mod settings;

use std::path::PathBuf;

use anyhow::Context as _;
use towline_proto::v1;
use towline_sdk::admin::Expect;
use towline_sdk::user::UserSpec;
use towline_sdk::{ErrorKind, Reason, config, ids};

use crate::cluster::Cluster;
use crate::env::Env;
use crate::tunnel::guest::Guest;
use crate::user;
use definition::Agent;
use home::Home;
pub(crate) use install::Installer;

/// The policy of agents' sandboxes, unless the user selects another.
pub(crate) const POLICY: &str = "coding-agents";
const POLICY_DOCUMENT: &str = "\
# The default policy of `tow agent`. Each sandbox gets its agent's hosts as allowances.
[egress]
allow = []
";
/// The file in a sandbox's state directory that names the agent that it was created for.
const MARKER: &str = "agent";
/// Maximum number of warnings about settings.
const WARNINGS_MAX: usize = 10;

/// One start of an agent.
#[derive(Debug)]
pub(crate) struct Launch {
    pub(crate) agent: Agent,
    /// `None` if the image has the program.
    pub(crate) installer: Option<Installer>,
    pub(crate) copies_settings: bool,
    pub(crate) user: Option<UserSpec>,
    pub(crate) folder: Option<PathBuf>,
}

impl Launch {
    /// Records that a new sandbox is this agent's.
    pub(crate) fn claim(&self, created: &v1::Sandbox) -> anyhow::Result<()> {
        let path = towline_sync::state_directory(&created.id)?.join(MARKER);
        config::write_private(&path, self.agent.name.as_bytes())
            .with_context(|| format!("could not write `{}`", path.display()))
    }

    /// Brings the program and the settings in a running sandbox up to date, and puts the program on
    /// the command's `PATH`.
    pub(crate) async fn prepare(
        &self,
        (cluster, running): (&Cluster, &v1::Sandbox),
        guest: &Guest<'_>,
        start: &mut v1::ExecStart,
        env: &Env,
    ) -> anyhow::Result<()> {
        let Agent { name, definition, .. } = &self.agent;
        let home = Home::open(guest, name, self.user.clone(), start.env.clone()).await?;
        if let (Some(installer), Some(install)) = (&self.installer, &definition.install) {
            installer.ensure((name, install), (cluster, running), &home, env).await?;
            start.env.push(home.path_variable());
        }
        let Some(own_home) = user::home().filter(|_| self.copies_settings) else { return Ok(()) };
        let collected = settings::collect(&definition.settings, &own_home, self.folder.as_deref());
        let id = collected.digest();
        // The agent's own changes to its settings last until the user's files change.
        if home.settings_id == id.as_bytes() {
            return Ok(());
        }
        collected.left_out.iter().take(WARNINGS_MAX).for_each(|it| env.printer.warning(it));
        if let more @ 1.. = collected.left_out.len().saturating_sub(WARNINGS_MAX) {
            env.printer.warning(format!("and {more} more files"));
        }
        let written = home.write(collected.files, home::SETTINGS_ID, &id).await;
        written.context("could not copy the settings to the sandbox; `--no-settings` skips them")
    }
}

/// Returns the agent that a sandbox was created for on this machine.
pub(crate) fn of_sandbox(found: &v1::Sandbox) -> Option<String> {
    std::fs::read_to_string(towline_sync::state_directory(&found.id).ok()?.join(MARKER)).ok()
}

/// Returns a new sandbox name that starts with `prefix`.
pub(crate) fn sandbox_name(prefix: &str) -> String {
    let [a, b, c] = ids::random();
    format!("{prefix}-{a:02x}{b:02x}{c:02x}")
}

/// Returns the name of the default policy, after creating it if the project lacks it.
pub(crate) async fn default_policy(cluster: &Cluster) -> anyhow::Result<String> {
    let admin = cluster.admin();
    if admin.get::<v1::PolicySpec>(POLICY).await?.is_none() {
        let spec = v1::PolicySpec { document: POLICY_DOCUMENT.into() };
        match admin.put(POLICY, spec, Expect::Absent).await {
            Err(error) if error.kind() == ErrorKind::Refused(Reason::AlreadyExists) => {}
            stored => drop(stored?),
        }
    }
    Ok(POLICY.into())
}
