//! Unary calls to the control plane, with retries and typed errors.

use std::sync::Arc;

use parking_lot::Mutex;
use tonic::{Code, Response, Status};
use towline_rpc::details::ErrorDetails;

use crate::session::{RpcClient, Session};
use crate::{Error, Result};

/// Calls `$method` on a [`ControlPlane`]. Every attempt sends a clone of `$request`, so a retried
/// write repeats its idempotency key.
macro_rules! call {
    ($control_plane:expr, $method:ident, $request:expr) => {{
        let request = $request;
        $control_plane.call(move |mut rpc: $crate::session::RpcClient| {
            let request = Clone::clone(&request);
            async move { rpc.$method(request).await }
        })
    }};
}
pub(crate) use call;

/// Like [`call`], for the calls about checkpoints and disks, which an older control plane lacks.
macro_rules! call_storage {
    ($control_plane:expr, $method:ident, $request:expr) => {{
        let request = $request;
        $control_plane.call(move |mut rpc: $crate::session::RpcClient| {
            let request = Clone::clone(&request);
            async move { rpc.$method(request).await.map_err($crate::rpc::explain_unimplemented) }
        })
    }};
}
pub(crate) use call_storage;

/// The error for a control plane that predates checkpoints.
pub(crate) const NO_STORAGE: &str = "this cluster's version has no checkpoints, moves or named \
                                     disks: upgrade its control plane, which for the embedded \
                                     cluster takes only `tow down`";

pub(crate) fn explain_unimplemented(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(NO_STORAGE),
        _ => status,
    }
}

/// A connection to the control plane.
#[derive(Debug, Clone)]
pub(crate) enum ControlPlane {
    /// Mutual TLS to any member. Calls follow the leader and are retried.
    Session(Arc<Session>),
    /// The admin socket of one local member. Calls are not retried.
    AdminSocket { path: String, rpc: RpcClient },
}

impl ControlPlane {
    /// Returns a handle for one call, and starts renewing the certificate if that is due.
    pub(crate) fn handle(&self) -> Self {
        if let Self::Session(session) = self {
            session.renew_in_background();
        }
        self.clone()
    }

    pub(crate) async fn call<T, F, Fut>(self, mut call: F) -> Result<T>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        match self {
            Self::Session(session) => {
                // `RpcError` has no room for details, so those of the last attempt are kept here.
                let last_details = Mutex::new(None);
                let slot = &last_details;

                // The box keeps the retry loop out of the future of every method of the client.
                let result = Box::pin(session.call(|rpc| {
                    let response = call(rpc);
                    async move {
                        response
                            .await
                            .inspect_err(|status| *slot.lock() = ErrorDetails::from_status(status))
                    }
                }))
                .await;

                let details = last_details.into_inner();
                result.map_err(|error| Error::from_rpc(&session.context().endpoint, error, details))
            }
            Self::AdminSocket { path, rpc } => {
                // Unboxed, tonic's future is deep enough to exceed a caller's recursion limit.
                Box::pin(call(rpc)).await.map(Response::into_inner).map_err(|status| {
                    let details = ErrorDetails::from_status(&status);
                    Error::from_rpc(&path, status.into(), details).with_admin_socket()
                })
            }
        }
    }
}
