//! E2B's REST API, on the ingress.
//!
//! Like the HTTP API, it is a gateway without rights of its own: each request calls the SDK as the
//! holder of the scoped token in its key. Commands and files bypass it, through the ingress's proxy.

mod capacity;
mod create;
mod error;
mod lifecycle;
mod list;
mod metrics;
mod network;
mod request;
mod snapshots;
mod spec;
mod start;
mod templates;
mod view;

use std::sync::Arc;

use axum::Router;
use axum::routing::{delete, get, post, put};
use http::{Method, Uri};
use towline_sdk::human;

use crate::ingress::Ingress;
use error::Error;

/// Returns the routes of the current SDKs, and of those from before `/v2`.
pub(crate) fn router(ingress: Arc<Ingress>) -> Router {
    Router::new()
        .route("/sandboxes", post(create::create).get(list::running))
        .route("/v2/sandboxes", post(create::create).get(list::page))
        .route("/sandboxes/{id}", get(lifecycle::get).delete(lifecycle::kill))
        .route("/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/v2/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/sandboxes/{id}/timeout", post(lifecycle::set_timeout))
        .route("/sandboxes/{id}/pause", post(lifecycle::pause))
        .route("/sandboxes/{id}/fork", post(create::fork))
        .route("/sandboxes/{id}/metrics", get(metrics::get))
        .route("/sandboxes/{id}/network", put(network::update))
        .route("/sandboxes/{id}/snapshots", post(snapshots::create))
        .route("/sandboxes/metrics", get(unsupported))
        .route("/snapshots", get(snapshots::list))
        .route("/templates/{template}", delete(snapshots::delete))
        .merge(templates::router())
        .fallback(unsupported)
        .method_not_allowed_fallback(unsupported)
        .with_state(ingress)
}

async fn unsupported(method: Method, uri: Uri) -> Error {
    let route = human::excerpt(&format!("{method} {}", uri.path()));
    Error::unsupported(format!("Towline's E2B API does not support `{route}`"))
}
