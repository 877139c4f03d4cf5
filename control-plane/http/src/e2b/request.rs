//! The parts of a request: its caller, its sandbox, its query and its body.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use http_body::Body as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use towline_proto::ids::TokenId;
use towline_proto::{shares, v1};
use towline_sdk::ids::id_text;
use towline_sdk::{Client, Reason, e2b, human};

use super::error::{Error, Result};
use super::view;
use crate::auth::{self, User};
use crate::ingress::Ingress;

/// The limit that axum applies while it reads a body.
const BODY_MAX: u64 = 2 << 20;

/// The holder of the scoped token in the header `X-API-Key`.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) user: User,
    pub(super) ingress: Arc<Ingress>,
}

impl FromRequestParts<Arc<Ingress>> for Caller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ingress: &Arc<Ingress>) -> Result<Self> {
        let key = parts.headers.get("x-api-key").and_then(|value| value.to_str().ok());
        let token = key.and_then(e2b::token_in_key).ok_or_else(|| {
            let message = "the API key is not one of Towline: get one with `tow e2b env`";
            Error::new(StatusCode::UNAUTHORIZED, message)
        })?;

        let user = auth::authenticate(&ingress.gateway, &token).await;
        let user = user.map_err(|error| match error.reason {
            Reason::NotLoggedIn | Reason::Forbidden => Error::new(
                StatusCode::UNAUTHORIZED,
                "the API key has expired, was revoked or is of another cluster: get a new one with \
                 `tow e2b env`",
            ),
            _ => error.into(),
        })?;
        Ok(Self { user, ingress: Arc::clone(ingress) })
    }
}

impl Caller {
    /// Returns a client with the token's rights.
    pub(super) fn client(&self) -> &Client {
        &self.user.client
    }

    /// Returns the token's scope.
    pub(super) async fn scope(&self) -> Result<v1::TokenScope> {
        scope_of(self.client()).await
    }
}

/// Returns the scope of the token with which a client acts. Fails once the token has ended.
pub(super) async fn scope_of(client: &Client) -> Result<v1::TokenScope> {
    let own_id = client.user();
    let tokens = client.admin().list_scoped_tokens().await?;
    let own = tokens.into_iter().find(|token| id_text::<TokenId>(&token.id) == own_id);
    own.and_then(|token| token.scope)
        .ok_or_else(|| Error::new(StatusCode::UNAUTHORIZED, "the API key has ended: get a new one"))
}

/// The caller, and the sandbox that the path names. One outside the token's scope is missing.
pub(super) struct NamedSandbox(pub(super) Caller, pub(super) Box<v1::Sandbox>);

impl FromRequestParts<Arc<Ingress>> for NamedSandbox {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ingress: &Arc<Ingress>) -> Result<Self> {
        let caller = Caller::from_request_parts(parts, ingress).await?;
        let path = Path::<String>::from_request_parts(parts, ingress).await;
        let Path(text) = path.map_err(|error| Error::invalid(error.body_text()))?;

        let sandbox = match shares::parse_short_id(&text).or_else(|| text.parse().ok()) {
            Some(id) => caller.client().sandbox_by_id(id.as_bytes()).await?,
            None => None,
        };
        match sandbox {
            Some(sandbox) if view::state(&sandbox).is_some() => Ok(Self(caller, Box::new(sandbox))),
            _ => Err(Error::missing(format!("sandbox `{}` was not found", human::excerpt(&text)))),
        }
    }
}

/// The parameters of the URL.
pub(super) struct Query<T>(pub(super) T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let query = axum::extract::Query::try_from_uri(&parts.uri);
        query.map(|query| Self(query.0)).map_err(|error| Error::invalid(error.body_text()))
    }
}

/// A JSON body. An empty one stands for `{}`.
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        // Reading the body would invite the client to send it.
        if request.body().size_hint().lower() > BODY_MAX {
            let message = format!("the body of a request has at most {}", human::bytes(BODY_MAX));
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        let bytes = Bytes::from_request(request, state).await;
        let bytes = bytes.map_err(|error| Error::new(error.status(), error.body_text()))?;
        let parsed = serde_json::from_slice(if bytes.is_empty() { b"{}" } else { &bytes });
        parsed.map(Self).map_err(|error| {
            Error::invalid(format!("invalid request: {}", human::excerpt(&error.to_string())))
        })
    }
}

/// The fields of an object that its type does not name.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Others(BTreeMap<String, Value>);

impl Others {
    /// Refuses each field that asks for something: one that is neither null nor empty.
    pub(super) fn refuse(&self) -> Result<()> {
        match self.0.iter().find(|(_, value)| !is_empty(value)) {
            Some((name, _)) => Err(Error::unsupported(format!(
                "Towline's E2B API does not support `{}`: leave it out",
                human::excerpt(name)
            ))),
            None => Ok(()),
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        value => value.is_null(),
    }
}
