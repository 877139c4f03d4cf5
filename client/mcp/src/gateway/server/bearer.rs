//! Adds the user's access token to the requests to a remote server, and answers its challenges.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use axum::http::{HeaderName, HeaderValue, StatusCode};
use futures_util::{StreamExt as _, TryStreamExt as _};
use rmcp::model::{ClientJsonRpcMessage, ServerJsonRpcMessage};
use rmcp::transport::common::client_side_sse::BoxedSseResponse;
use rmcp::transport::common::unix_socket::UnixSocketError;
use rmcp::transport::streamable_http_client::{
    StreamableHttpClient, StreamableHttpError, StreamableHttpPostResponse,
    StreamableHttpResponseLimits,
};
use rmcp::transport::{DynamicTransportError, UnixSocketHttpClient};

use crate::oauth::{OAuthError, Tokens};
use crate::transport::MESSAGE_MAX;

type Error = StreamableHttpError<UnixSocketError>;
type Headers = HashMap<HeaderName, HeaderValue>;

/// The way in which the requests to a server are authorised.
#[derive(Clone)]
pub(super) enum Credentials {
    /// Not at all. A server that refuses them needs a sign-in.
    None,
    /// By the headers or secrets of its entry.
    Entry,
    SignIn(Tokens),
}

/// An HTTP client that authorises the requests of another.
#[derive(Clone)]
pub(super) struct Bearer {
    pub(super) inner: UnixSocketHttpClient,
    pub(super) server: String,
    pub(super) credentials: Credentials,
}

/// Wraps an error so that it passes through the SDK, for [`sign_in_failure`] to find.
fn wrap(error: OAuthError) -> Error {
    Error::Io(io::Error::other(error))
}

/// Returns the cause of a failed request, if it is about the sign-in.
pub(in crate::gateway) fn sign_in_failure(error: &DynamicTransportError) -> Option<&OAuthError> {
    match error.error.downcast_ref()? {
        Error::Io(error) => error.get_ref()?.downcast_ref(),
        _ => None,
    }
}

fn is_unauthorized<T>(result: &Result<T, Error>) -> bool {
    match result {
        Err(Error::AuthRequired(_)) => true,
        // For a response without a challenge, the SDK keeps the status only as text.
        Err(Error::UnexpectedServerResponse(text)) => {
            let status = StatusCode::UNAUTHORIZED;
            text.starts_with(&format!("HTTP {status}"))
                || *text == format!("get_stream returned {status}")
        }
        _ => false,
    }
}

impl Bearer {
    /// Sends a request, and repeats it once with a new token if the server rejects the first.
    async fn authorized<T: Masked, F>(&self, send: impl Fn(Option<String>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Credentials::SignIn(tokens) = &self.credentials else {
            let result = send(None).await;
            if matches!(self.credentials, Credentials::None) && is_unauthorized(&result) {
                return Err(wrap(OAuthError::NotSignedIn(self.server.clone())));
            }
            return result;
        };

        // A server has not acted on a request that it rejects, so repeating it is safe.
        let token = tokens.current().await.map_err(wrap)?;
        let mut result = send(Some(token.clone())).await;
        if is_unauthorized(&result) {
            let successor = tokens.replace(&token).await.map_err(wrap)?;
            result = send(Some(successor)).await;
        }
        if is_unauthorized(&result) {
            return Err(wrap(OAuthError::Expired(self.server.clone())));
        }

        match result {
            Ok(answer) => answer.masked(tokens),
            Err(Error::InsufficientScope(refusal)) => {
                // The SDK reports every 403 with a challenge in this way.
                let Some(scopes) = &refusal.required_scope else {
                    return Err(Error::InsufficientScope(refusal));
                };
                let scopes = tokens.mask(scopes);
                tokens.note_missing(&scopes).await.map_err(wrap)?;
                Err(wrap(OAuthError::Scope { server: self.server.clone(), scopes }))
            }
            Err(Error::UnexpectedServerResponse(text)) => {
                Err(Error::UnexpectedServerResponse(tokens.mask(&text).into()))
            }
            Err(error) => Err(error),
        }
    }
}

impl StreamableHttpClient for Bearer {
    type Error = UnixSocketError;

    async fn post_message(
        &self,
        uri: Arc<str>,
        message: ClientJsonRpcMessage,
        session: Option<Arc<str>>,
        token: Option<String>,
        headers: Headers,
    ) -> Result<StreamableHttpPostResponse, Error> {
        let limits = StreamableHttpResponseLimits::default();
        self.post_message_with_response_limits(uri, message, session, token, headers, limits).await
    }

    async fn post_message_with_response_limits(
        &self,
        uri: Arc<str>,
        message: ClientJsonRpcMessage,
        session: Option<Arc<str>>,
        _token: Option<String>,
        headers: Headers,
        limits: StreamableHttpResponseLimits,
    ) -> Result<StreamableHttpPostResponse, Error> {
        self.authorized(|token| {
            self.inner.post_message_with_response_limits(
                uri.clone(),
                message.clone(),
                session.clone(),
                token,
                headers.clone(),
                limits,
            )
        })
        .await
    }

    async fn get_stream(
        &self,
        uri: Arc<str>,
        session: Option<Arc<str>>,
        last_event: Option<String>,
        _token: Option<String>,
        headers: Headers,
    ) -> Result<BoxedSseResponse, Error> {
        self.authorized(|token| {
            self.inner.get_stream_with_max_sse_event_size(
                uri.clone(),
                session.clone(),
                last_event.clone(),
                token,
                headers.clone(),
                MESSAGE_MAX,
            )
        })
        .await
    }

    async fn delete_session(
        &self,
        uri: Arc<str>,
        session: Arc<str>,
        _token: Option<String>,
        headers: Headers,
    ) -> Result<(), Error> {
        // The gateway may be about to exit, and would then lose the result of a refresh.
        let token = match &self.credentials {
            Credentials::SignIn(tokens) => Some(tokens.stored().map_err(wrap)?),
            Credentials::None | Credentials::Entry => None,
        };
        self.inner.delete_session(uri, session, token, headers).await
    }
}

/// An answer that goes on to the caller's sandbox, and so must not repeat the token.
trait Masked: Sized {
    fn masked(self, tokens: &Tokens) -> Result<Self, Error>;
}

impl Masked for BoxedSseResponse {
    fn masked(self, tokens: &Tokens) -> Result<Self, Error> {
        let tokens = tokens.clone();
        let events = self.map_ok(move |mut event| {
            event.data = event.data.map(|data| tokens.mask(&data));
            event
        });
        Ok(events.boxed())
    }
}

impl Masked for ServerJsonRpcMessage {
    fn masked(self, tokens: &Tokens) -> Result<Self, Error> {
        let text = serde_json::to_string(&self)?;
        let masked = tokens.mask(&text);
        if masked == text { Ok(self) } else { Ok(serde_json::from_str(&masked)?) }
    }
}

impl Masked for StreamableHttpPostResponse {
    fn masked(self, tokens: &Tokens) -> Result<Self, Error> {
        Ok(match self {
            Self::Json(message, session) => Self::Json(message.masked(tokens)?, session),
            Self::Sse(events, session) => Self::Sse(events.masked(tokens)?, session),
            other => other,
        })
    }
}
