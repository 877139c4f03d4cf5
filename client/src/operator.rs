//! Connections for commands that need the operator role.
//!
//! They use an operator's certificate for the selected cluster, or the admin socket of a local
//! member, whose owner is an operator.

use std::path::PathBuf;

use clap::Args;
use towline_sdk::Admin;
use towline_sdk::config::EMBEDDED;

use crate::cluster::{Cluster, Start};
#[doc(hidden)]
pub use crate::compat::operator::*;
use crate::embedded::Layout;
use crate::env::Env;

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
        match &self.admin_socket {
            Some(socket) => Ok(Admin::connect_unix(socket).await?),
            None => admin(&Cluster::open(env, Start::UnlessDown).await?).await,
        }
    }
}

/// Returns the cluster's administration API.
///
/// The owner of an embedded cluster has a user certificate, and is an operator only on its admin
/// socket.
pub(crate) async fn admin(cluster: &Cluster) -> anyhow::Result<Admin> {
    match cluster.context() {
        EMBEDDED => Ok(Admin::connect_unix(&Layout::new()?.admin_socket()).await?),
        _ => Ok(cluster.admin()),
    }
}
