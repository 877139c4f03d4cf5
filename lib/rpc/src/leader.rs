//! Calls to the control plane's leader, with failover between members.

use std::sync::Arc;
use std::time::Duration;

use tonic::transport::Channel;

use crate::grpc;
use crate::members::Members;
use crate::retry::{RetryPolicy, RetrySchedule};
use crate::status::RpcError;
use crate::tls::ClientConfig;

/// Makes an idempotent call, retrying transient errors and following leader redirects. Afterwards,
/// `members` points to the member that answered last.
pub async fn call_leader<T, F>(
    members: &mut Members,
    tls: &Arc<ClientConfig>,
    policy: RetryPolicy,
    call: impl Fn(Channel) -> F,
) -> Result<T, RpcError>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let mut backoff = RetrySchedule::new(policy);
    loop {
        let endpoint = members.current().to_owned();
        let error = match grpc::connect(&endpoint, Arc::clone(tls)).await {
            Ok(channel) => match call(channel).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => RpcError::from(status),
            },
            Err(error) => RpcError::Unreachable(error.to_string()),
        };

        if !error.may_retry() {
            return Err(error);
        }

        tracing::debug!(endpoint, %error, "trying another member");
        members.failed(&error);
        let Some(pause) = backoff.next(Duration::ZERO) else { return Err(error) };
        tokio::time::sleep(pause).await;
    }
}
