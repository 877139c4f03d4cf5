//! Connections for commands that need the operator role.
//!
//! They use an operator's certificate for the selected cluster, or the admin socket of a local
//! member, whose owner is an operator.

use std::path::PathBuf;

use clap::Args;
use towline_sdk::{Admin, human};
use towline_workspace::cluster::{Cluster, Start, operator_admin, project_admin};

#[doc(hidden)]
pub use crate::compat::operator::*;
use crate::env::Env;
use crate::error::Failure;

/// Returns the error for a name that no node has.
pub(crate) fn unknown_node(name: &str) -> Failure {
    let text = format!("there is no node `{}`", human::printable(name));
    Failure::new(text).hint("`tow node ls` lists them")
}

/// Flags that select the connection to the control plane.
#[derive(Debug, Clone, Args)]
pub struct OperatorArgs {
    /// Connect to a local member's admin socket (`admin.sock` in its data_dir)
    #[arg(long, value_name = "PATH")]
    pub admin_socket: Option<PathBuf>,
}

impl OperatorArgs {
    /// Connects to the admin socket if one was given, and otherwise to the selected cluster.
    pub(crate) async fn connect(&self, env: &Env) -> anyhow::Result<Admin> {
        match (&self.admin_socket, crate::env::selected_project()) {
            (Some(socket), None) => Ok(Admin::connect_unix(socket).await?),
            (Some(socket), Some(project)) => {
                Ok(Admin::connect_unix(socket).await?.in_project(project).await?)
            }
            (None, Some(_)) => Ok(project_admin(env, Start::UnlessDown).await?),
            (None, None) => {
                let cluster = Cluster::open(env, Start::UnlessDown).await?;
                Ok(operator_admin(&cluster, env).await?)
            }
        }
    }
}
