//! The ingress: a second listener, which serves the ports of sandboxes and the E2B API.
//!
//! It has no rights of its own. A request for a sandbox needs one of its shares, and is forwarded
//! with the rights of that share's creator. Both the clients and the sandboxes may be hostile.

mod access;
mod body;
mod config;
mod connections;
mod exchanges;
mod headers;
mod limits;
mod proofs;
mod proxy;
mod refusal;
mod server;
mod sibling;
mod signature;
mod target;
mod upstream;
mod watched;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use http::{HeaderValue, Request, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::sync::{Notify, Semaphore};
use tower::ServiceExt as _;
use towline_control_core::ShareKey;
use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::{Client, Reason};

pub use self::config::{IngressConfig, IngressConfigError};
use self::connections::Connection;
use self::exchanges::Exchanges;
use self::limits::{BODY_TIMEOUT, CONFIRMATIONS_MAX};
pub use self::server::{IngressError, IngressServer};
use self::target::IngressTarget;
use self::upstream::{Pool, Upstream};
use crate::backend::Backend;
use crate::error::ApiError;
use crate::gateway::Gateway;

/// The key of a sandbox's metadata with which its servers receive `localhost` from E2B's `get_host`.
pub(crate) const MASKED_HOST_KEY: &str = "towline.mask";

/// The state of one member's ingress.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) config: IngressConfig,
    /// The address that clients use.
    pub(crate) address: v1::Ingress,
    key: ShareKey,
    exchanges: Exchanges,
    exchange_began: Notify,
    pool: Arc<Pool>,
    confirmations: Semaphore,
}

impl Ingress {
    fn new(
        backend: Arc<dyn Backend>,
        key: ShareKey,
        config: IngressConfig,
        address: v1::Ingress,
    ) -> Self {
        Self {
            gateway: Arc::new(Gateway::new(backend, address.api_url.clone(), false)),
            config,
            address,
            key,
            exchanges: Exchanges::default(),
            exchange_began: Notify::new(),
            pool: Arc::default(),
            confirmations: Semaphore::new(CONFIRMATIONS_MAX),
        }
    }

    /// Sends one request to a sandbox's guest agent with the rights of `client`. It has no timeout.
    pub(crate) async fn envd(
        &self,
        client: &Client,
        sandbox: SandboxId,
        mut request: Request<Body>,
    ) -> Result<Response, ApiError> {
        let mut upstream =
            Upstream::new(client.open_envd(sandbox).await?).await.map_err(no_answer)?;
        request.headers_mut().insert(header::HOST, HeaderValue::from_static("localhost"));
        let response = upstream.sender.send_request(request).await.map_err(no_answer)?;

        // Dropping `upstream` closes the connection, so the body has to own it. The closure does nothing
        // else.
        Ok(response.map(|body| {
            Body::new(body.map_err(move |error| {
                let _open_until_the_body_is_dropped = &upstream;
                error
            }))
        }))
    }
}

fn no_answer(error: hyper::Error) -> ApiError {
    ApiError::new(Reason::Unavailable, format!("the guest agent did not answer: {error}"))
}

/// Answers a request: for a sandbox, or else with `api`.
async fn dispatch(
    ingress: &Ingress,
    api: Router,
    connection: &Arc<Connection>,
    request: Request<Incoming>,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let is_page = refusal::wants_page(&parts.headers);
    let target = IngressTarget::of(&parts, &ingress.address.scheme, ingress.config.name());
    parts.uri = parts.uri.path_and_query().cloned().map(Into::into).unwrap_or_default();

    match target {
        Ok(Some(target)) => {
            let served = proxy::serve(ingress, connection, &target, parts, body).await;
            let port = Some((target.sandbox, target.port));
            served.unwrap_or_else(|refusal| refusal.to_response(port, is_page))
        }
        Ok(None) => {
            let request = Request::from_parts(parts, body::bounded(Body::new(body), BODY_TIMEOUT));
            let Ok(mut response) = api.oneshot(request).await;
            refusal::add_own_headers(response.headers_mut());
            response
        }
        Err(refusal) => refusal.to_response(None, is_page),
    }
}
