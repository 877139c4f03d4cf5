//! The previews of a sandbox.

use std::num::NonZeroU16;
use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use towline_proto::ids::ShareId;
use towline_sdk::shares::ShareOptions;
use towline_sdk::views::ShareView;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use super::sandboxes::{NamedSandbox, SandboxPath};
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::List;

pub(super) fn router() -> Routes {
    Routes::new().routes(routes!(list_shares, create_share)).routes(routes!(delete_share))
}

/// Lists a sandbox's previews, and the E2B API's access to it, without their tokens.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/shares", tag = "Previews", params(SandboxPath),
    responses((status = 200, description = "The shares, oldest first.", body = doc::Shares)))]
async fn list_shares(NamedSandbox(user, sandbox): NamedSandbox) -> Reply<List<ShareView>> {
    let ingress = if sandbox.shares.is_empty() { None } else { user.client.find_ingress().await? };
    Ok(Json(ShareView::all(&sandbox, ingress.as_ref()).collect()))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ShareRequest {
    /// The port of an HTTP server in the sandbox.
    port: NonZeroU16,
    /// Whether requests need no token. The operator must allow that.
    public: Option<bool>,
    /// The seconds after which it expires: a day by default, at most 30 days.
    ttl_s: Option<u64>,
    /// Whether the server receives the preview's host name in `Host`, instead of `localhost`.
    keep_host: Option<bool>,
}

/// Creates a preview of a port. Only this response has its token.
#[utoipa::path(post, path = "/sandboxes/{sandbox}/shares", tag = "Previews", params(SandboxPath),
    request_body = doc::ShareRequest,
    responses((status = 201, description = "The preview.", body = doc::Share)))]
async fn create_share(
    NamedSandbox(user, sandbox): NamedSandbox,
    Json(ShareRequest { port, public, ttl_s, keep_host }): Json<ShareRequest>,
) -> Result<(StatusCode, Json<ShareView>), ApiError> {
    let ingress = user.client.ingress().await?;
    let ttl = ttl_s.map(Duration::from_secs);
    let options =
        ShareOptions { public: public == Some(true), ttl, keep_host: keep_host == Some(true) };
    let created = user.client.create_share_with(&sandbox, port.get(), options).await?;
    Ok((StatusCode::CREATED, Json(ShareView::created(&sandbox, created, &ingress))))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct SharePath {
    /// The id of the share.
    share: String,
}

/// Revokes a share, and closes its connections.
#[utoipa::path(delete, path = "/sandboxes/{sandbox}/shares/{share}", tag = "Previews",
    params(SandboxPath, SharePath), responses((status = 204, description = "It is revoked.")))]
async fn delete_share(
    NamedSandbox(user, sandbox): NamedSandbox,
    Path(path): Path<SharePath>,
) -> Result<StatusCode, ApiError> {
    let id: ShareId = path.share.parse().map_err(|_| ApiError::missing("share", &path.share))?;
    user.client.delete_share(&sandbox, &id.to_vec()).await?;
    Ok(StatusCode::NO_CONTENT)
}
