//! Signing keys, the vulnerability database, and the attestations and findings of images.
//!
//! The empty project stands for the shared images.

use towline_proto::v1;

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Client, Result};

impl Client {
    /// Returns the attestation index, the findings and the trusted keys for an image's name or digest.
    pub async fn image_trust(&self, image: &str) -> Result<v1::GetImageTrustResponse> {
        let project = self.project().map(str::to_owned);
        let request = v1::GetImageTrustRequest { image: image.to_owned(), project, actor: None };
        call!(self.control_plane(), get_image_trust, request).await
    }

    /// Lists the images that have a name or a sandbox, with their overdue findings. Only operators
    /// may ask for all projects.
    pub async fn list_image_trust(
        &self,
        all_projects: bool,
        overdue_only: bool,
    ) -> Result<v1::ListImageTrustResponse> {
        list(&self.admin(), all_projects, overdue_only).await
    }

    /// Returns the public signing keys of a project, by default the caller's. With `create`, a
    /// project without a key gets its first.
    pub async fn signing_keys(
        &self,
        project: Option<&str>,
        create: bool,
    ) -> Result<v1::SigningKeys> {
        self.admin().signing_keys(project, create).await
    }

    /// Replaces the signing key of a project, by default the caller's. Signatures of the previous
    /// key are no longer trusted.
    pub async fn rotate_signing_key(&self, project: Option<&str>) -> Result<v1::SigningKeys> {
        self.admin().rotate_signing_key(project).await
    }

    /// Returns the cluster's vulnerability database.
    pub async fn scan_database(&self) -> Result<v1::ScanDatabaseStatus> {
        call!(self.control_plane(), get_scan_database, v1::GetScanDatabaseRequest {}).await
    }
}

async fn list(
    admin: &Admin,
    all_projects: bool,
    overdue_only: bool,
) -> Result<v1::ListImageTrustResponse> {
    let mut images = Vec::new();
    let mut page = String::new();
    loop {
        let project = admin.selection.field();
        let request = v1::ListImageTrustRequest { all_projects, overdue_only, page, project };
        let mut response = call!(admin.control_plane(), list_image_trust, request).await?;
        images.append(&mut response.images);
        if response.next_page.is_empty() {
            return Ok(v1::ListImageTrustResponse { images, ..response });
        }
        page = response.next_page;
    }
}

impl Admin {
    /// Like [`Client::signing_keys`].
    pub async fn signing_keys(
        &self,
        project: Option<&str>,
        create: bool,
    ) -> Result<v1::SigningKeys> {
        let request = v1::ListSigningKeysRequest {
            project: project.or(self.selection.name()).map(str::to_owned),
            create,
        };
        call!(self.control_plane(), list_signing_keys, request).await
    }

    /// Like [`Client::rotate_signing_key`].
    pub async fn rotate_signing_key(&self, project: Option<&str>) -> Result<v1::SigningKeys> {
        let project = project.or(self.selection.name()).map(str::to_owned);
        let request = v1::RotateSigningKeyRequest { idempotency_key: new_key(), project };
        call!(self.control_plane(), rotate_signing_key, request).await
    }

    /// Lists the images of every project, with their overdue findings.
    pub async fn list_image_trust(&self) -> Result<v1::ListImageTrustResponse> {
        list(self, true, false).await
    }

    /// Makes a database in a node's store the cluster's. The nodes then rescan all images.
    pub async fn set_scan_database(
        &self,
        database: v1::ScanDatabase,
        allow_older: bool,
    ) -> Result<v1::ScanDatabaseStatus> {
        let idempotency_key = new_key();
        let database = Some(database);
        let request = v1::SetScanDatabaseRequest { idempotency_key, database, allow_older };
        call!(self.control_plane(), set_scan_database, request).await
    }

    /// Makes the cluster look for a newer database in Grype's listing at `url`, at once and then every
    /// `interval_s` seconds. An empty URL turns that off. [`Client::scan_database`] shows the results.
    pub async fn set_database_refresh(&self, url: &str, interval_s: u32) -> Result<()> {
        let idempotency_key = new_key();
        let url = url.to_owned();
        let request = v1::SetDatabaseRefreshRequest { idempotency_key, url, interval_s };
        call!(self.control_plane(), set_database_refresh, request).await.map(drop)
    }
}
