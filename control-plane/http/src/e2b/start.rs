//! The steps between the start of a sandbox and the response with which an SDK uses it.

use std::time::{Duration, Instant};

use axum::body::Body;
use http::{Method, Request, StatusCode, Uri};
use serde_json::Value;
use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::{ErrorKind, Reason, human};

use super::error::{Error, Result};
use super::request::Caller;
use super::view::Connection;
use crate::error::ApiError;

/// The timeout of a request that has none.
const DEFAULT_TIMEOUT_S: u64 = 300;
/// Time that a sandbox has at least for its start, and the deadline for its start command.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Duration of a start beyond which the timeout is restarted.
const SLACK: Duration = Duration::from_secs(1);
/// Limits for the guest's explanation of a failed start command.
const PROBLEM_BYTES_MAX: usize = 64 << 10;
const PROBLEM_CHARS_MAX: usize = 2000;

/// A timeout that counts from the moment at which the sandbox is ready.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeout {
    seconds: u64,
    began: Instant,
}

impl Timeout {
    /// Converts a request's timeout. To the cluster, 0 would mean none.
    pub(super) fn new(seconds: Option<u32>) -> Self {
        Self { seconds: seconds.map_or(DEFAULT_TIMEOUT_S, u64::from).max(1), began: Instant::now() }
    }

    pub(super) fn seconds(self) -> u64 {
        self.seconds
    }

    /// Returns the timeout during the start, which also applies if this member fails meanwhile.
    pub(super) fn while_starting(self) -> u64 {
        self.seconds.max(START_TIMEOUT.as_secs())
    }

    /// Replaces [`Self::while_starting`], unless that would change almost nothing.
    pub(super) async fn restart(self, caller: &Caller, sandbox: &v1::Sandbox) -> Result<()> {
        let is_same = self.seconds == self.while_starting();
        if is_same && self.began.elapsed() < SLACK {
            return Ok(());
        }
        match caller.client().set_ttl(sandbox, self.seconds).await {
            // A token without the verb `stop` loses only the time of the start.
            Err(error) if is_same && error.kind() == ErrorKind::Refused(Reason::Forbidden) => {
                Ok(())
            }
            changed => Ok(changed.map(drop)?),
        }
    }
}

/// Waits until a sandbox runs and its start command is ready, and shares it with the caller.
pub(super) async fn open(
    caller: &Caller,
    sandbox: &v1::Sandbox,
    is_public: bool,
) -> Result<Connection> {
    let client = caller.client();
    let (running, share) = tokio::try_join!(
        Box::pin(client.wait_running(sandbox, &())),
        Box::pin(client.create_share(sandbox, 0, is_public, None)),
    )?;

    let initialised = tokio::time::timeout(START_TIMEOUT, init(caller, sandbox)).await;
    initialised.map_err(|_| {
        let message = format!(
            "the template's start command was not ready after {}: check it and its ready command",
            human::duration(START_TIMEOUT)
        );
        Error::new(StatusCode::GATEWAY_TIMEOUT, message)
    })??;
    Ok(Connection::new(&running, &caller.ingress.address, share))
}

/// Has the guest run the image's start command, unless it has done so since its boot.
async fn init(caller: &Caller, sandbox: &v1::Sandbox) -> Result<()> {
    let id = SandboxId::try_from(sandbox.id.as_slice()).map_err(ApiError::internal)?;
    let mut request = Request::new(Body::empty());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static("/init");
    let response = caller.ingress.envd(caller.client(), id, request).await?;
    if response.status().is_success() {
        return Ok(());
    }

    let body = axum::body::to_bytes(response.into_body(), PROBLEM_BYTES_MAX).await;
    let body: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    let problem = body["message"].as_str().unwrap_or("the guest gave no reason");
    let problem =
        human::printable(&human::shortened(&problem.replace('\n', " "), PROBLEM_CHARS_MAX));
    Err(Error::new(StatusCode::CONFLICT, format!("the sandbox did not become ready: {problem}")))
}
