//! Prepares a running sandbox for one start of an agent.

use std::path::PathBuf;

use towline_proto::v1;
use towline_sdk::user::UserSpec;

use super::definition::Agent;
use super::home::{self, Home};
use super::install::Installer;
use super::settings;
use crate::cluster::Cluster;
use crate::error::{Context as _, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::{state, user};

/// Maximum number of warnings about settings.
const WARNINGS_MAX: usize = 10;

/// One start of an agent.
#[derive(Debug)]
pub struct Launch {
    pub(crate) agent: Agent,
    /// `None` if the image has the program.
    pub(crate) installer: Option<Installer>,
    pub(crate) copies_settings: bool,
    pub(crate) user: Option<UserSpec>,
    pub(crate) folder: Option<PathBuf>,
}

impl Launch {
    /// Records that a new sandbox is this agent's.
    pub(crate) fn claim(&self, created: &v1::Sandbox) -> Result<()> {
        let path = state::directory(&created.id)?.join(state::AGENT_MARKER);
        state::write(&path, self.agent.name.as_bytes())
    }

    /// Brings the program and the settings in a running sandbox up to date, and puts the program on
    /// the command's `PATH`.
    pub(crate) async fn prepare(
        &self,
        cluster: &Cluster,
        running: &v1::Sandbox,
        guest: &Guest<'_>,
        start: &mut v1::ExecStart,
        frontend: &dyn Frontend,
    ) -> Result<()> {
        let Agent { name, definition, .. } = &self.agent;
        let home = Home::open(guest, name, self.user.clone(), start.env.clone()).await?;

        if let (Some(installer), Some(install)) = (&self.installer, &definition.install) {
            installer.ensure(name, install, cluster, running, &home, frontend).await?;
            start.env.push(home.path_variable());
        }

        if !self.copies_settings {
            return Ok(());
        }
        let Some(own_home) = user::home() else { return Ok(()) };
        let collected = settings::collect(&definition.settings, &own_home, self.folder.as_deref());
        let id = collected.digest();

        // The agent's own changes to its settings last until the user's files change.
        if home.settings_id == id.as_bytes() {
            return Ok(());
        }

        for warning in collected.left_out.iter().take(WARNINGS_MAX) {
            frontend.reporter().warning(warning);
        }
        if let more @ 1.. = collected.left_out.len().saturating_sub(WARNINGS_MAX) {
            frontend.reporter().warning(format!("and {more} more files"));
        }

        let written = home.write(collected.files, home::SETTINGS_ID, &id).await;
        written.context("could not copy the settings to the sandbox; `--no-settings` skips them")
    }
}
