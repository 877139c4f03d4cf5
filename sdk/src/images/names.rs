//! Image names in the control plane.
//!
//! A name belongs to one project or is shared by all. A project's name shadows a shared one.

use std::collections::BTreeMap;

use towline_proto::v1;

use crate::admin::{Expect, ResourceName};
use crate::rpc::{ControlPlane, call};
use crate::session::new_key;
use crate::{Admin, Client, Result};

impl Client {
    /// Lists the images that the caller's project can use: its own and the shared ones.
    pub async fn list_images(&self) -> Result<Vec<v1::Image>> {
        if !self.selection.is_foreign() {
            return list(self.control_plane(), false).await;
        }
        let mut by_name = BTreeMap::new();
        for image in list(self.control_plane(), true).await? {
            if image.project.is_empty() {
                by_name.entry(image.name.clone()).or_insert(image);
            } else if self.selection.includes(&image.project) {
                by_name.insert(image.name.clone(), image);
            }
        }
        Ok(by_name.into_values().collect())
    }

    /// Points a name at an image in a node's store.
    ///
    /// The name belongs to the caller's project, unless an operator updates a shared name. In a
    /// selected project, it is always that project's.
    pub async fn tag_image(&self, name: &str, image: &v1::ImageImported) -> Result<v1::Image> {
        let Some(project) = self.project() else {
            return put(self.control_plane(), name, image, false).await;
        };
        let name = ResourceName::in_project(project, name);
        let spec = v1::ImageSpec { digest: image.digest.clone(), bytes: image.bytes };
        Ok(self.admin().put(name, spec, Expect::Any).await?.status)
    }

    /// Points a name of the caller's project at an image, with the record of its template build.
    pub async fn put_image(&self, image: v1::Image) -> Result<v1::Image> {
        let request =
            v1::PutImageRequest { idempotency_key: new_key(), image: Some(image), shared: false };
        call!(self.control_plane(), put_image, request).await
    }

    /// Deletes exactly this name, never one that it shadows. Sandboxes keep their image.
    pub async fn delete_image(&self, image: &v1::Image) -> Result<()> {
        self.admin().delete_image(image).await
    }

    /// Issues a ticket to garbage-collect a node's image store, with the digests to retain.
    pub async fn issue_prune_ticket(&self, node: &v1::Node) -> Result<v1::IssueTicketResponse> {
        let request = v1::IssueTicketRequest {
            node_id: node.id.clone(),
            collect: true,
            ..Default::default()
        };
        call!(self.control_plane(), issue_ticket, request).await
    }
}

impl Admin {
    /// Lists the images of every project, and the shared ones.
    pub async fn list_images(&self) -> Result<Vec<v1::Image>> {
        list(self.control_plane(), true).await
    }

    /// Points a shared name at an image in a node's store.
    pub async fn share_image(&self, name: &str, image: &v1::ImageImported) -> Result<v1::Image> {
        put(self.control_plane(), name, image, true).await
    }

    /// Deletes a shared name or a name of any project.
    pub async fn delete_image(&self, image: &v1::Image) -> Result<()> {
        let request = v1::DeleteImageRequest {
            idempotency_key: new_key(),
            name: image.name.clone(),
            project: Some(image.project.clone()),
        };
        call!(self.control_plane(), delete_image, request).await.map(drop)
    }
}

async fn list(control_plane: ControlPlane, all_projects: bool) -> Result<Vec<v1::Image>> {
    Ok(call!(control_plane, list_images, v1::ListImagesRequest { all_projects }).await?.images)
}

async fn put(
    control_plane: ControlPlane,
    name: &str,
    image: &v1::ImageImported,
    shared: bool,
) -> Result<v1::Image> {
    let digest = image.digest.clone();
    let bytes = image.bytes;
    let source = image.source;
    let image =
        Some(v1::Image { name: name.to_owned(), digest, bytes, source, ..Default::default() });
    let request = v1::PutImageRequest { idempotency_key: new_key(), image, shared };
    call!(control_plane, put_image, request).await
}
