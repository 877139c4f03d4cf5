//! The node's calls to the control plane about signatures, attestations and scans.

use tokio::sync::watch;
use tonic::{Code, Status};
use towline_proto::v1;
use towline_rpc::grpc;
use towline_rpc::status::RpcError;

use crate::gates::Refused;
use crate::image::access::{ImageAccess, refused};
use crate::image::peers::Peers;

/// Size of the parts in which a statement is sent.
const PART_BYTES: usize = 1 << 20;

/// Turns the error of a member that lacks a call into a refusal, so that images still travel during
/// an upgrade.
fn if_too_old(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(
            "the control plane does not support attestations: upgrade it",
        ),
        _ => status,
    }
}

impl Peers {
    /// Returns this node's background work on images, which the control plane assigns.
    pub fn duties(&self) -> watch::Receiver<v1::ImageDuties> {
        self.duties.subscribe()
    }

    /// Reports the result of a scan.
    pub async fn report_scan(&self, report: v1::ReportScanRequest) -> Result<(), RpcError> {
        let call = self.call_control_plane(|channel| {
            let report = report.clone();
            async move { grpc::control_plane(channel).report_scan(report).await }
        });
        call.await.map(drop)
    }

    /// Reports the result of an attempt to refresh the vulnerability database.
    pub(crate) async fn report_refresh(
        &self,
        report: &v1::ReportDatabaseRefreshRequest,
    ) -> Result<(), RpcError> {
        let call = self.call_control_plane(|channel| {
            let report = report.clone();
            async move { grpc::control_plane(channel).report_database_refresh(report).await }
        });
        call.await.map(drop)
    }

    /// Returns an image's records and the keys to verify its attestations with.
    pub async fn image_trust(
        &self,
        request: v1::GetImageTrustRequest,
    ) -> Result<v1::GetImageTrustResponse, RpcError> {
        self.call_control_plane(|channel| {
            let request = request.clone();
            async move {
                grpc::control_plane(channel).get_image_trust(request).await.map_err(if_too_old)
            }
        })
        .await
    }
}

impl ImageAccess {
    /// Returns an image's records in the caller's project.
    pub(crate) async fn trust(&self, digest: &str) -> Result<v1::GetImageTrustResponse, Refused> {
        let image = digest.to_owned();
        let actor = Some(self.actor.clone());
        let request = v1::GetImageTrustRequest { image, actor, project: None };
        self.cluster.image_trust(request).await.map_err(|error| match error {
            // The request is valid, so the control plane does not know the call.
            RpcError::Invalid(reason) => Refused::new(
                v1::StreamErrorCode::Unsupported,
                format!("the control plane is too old for attestations: {reason}"),
            ),
            error => refused(error),
        })
    }

    /// Has a statement about an image signed with the key of the caller's project.
    pub(crate) async fn sign(
        &self,
        digest: &str,
        statement: &[u8],
    ) -> Result<v1::SignStatementResponse, Refused> {
        let call = self.cluster.call_control_plane(|channel| {
            let actor = Some(self.actor.clone());
            let digest = digest.to_owned();
            let mut parts = vec![v1::SignStatementRequest { actor, digest, statement: Vec::new() }];
            for part in statement.chunks(PART_BYTES) {
                let statement = part.to_vec();
                parts.push(v1::SignStatementRequest { statement, ..Default::default() });
            }
            async move {
                grpc::control_plane(channel)
                    .sign_statement(tokio_stream::iter(parts))
                    .await
                    .map_err(if_too_old)
            }
        });
        call.await.map_err(refused)
    }

    /// Replaces an image's attestation index. Returns `false` if the index is no longer `expect`.
    pub(crate) async fn set_attestations(
        &self,
        digest: &str,
        index: &str,
        expect: &str,
    ) -> Result<bool, Refused> {
        let request = v1::SetAttestationsRequest {
            actor: Some(self.actor.clone()),
            digest: digest.to_owned(),
            attestations: index.to_owned(),
            expect: expect.to_owned(),
        };
        let call = self.cluster.call_control_plane(|channel| {
            let request = request.clone();
            async move {
                grpc::control_plane(channel).set_attestations(request).await.map_err(if_too_old)
            }
        });

        match call.await {
            Ok(_) => Ok(true),
            Err(error @ RpcError::Refused { .. }) => {
                // The refusal does not say whether the index has changed, so look.
                let current = self.trust(digest).await?.image.unwrap_or_default().attestations;
                if current == expect { Err(refused(error)) } else { Ok(false) }
            }
            Err(error) => Err(refused(error)),
        }
    }
}
