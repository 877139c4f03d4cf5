//! Handles that act in a project that the caller names.
//!
//! Such a handle resolves names in that project, creates objects there, and neither lists nor finds
//! those of other projects.

use std::sync::Arc;

use tonic::{Code, Status};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{self, NodeFeature, NodeState};

use crate::session::RpcClient;
use crate::{Admin, Client, Error, ErrorKind, Reason, Result, human};

/// The project that a handle has selected, if any.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection(Option<Arc<v1::SelectProjectResponse>>);

impl Selection {
    /// Returns the project as it was when it was selected.
    pub(crate) fn project(&self) -> Option<&v1::Project> {
        self.0.as_ref()?.project.as_ref()
    }

    pub(crate) fn name(&self) -> Option<&str> {
        self.project().map(|project| project.name.as_str())
    }

    /// Returns the value of a request's `project` field.
    pub(crate) fn field(&self) -> String {
        self.name().unwrap_or_default().to_owned()
    }

    /// Returns whether the project is another one than the caller's.
    pub(crate) fn is_foreign(&self) -> bool {
        self.0.as_ref().is_some_and(|selected| !selected.own)
    }

    pub(crate) fn includes(&self, project: &str) -> bool {
        self.name().is_none_or(|name| name == project)
    }

    /// Drops the objects of other projects.
    pub(crate) fn filter<T>(&self, mut objects: Vec<T>, project_of: fn(&T) -> &String) -> Vec<T> {
        objects.retain(|object| self.includes(project_of(object)));
        objects
    }

    /// Turns a bare name into `PROJECT/NAME`. An id of the type `Id` is unchanged.
    pub(crate) fn qualify<Id: std::str::FromStr>(&self, id_or_name: &str) -> String {
        let is_bare = !id_or_name.contains('/') && id_or_name.parse::<Id>().is_err();
        match self.name() {
            Some(project) if is_bare => format!("{project}/{id_or_name}"),
            _ => id_or_name.to_owned(),
        }
    }
}

impl Client {
    /// Returns a handle that acts in a project. See [`Admin::in_project`]. Streams of changes and
    /// [`Self::call`] are not restricted to it.
    pub async fn in_project(mut self, name: &str) -> Result<Self> {
        self.selection = self.admin().in_project(name).await?.selection;
        Ok(self)
    }

    /// Returns the project that [`Self::in_project`] has selected.
    pub fn project(&self) -> Option<&str> {
        self.selection.name()
    }

    /// Completes the spec of a new sandbox for a request.
    pub(crate) fn requested_spec(&self, mut spec: v1::SandboxSpec) -> v1::SandboxSpec {
        if spec.project.is_empty() {
            spec.project = self.selection.field();
        }
        crate::storage::complete(spec)
    }
}

impl Admin {
    /// Returns a handle that looks up, lists and creates objects only in this project.
    ///
    /// Fails if the project does not exist, if a user names another one than their own, or if a member
    /// of the control plane is too old to honour the choice.
    pub async fn in_project(mut self, name: &str) -> Result<Self> {
        let selected = self
            .control_plane()
            .call(|mut rpc: RpcClient| {
                let request = v1::SelectProjectRequest { name: name.to_owned() };
                async move { rpc.select_project(request).await.map_err(explain_unimplemented) }
            })
            .await?;
        self.selection = Selection(Some(Arc::new(selected)));
        Ok(self)
    }

    /// Fails unless the caller can see a project of this name. Works with every control plane.
    pub async fn check_project(&self, name: &str) -> Result<()> {
        if self.list_projects().await?.iter().any(|project| project.name == name) {
            return Ok(());
        }
        let message = format!(
            "project `{}` does not exist, or only an operator may act in it: check its name",
            human::excerpt(name)
        );
        Err(Error::new(ErrorKind::Refused(Reason::NotFound), message))
    }

    /// Returns the first message of a stream, with the selected project if [`needs_project`]. Fails if
    /// a node would ignore that project.
    pub async fn stream_open(&self, kind: Kind) -> Result<v1::StreamOpen> {
        let project = if needs_project(&kind) { self.selection.field() } else { String::new() };
        if !project.is_empty()
            && let Some(node) = self.list_nodes().await?.iter().find(|node| ignores_selection(node))
        {
            let message = format!(
                "the node agent on `{}` cannot handle images for a selected project: upgrade it",
                human::printable(&node.name)
            );
            return Err(Error::new(ErrorKind::Refused(Reason::FailedPrecondition), message));
        }
        Ok(v1::StreamOpen { kind: Some(kind), project, ..Default::default() })
    }
}

fn explain_unimplemented(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(
            "this cluster's version cannot select a project: upgrade its control plane",
        ),
        _ => status,
    }
}

/// Returns whether a node is ready, but too old to act in a selected project.
fn ignores_selection(node: &v1::Node) -> bool {
    node.state() == NodeState::Ready
        && !node.features.contains(&NodeFeature::ProjectSelection.into())
}

/// Returns whether a node reads or changes a project's records of an image for this kind of stream.
pub fn needs_project(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::ImageImport(_)
            | Kind::ImageExport(_)
            | Kind::ImagePull(_)
            | Kind::ImagePush(_)
            | Kind::Attestations(_)
            | Kind::Scan(_)
            | Kind::Save(_)
    )
}
