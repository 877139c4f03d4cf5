//! The image of a new sandbox for which neither the user nor the folder names one.

use towline_proto::{architecture, v1};

use crate::config::EMBEDDED;
use crate::rpc::call;
use crate::{Client, ErrorKind, Reason, Result};

/// The general-purpose image: Debian 12 with C and C++ compilers, git, Python and Node.js.
pub const GENERAL_IMAGE: &str = "node:22-bookworm";

/// A default image, by the reason for its choice.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DefaultImage {
    /// The local image, because the cluster has an embedded node.
    Local,
    /// The image that an operator has set for the caller's project.
    Project {
        /// The project's name.
        project: String,
        /// The image's name.
        image: String,
    },
    /// [`GENERAL_IMAGE`].
    General,
}

impl DefaultImage {
    /// Returns the image's name, unless it is the local image. The cluster may have yet to pull it.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Local => None,
            Self::Project { image, .. } => Some(image),
            Self::General => Some(GENERAL_IMAGE),
        }
    }

    fn of_project(project: v1::Project) -> Option<Self> {
        let v1::Project { name: project, default_image: image, .. } = project;
        if image.is_empty() { None } else { Some(Self::Project { project, image }) }
    }

    fn of_nodes(nodes: &[v1::Node], local: Option<&str>) -> Self {
        let has_own_node = nodes
            .iter()
            .any(|node| node.embedded && local == Some(architecture::stated(&node.architecture)));
        if has_own_node { Self::Local } else { Self::General }
    }
}

impl Client {
    /// Returns the project that this client acts in, with its quota and settings.
    pub async fn current_project(&self) -> Result<v1::Project> {
        match self.selection.project() {
            Some(selected) => Ok(selected.clone()),
            None => call!(self.control_plane(), get_own_project, v1::GetOwnProjectRequest {}).await,
        }
    }

    /// Chooses the image of a new sandbox that has none: the local image in the context of the embedded
    /// cluster, then the project's default, then the local image if the cluster has an embedded node,
    /// and else [`GENERAL_IMAGE`].
    ///
    /// `local` is the architecture of the caller's local image, or `None` if it cannot use one.
    pub async fn default_image(&self, local: Option<&str>) -> Result<DefaultImage> {
        if local.is_some() && self.context() == EMBEDDED {
            return Ok(DefaultImage::Local);
        }
        let of_project = match self.current_project().await {
            // An older control plane has no such call, and no default images.
            Err(error) if error.kind() == ErrorKind::Refused(Reason::InvalidArgument) => None,
            project => DefaultImage::of_project(project?),
        };
        match of_project {
            Some(chosen) => Ok(chosen),
            None => Ok(DefaultImage::of_nodes(&self.list_nodes().await?, local)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_embedded_node_of_the_same_architecture_keeps_the_local_image() {
        let remote = v1::Node::default();
        let both = [remote.clone(), v1::Node { embedded: true, ..Default::default() }];
        assert_eq!(DefaultImage::of_nodes(&both, Some("amd64")), DefaultImage::Local);
        for (nodes, local) in [
            (&both[..], Some("arm64")),
            (&both, None),
            (&[remote], Some("amd64")),
            (&[], Some("amd64")),
        ] {
            assert_eq!(DefaultImage::of_nodes(nodes, local).name(), Some(GENERAL_IMAGE));
        }
    }
}
