//! Lets a short-lived process make its calls on the connection of a long-lived one, which saves the
//! round trips of TCP and TLS.
//!
//! The shared connection is only a shortcut. It may have died in a suspend, so after its first failure
//! the session dials by itself.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixStream;
use tonic::transport::Channel;
use tonic::{Response, Status};
use towline_rpc::grpc::{self, forward};
use towline_rpc::status::RpcError;

use super::{RpcClient, Session};

/// Time after which a call on the shared connection is repeated on the session's own.
const SHARED_CALL_TIMEOUT: Duration = Duration::from_secs(1);

impl Session {
    /// Makes the calls of the session at the socket's other end, until the socket closes. They have
    /// this session's rights.
    #[doc(hidden)] // internal
    pub async fn share_connection(self: Arc<Self>, socket: UnixStream) {
        forward::serve(socket, Members(self)).await;
    }

    /// Sends later calls to a session of the same context that runs [`Self::share_connection`].
    #[doc(hidden)] // internal
    pub fn use_shared_connection(&self, socket: UnixStream) {
        *self.shared.lock() = Some(forward::channel(socket));
    }

    /// Returns the start of a call on the shared connection, if there is one.
    pub(super) fn begin_shared<Fut>(&self, call: impl FnOnce(RpcClient) -> Fut) -> Option<Fut> {
        let channel = self.shared.lock().clone()?;
        Some(call(grpc::control_plane(channel)))
    }

    /// Waits for such a call. If the connection is at fault, gives it up and returns a transient error.
    pub(super) async fn finish_shared<T>(
        &self,
        answer: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Response<T>, RpcError> {
        let answer = tokio::time::timeout(SHARED_CALL_TIMEOUT, answer).await;
        match answer.map(|answer| answer.map_err(RpcError::from)) {
            // The certificate with which that connection was made may be out of date.
            Err(_) | Ok(Err(RpcError::Unreachable(_) | RpcError::Unauthenticated(_))) => {
                *self.shared.lock() = None;
                Err(RpcError::Unreachable("the shared connection has failed".to_owned()))
            }
            Ok(answer) => answer,
        }
    }
}

/// The members that a session knows.
#[derive(Clone)]
struct Members(Arc<Session>);

impl forward::Upstream for Members {
    fn current(&self) -> Result<(String, Channel), RpcError> {
        self.0.channels.current().map_err(|error| RpcError::Unreachable(error.to_string()))
    }

    fn failed(&self, endpoint: &str, error: &RpcError) {
        self.0.channels.failed(endpoint, error);
    }

    fn prefetched(&self, message: &[u8]) {
        self.0.prefetched.add(message);
    }
}
