//! Logging in and out.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use towline_sdk::{Reason, sessions};
use utoipa_axum::routes;

use super::Routes;
use crate::auth::{User, can_authenticate, connect, find_session};
use crate::error::{ApiError, Reply};
use crate::gateway::Gateway;
use crate::openapi as doc;

pub(super) fn router() -> Routes {
    Routes::new().routes(routes!(get_login_options)).routes(routes!(get_session, log_in, log_out))
}

/// The ways to log in, besides a link.
#[derive(Serialize, JsonSchema)]
pub(crate) struct LoginOptions {
    /// Whether `/auth/oidc/start` starts a single sign-on.
    sso: bool,
    /// False while this member has no leader. Nobody can log in then.
    available: bool,
}

/// Returns the ways to log in.
#[utoipa::path(get, path = "/login", tag = "Sessions", security(()),
    responses((status = 200, description = "The options.", body = doc::LoginOptions)))]
async fn get_login_options(State(gateway): State<Arc<Gateway>>) -> Json<LoginOptions> {
    Json(LoginOptions { sso: gateway.has_sso, available: can_authenticate(&gateway).await })
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoginRequest {
    /// The text after `#code=` in a one-time link.
    code: String,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct NewSession {
    /// The bearer token. No other response contains it.
    token: String,
    /// Unix time at which the session ends.
    expires_ms: u64,
}

/// Exchanges the code of a one-time link for a bearer token.
#[utoipa::path(post, path = "/session", tag = "Sessions", security(()),
    request_body = doc::LoginRequest,
    responses((status = 200, description = "The session.", body = doc::NewSession)))]
async fn log_in(
    State(gateway): State<Arc<Gateway>>,
    Json(request): Json<LoginRequest>,
) -> Reply<NewSession> {
    let link = find_session(&gateway, sessions::digest(&request.code)).await;
    let (client, _) = link.and_then(|link| connect(&gateway, &link)).inspect_err(|error| {
        if error.reason == Reason::NotLoggedIn {
            gateway.backend.record_refused_login();
        }
    })?;
    let token = client.create_session(Some(&request.code)).await?;
    let expires_ms = find_session(&gateway, sessions::digest(&token)).await?.expires_ms;
    Ok(Json(NewSession { token, expires_ms }))
}

/// The caller and the cluster.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Session {
    /// The user's name. The holder of a scoped token acts for this user.
    user: String,
    /// `user` or `operator`.
    role: &'static str,
    project: String,
    /// The cluster's id.
    cluster: String,
    /// This member's version.
    version: &'static str,
    /// Unix time at which the session ends; null for a scoped token.
    expires_ms: Option<u64>,
}

/// Returns the caller's name, role and project.
#[utoipa::path(get, path = "/session", tag = "Sessions",
    responses((status = 200, description = "The caller.", body = doc::Session)))]
async fn get_session(user: User) -> Reply<Session> {
    let inventory = user.inventory().await?;
    Ok(Json(Session {
        user: inventory.user.name.clone(),
        role: if inventory.is_operator() { "operator" } else { "user" },
        project: inventory.project.clone(),
        cluster: user.gateway.backend.ca().cluster().to_owned(),
        version: env!("CARGO_PKG_VERSION"),
        expires_ms: user.session.map(|session| session.expires_ms),
    }))
}

/// Ends the session on all members.
#[utoipa::path(delete, path = "/session", tag = "Sessions",
    responses((status = 204, description = "The token is no longer valid.")))]
async fn log_out(user: User) -> Result<StatusCode, ApiError> {
    let Some(session) = user.session else {
        return Err(ApiError::invalid("a scoped token has no session: revoke the token instead"));
    };
    user.client.delete_session(session.secret_sha256).await?;
    Ok(StatusCode::NO_CONTENT)
}
