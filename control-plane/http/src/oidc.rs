//! Single sign-on with OpenID Connect: the authorization code flow, with PKCE.
//!
//! A flow's secrets wait in the browser's cookie, so any member can complete it. The console then
//! gets a one-time link. For `tow login`, a page shows a code to paste. A redirect to a loopback
//! port would be unsafe, because a sandbox can publish one and start a flow from its own page.

mod claims;
mod config;
mod fetch;
mod flow;
mod provider;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use axum::routing::get;
use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;
use towline_proto::v1;
use towline_rpc::identity::{Identity, Role};
use towline_sdk::human;
use towline_sdk::login::SignOnCode;

use crate::gateway::Gateway;
use claims::ClaimsError;
pub use config::{OidcConfig, OidcConfigError, OidcGroup, OidcRole};
use flow::Flow;
pub use provider::OidcProvider;
use provider::ProviderError;

const START_PATH: &str = "/auth/oidc/start";
const CALLBACK_PATH: &str = "/auth/oidc/callback";

/// The reason why a sign-on failed, as the user reads it.
#[derive(Debug, thiserror::Error)]
enum SignOnError {
    #[error("this sign-on has expired, or was started in another browser or tab: start again")]
    NoFlow,
    #[error("the identity provider refused the sign-on: {0}")]
    Denied(String),
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error(transparent)]
    Claims(#[from] ClaimsError),
    /// The control plane has recorded this refusal itself.
    #[error("{0}")]
    Refused(String),
}

struct SignOn {
    provider: OidcProvider,
    gateway: Arc<Gateway>,
}

#[derive(Deserialize)]
struct StartQuery {
    /// `tow`, or absent for the console.
    client: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CallbackQuery {
    state: String,
    code: String,
    error: Option<String>,
}

pub(crate) fn router(provider: OidcProvider, gateway: Arc<Gateway>) -> Router {
    Router::new()
        .route(START_PATH, get(start))
        .route(CALLBACK_PATH, get(callback))
        .with_state(Arc::new(SignOn { provider, gateway }))
}

async fn start(State(sign_on): State<Arc<SignOn>>, Query(query): Query<StartQuery>) -> Response {
    let flow = Flow::new(query.client.as_deref() == Some("tow"));
    match sign_on.provider.authorize_url(&sign_on.callback_url(), &flow).await {
        Ok(url) => {
            let cookie = [(header::SET_COOKIE, flow.cookie(sign_on.gateway.url()))];
            (cookie, Redirect::to(url.as_str())).into_response()
        }
        Err(error) => sign_on.failed(&error.into(), flow.is_for_tow),
    }
}

async fn callback(
    State(sign_on): State<Arc<SignOn>>,
    Query(query): Query<CallbackQuery>,
    headers: HeaderMap,
) -> Response {
    let Some(flow) = Flow::resume(&headers, &query.state) else {
        return sign_on.failed(&SignOnError::NoFlow, false);
    };
    let response = match sign_on.complete(&flow, query).await {
        Ok(response) => response,
        Err(error) => sign_on.failed(&error, flow.is_for_tow),
    };
    ([(header::SET_COOKIE, flow::SPENT_COOKIE)], response).into_response()
}

impl SignOn {
    fn callback_url(&self) -> String {
        format!("{}{CALLBACK_PATH}", self.gateway.url())
    }

    async fn complete(&self, flow: &Flow, query: CallbackQuery) -> Result<Response, SignOnError> {
        if let Some(error) = query.error {
            return Err(SignOnError::Denied(human::excerpt(&error)));
        }

        // Ask the identity provider who has signed in, and find the group that gives them their rights.
        let config = self.provider.config();
        let backend = &self.gateway.backend;
        let claims = self.provider.claims(&self.callback_url(), flow, query.code).await?;
        let user = claims::user(config, &claims)?;
        let group = claims::group(config, &claims, &user)?;

        // The cluster has the last word on whether this user is admitted.
        let request = v1::SignOnRequest {
            idempotency_key: towline_sdk::session::new_key(),
            user: user.clone(),
            issuer: config.issuer.clone(),
            subject: claims::text(&claims, "sub")?.to_owned(),
            project: group.project.clone(),
            is_operator: group.role == OidcRole::Operator,
            session_s: config.session_s,
            adopt: config.adopt_users,
            wants_token: flow.is_for_tow,
        };
        let role = if request.is_operator { Role::Operator } else { Role::User };
        let admitted =
            backend.sign_on(request).await.map_err(|status| refused(&status.message()))?;

        // `tow` gets a code that contains a token. A browser gets a link that signs it in.
        if flow.is_for_tow {
            let token = admitted.token.parse().map_err(|error| refused(&error))?;
            let code = SignOnCode { user, members: admitted.members, token };
            return Ok(code_page(&code).into_response());
        }

        let identity =
            Identity::new(backend.ca().cluster(), role, &user).map_err(|error| refused(&error))?;
        let link = self.gateway.link_for(identity).await;
        Ok(Redirect::to(&link.map_err(|error| refused(&error))?).into_response())
    }

    /// Records a failure, and shows it in the console or on a page of its own.
    fn failed(&self, error: &SignOnError, is_for_tow: bool) -> Response {
        let message = error.to_string();
        if !matches!(error, SignOnError::Refused(_)) {
            self.gateway.backend.record_refused_sign_on(&message);
        }
        if is_for_tow {
            let body = format!("<p role=\"alert\">{}</p>", escape(&message));
            return (StatusCode::FORBIDDEN, page("Sign-on failed", &body)).into_response();
        }
        let encoded: String = url::form_urlencoded::byte_serialize(message.as_bytes()).collect();
        Redirect::to(&format!("/#error={}", encoded.replace('+', "%20"))).into_response()
    }
}

fn refused(error: &dyn std::fmt::Display) -> SignOnError {
    SignOnError::Refused(error.to_string())
}

fn code_page(code: &SignOnCode) -> Html<String> {
    let body = format!(
        "<p><label for=\"code\">Paste this code into <code>tow login</code>, and nowhere else. \
         Whoever has it can log in as {}, once and within five minutes.</label></p>\n\
         <textarea id=\"code\" readonly autofocus rows=\"5\" cols=\"72\">{}</textarea>",
        escape(&code.user),
        escape(&code.encode())
    );
    page("Signed on", &body)
}

fn page(title: &str, body: &str) -> Html<String> {
    Html(format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n<title>Towline</title>\n\
         <h1>{title}</h1>\n{body}\n</html>\n"
    ))
}

/// Escapes text for the content of an element.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
