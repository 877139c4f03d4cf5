//! Streamable HTTP for clients on the same machine.
//!
//! A web page can send requests to loopback, also under a name of its own. `Host` and `Origin` must
//! therefore be loopback names. The token keeps out the machine's other users.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::serve::{Listener, ListenerExt as _};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rmcp::transport::streamable_http_server::session::local::LocalSessionManager;
use rmcp::transport::streamable_http_server::{
    SessionManager as _, StreamableHttpServerConfig, StreamableHttpService,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::MESSAGE_MAX;
use crate::handler::Handler;

/// The path of the endpoint.
pub const PATH: &str = "/mcp";
const ORIGINS: [&str; 3] = ["http://localhost:*", "http://127.0.0.1:*", "http://[::1]:*"];
/// Maximum number of sessions, which only protocol versions before 2026-07-28 have.
const SESSIONS_MAX: usize = 256;
/// Time after which an unused session ends. Many clients cannot replace one.
const SESSION_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const TOKEN_LENGTHS: std::ops::RangeInclusive<usize> = 16..=1024;

/// A bearer token.
#[derive(Clone)]
pub struct Token(String);

/// The error for text that cannot be a token.
#[derive(Debug, thiserror::Error)]
#[error("a token is one word of {} to {} ASCII characters", TOKEN_LENGTHS.start(), TOKEN_LENGTHS.end())]
pub struct InvalidToken;

impl Token {
    /// Returns a random token.
    pub fn generate() -> Self {
        Self(BASE64_URL_SAFE_NO_PAD.encode(towline_sdk::ids::random::<32>()))
    }

    /// Parses a token, ignoring white space around it.
    pub fn parse(text: &str) -> Result<Self, InvalidToken> {
        let text = text.trim();
        let is_word = text.bytes().all(|byte| byte.is_ascii_graphic());
        let is_valid = is_word && TOKEN_LENGTHS.contains(&text.len());
        if is_valid { Ok(Self(text.to_owned())) } else { Err(InvalidToken) }
    }

    /// Returns the secret.
    pub fn expose(&self) -> &str {
        &self.0
    }

    fn admits(&self, headers: &HeaderMap) -> bool {
        let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        value.and_then(|value| value.split_once(' ')).is_some_and(|(scheme, token)| {
            // Hashes are compared in constant time.
            scheme.eq_ignore_ascii_case("bearer")
                && blake3::hash(token.trim().as_bytes()) == blake3::hash(self.0.as_bytes())
        })
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Token(..)")
    }
}

/// Disables Nagle's algorithm, which delays the events of a response by 40 ms.
pub fn without_delay(listener: TcpListener) -> impl Listener<Addr = std::net::SocketAddr> {
    listener.tap_io(|stream| drop(stream.set_nodelay(true)))
}

/// Serves any number of clients until `stop` is cancelled. Without a token, every peer is trusted.
pub async fn http(
    listener: impl Listener<Addr: fmt::Debug>,
    handler: Handler,
    token: Option<Token>,
    stop: CancellationToken,
) -> io::Result<()> {
    let _close = handler.closed.clone().drop_guard();
    let config = StreamableHttpServerConfig::default()
        .with_allowed_origins(ORIGINS)
        .with_max_request_body_bytes(MESSAGE_MAX)
        .with_cancellation_token(handler.closed.child_token());
    let mut sessions = LocalSessionManager::default();
    sessions.session_config.keep_alive = Some(SESSION_TIMEOUT);
    let sessions = Arc::new(sessions);
    let service =
        StreamableHttpService::new(move || Ok(handler.clone()), Arc::clone(&sessions), config);

    let respond = move |request: Request| async move {
        if token.is_some_and(|token| !token.admits(request.headers())) {
            let text = "send the server's token in the header `Authorization: Bearer TOKEN`\n";
            let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
            return (StatusCode::UNAUTHORIZED, challenge, text).into_response();
        }
        limit_sessions(&sessions).await;
        service.handle(request).await.into_response()
    };

    let router = Router::new().route(PATH, axum::routing::any(respond));
    let serving =
        axum::serve(listener, router).with_graceful_shutdown(stop.clone().cancelled_owned());
    stop.run_until_cancelled(serving.into_future()).await.unwrap_or(Ok(()))
}

/// Closes an arbitrary session if there are too many. Most of them belong to clients that have left.
async fn limit_sessions(manager: &LocalSessionManager) {
    let excess = manager.sessions.read().await.keys().nth(SESSIONS_MAX).cloned();
    if let Some(id) = excess {
        let _ = manager.close_session(&id).await;
    }
}
