//! Cluster administration: nodes, members, join tokens, access, quotas and the declarative API.

mod access;
mod audit;
mod health;
mod keys;
mod members;
mod nodes;
mod ownership;
mod policies;
mod resources;

use std::path::Path;

use towline_proto::v1;
use towline_rpc::grpc;

use crate::projects::Selection;
use crate::rpc::{ControlPlane, call};
use crate::session::new_key;
use crate::{Client, Error, ErrorKind, Result};

pub use access::TokenOptions;
pub use nodes::DrainOptions;
pub use ownership::Holding;
pub(crate) use policies::access_of;
pub use policies::{CLUSTER_CEILING, CeilingSpec};
pub use resources::{Expect, Kind, Object, ResourceName};

/// A handle for calls that need the operator role. The control plane checks the role on each call.
#[derive(Debug, Clone)]
pub struct Admin {
    connection: ControlPlane,
    pub(crate) selection: Selection,
}

impl Client {
    /// Returns the administration API, authenticated with this client's certificate.
    pub fn admin(&self) -> Admin {
        Admin { connection: self.control_plane(), selection: self.selection.clone() }
    }
}

impl Admin {
    /// Connects to the admin socket of a local member, whose owner is an operator.
    ///
    /// Calls are not retried and do not follow the leader.
    pub async fn connect_unix(socket: &Path) -> Result<Self> {
        let path = socket.display().to_string();
        let channel = grpc::connect_unix(socket).await.map_err(|error| {
            let message = format!("could not connect to the admin socket `{path}`");
            Error::new(ErrorKind::Unreachable, message).with_source(error).with_admin_socket()
        })?;
        let rpc = grpc::control_plane(channel);
        Ok(Self {
            connection: ControlPlane::AdminSocket { path, rpc },
            selection: Selection::default(),
        })
    }

    /// Returns whether calls use an admin socket instead of a certificate.
    pub fn is_admin_socket(&self) -> bool {
        matches!(self.connection, ControlPlane::AdminSocket { .. })
    }

    /// Lists the sandboxes of all projects.
    pub async fn list_sandboxes(&self) -> Result<Vec<v1::Sandbox>> {
        Ok(self.list_sandbox_pages(None, None).await?.0)
    }

    /// Lists all projects with their usage and quotas.
    pub async fn list_projects(&self) -> Result<Vec<v1::Project>> {
        let response =
            call!(self.control_plane(), list_projects, v1::ListProjectsRequest {}).await?;
        Ok(self.selection.filter(response.projects, |project| &project.name))
    }

    /// Updates a project's quota. Limits that are `None` in `quota` are left unchanged.
    pub async fn set_quota(&self, project: &str, quota: v1::Amounts) -> Result<v1::Project> {
        let request = v1::SetQuotaRequest {
            idempotency_key: new_key(),
            project: project.into(),
            quota: Some(quota),
        };
        call!(self.control_plane(), set_quota, request).await
    }

    pub(crate) fn control_plane(&self) -> ControlPlane {
        self.connection.handle()
    }
}
