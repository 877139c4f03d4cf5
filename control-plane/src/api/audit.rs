//! The audit log's API, and the events that a member sees outside its core.

use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use towline_control_core::{Answer, Caller, Request, Role};
use towline_proto::v1;
use towline_rpc::grpc;
use tracing::warn;

use super::Service;
use super::operator::internal;
use super::status::unavailable;

/// Timeout for a call to another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The attempts to reach the leader, and the pause between them. They outlast an election.
const ATTEMPTS_MAX: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Service {
    pub(super) async fn audit_page(
        &self,
        caller: Caller,
        request: v1::ListAuditRequest,
    ) -> Result<v1::ListAuditResponse, Status> {
        let answer = self.core.request(caller, Request::ListAudit(request)).await?;
        let Answer::Audit(mut page) = answer else {
            return Err(Status::internal("the core did not return entries"));
        };

        let signer = self.keys.audit_signer().map_err(internal)?;
        page.status.get_or_insert_default().public_key = signer.public_key().to_vec();
        if let Some(checkpoint) = &mut page.checkpoint {
            signer.sign(checkpoint);
        }
        Ok(*page)
    }

    /// Sends this member's events to the leader, one at a time. Never returns while the core runs.
    pub(crate) async fn forward_audit(&self) {
        let mut events = self.core.unrecorded();
        loop {
            let event = match events.recv().await {
                Ok(event) => event,
                // The queue has overflowed. The log gets the number of the dropped events instead.
                Err(RecvError::Lagged(count)) => v1::AuditEvent {
                    role: "anonymous".to_owned(),
                    action: "audit.summary".to_owned(),
                    detail: "refusals that a member could not forward in time".to_owned(),
                    refusal: "VARIOUS".to_owned(),
                    count: u32::try_from(count).unwrap_or(u32::MAX),
                    ..Default::default()
                },
                Err(RecvError::Closed) => return,
            };

            let recorded = self.at_leader(
                || async {
                    self.core.request(this_member(), Request::RecordAudit(event.clone())).await?;
                    Ok(v1::RecordAuditResponse {})
                },
                |channel| {
                    let event = event.clone();
                    async move { grpc::control_plane(channel).record_audit(event).await }
                },
            );
            if let Err(status) = recorded.await {
                warn!(action = event.action, reason = status.message(), "an event was not audited");
            }
        }
    }

    /// Makes a call that only the leader serves: `local` on this member, else `remote` on each other.
    async fn at_leader<T, Local, Remote>(
        &self,
        local: impl Fn() -> Local,
        remote: impl Fn(Channel) -> Remote,
    ) -> Result<T, Status>
    where
        Local: Future<Output = Result<T, Status>>,
        Remote: Future<Output = Result<Response<T>, Status>>,
    {
        for _ in 0..ATTEMPTS_MAX {
            let result = local().await;
            if is_final(&result) {
                return result;
            }

            // Try the other members in turn, and skip any that cannot be reached in time.
            let others = self.core.members().into_iter();
            for member in others.filter(|member| member.id != self.keys.member.member) {
                let call = Box::pin(async {
                    let tls = self.rotation.client_config().ok()?;
                    let channel = grpc::connect(&member.address, tls).await.ok()?;
                    Some(remote(channel).await.map(Response::into_inner))
                });
                let result = tokio::time::timeout(CALL_TIMEOUT, call).await.ok().flatten();
                if let Some(result) = result.filter(is_final) {
                    return result;
                }
            }

            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(unavailable("the control plane has no leader: try again"))
    }

    /// Admits a user whom this member has authenticated.
    pub(crate) async fn sign_on_at_leader(
        &self,
        request: v1::SignOnRequest,
    ) -> Result<v1::SignOnResponse, Status> {
        self.at_leader(
            || self.admit_signed_on(this_member(), request.clone()),
            |channel| {
                let request = request.clone();
                async move { grpc::control_plane(channel).sign_on(request).await }
            },
        )
        .await
    }

    /// Admits a user whom a member has authenticated. Only the leader serves this.
    pub(super) async fn admit_signed_on(
        &self,
        caller: Caller,
        request: v1::SignOnRequest,
    ) -> Result<v1::SignOnResponse, Status> {
        let token = if request.wants_token {
            let created = self.new_token(caller, |id, secret_sha256| Request::SignOn {
                request,
                id,
                secret_sha256,
            });
            created.await?.token
        } else {
            let unused_id = towline_proto::ids::TokenId::from_bytes([0; 16]);
            let sign_on = Request::SignOn { request, id: unused_id, secret_sha256: Vec::new() };
            self.core.request(caller, sign_on).await?;
            String::new()
        };

        let members = self.core.members().into_iter().map(|member| member.address).collect();
        Ok(v1::SignOnResponse { token, members })
    }
}

/// Returns whether a result ends the search for the leader. `Unavailable` does not, because another
/// member may still serve the call.
fn is_final<T>(result: &Result<T, Status>) -> bool {
    !result.as_ref().is_err_and(|status| status.code() == Code::Unavailable)
}

/// Returns this member as the caller of its own core.
fn this_member() -> Caller {
    Caller { role: Role::Member, name: String::new() }
}
