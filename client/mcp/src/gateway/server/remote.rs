//! Reaches a remote server over Streamable HTTP or SSE.
//!
//! The MCP client runs in the gateway, but each of its connections leaves through the server's
//! sandbox. The policy then applies to it, and the node puts the secrets into its requests. The
//! client speaks plain HTTP to a private socket, and a small program in the sandbox adds TLS.
//!
//! The connections of a server to which the user has signed in leave in the same way, so that the node
//! enforces the ceilings, keeps private addresses out of reach, and has a feed for the calls. But a
//! token belongs to one user, and cannot be a secret of the project. The gateway therefore adds both
//! the token and TLS, and the sandbox carries only what it cannot read.

use std::collections::HashMap;

use axum::http::header::{HeaderName, HeaderValue, USER_AGENT};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rmcp::service::ClientInitializeError;
use rmcp::transport::streamable_http_client::StreamableHttpClientTransportConfig;
use rmcp::transport::{StreamableHttpClientTransport, UnixSocketHttpClient};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use towline_proto::v1;
use towline_sdk::transport::Transport;
use towline_sdk::{exec, human};
use url::{Position, Url};

use super::bearer::{Bearer, Credentials, sign_in_failure};
use super::meter::{Meter, OUTPUT_MAX};
use super::requests::Requests;
use super::sse::SseTransport;
use super::tls::Tls;
use super::{Ended, PIPE_SIZE, STDERR_MAX, Server, sandbox};
use crate::catalog::{Definition, EntryError, parse_url};
use crate::host::HostError;
use crate::oauth::{OAuthError, Tokens};
use crate::output::{Capture, Outputs};
use crate::transport::MESSAGE_MAX;

/// Maximum number of connections at once. Each takes a process in the sandbox.
const CONNECTIONS_MAX: usize = 8;
const RELAY: &str = include_str!("relay.cjs");

/// The way of a connection through the sandbox.
struct Relay {
    command: v1::ExecStart,
    /// Present if the gateway adds TLS, instead of the command.
    tls: Option<Tls>,
}

impl Relay {
    async fn new(entry: &Definition, url: &Url, is_signed_in: bool) -> Result<Self, HostError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_or_known_default().unwrap_or_default().to_string();
        let (scheme, tls) = match (url.scheme(), is_signed_in) {
            (scheme, false) => (scheme, None),
            ("https", true) => ("tcp", Some(Tls::new(host).await?)),
            (_, true) => return Err(OAuthError::NotHttps.into()),
        };

        let command = ["node", "-e", RELAY, scheme, host, &port].map(String::from).to_vec();
        let command = sandbox::command(&Definition { command, ..entry.clone() });
        Ok(Self { command: v1::ExecStart { no_entrypoint: true, ..command }, tls })
    }
}

impl Server {
    /// Runs an MCP client of a remote server. `entry` has the placeholders of its secrets.
    pub(super) async fn serve_remote(
        &self,
        transport: &impl Transport,
        entry: &Definition,
        tokens: Option<Tokens>,
        outputs: &Outputs,
    ) -> Result<Ended, HostError> {
        let url = entry.url.as_deref().and_then(parse_url).ok_or(EntryError::Url)?;
        let relay = Relay::new(entry, &url, tokens.is_some()).await?;
        let directory =
            tempfile::Builder::new().prefix("tow-mcp-").permissions(private()).tempdir()?;
        let socket = directory.path().join("http");
        let listener = UnixListener::bind(&socket)?;

        // The request line has only the path. The client takes `Host` from the whole address.
        let path = &url[Position::BeforePath..Position::AfterQuery];
        let config = StreamableHttpClientTransportConfig::with_uri(path)
            .custom_headers(headers(entry)?)
            .max_sse_event_size(MESSAGE_MAX)
            .max_json_response_size(MESSAGE_MAX);
        let client = Bearer {
            inner: UnixSocketHttpClient::new(&socket.to_string_lossy(), url.as_str()),
            server: self.name.clone(),
            credentials: credentials(entry, tokens),
        };
        let session = async {
            if entry.speaks_sse() {
                self.converse(SseTransport::new(client, url.clone(), config.custom_headers)).await
            } else {
                self.converse(StreamableHttpClientTransport::with_client(client, config)).await
            }
        };

        let stderr = Capture::default();
        let reason = tokio::select! {
            reason = session => reason,
            reason = self.relay_all(transport, &listener, &relay, &stderr) => reason?,
        };

        let Ended::Handshake(error) = reason else { return Ok(reason) };
        let cause = match *error {
            ClientInitializeError::TransportError { error, .. } => match sign_in_failure(&error) {
                Some(failure) => return Ok(Ended::SignIn(failure.to_string())),
                None => error.error.to_string(),
            },
            other => other.to_string(),
        };
        let details = outputs.cap_capture(&stderr, STDERR_MAX).text;
        let cause = if details.is_empty() { &cause } else { details.trim_end() };
        Ok(Ended::Unreachable(human::shortened(cause, STDERR_MAX)))
    }

    /// Carries the client's connections through the sandbox, until that fails.
    async fn relay_all(
        &self,
        transport: &impl Transport,
        listener: &UnixListener,
        relay: &Relay,
        stderr: &Capture,
    ) -> Result<Ended, HostError> {
        let mut open = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => {
                    open.push(Box::pin(self.relay(transport, accepted?.0, relay, stderr)));
                }
                Some(relayed) = open.next() => match relayed {
                    Ok(()) => {}
                    Err(_) if self.printed.get() > OUTPUT_MAX => return Ok(Ended::Flooded),
                    Err(error) => return Ok(Ended::Lost(error)),
                },
            }
        }
    }

    async fn relay(
        &self,
        transport: &impl Transport,
        connection: UnixStream,
        relay: &Relay,
        stderr: &Capture,
    ) -> towline_sdk::Result<()> {
        let Some(tls) = &relay.tls else {
            return self.run_relay(transport, connection, &relay.command, stderr).await;
        };

        let (wire, encrypted) = tokio::io::duplex(PIPE_SIZE);
        let (relayed, ()) = tokio::join!(
            self.run_relay(transport, encrypted, &relay.command, stderr),
            tls.carry(connection, wire, stderr.clone()),
        );
        relayed
    }

    async fn run_relay(
        &self,
        transport: &impl Transport,
        connection: impl AsyncRead + AsyncWrite,
        command: &v1::ExecStart,
        stderr: &Capture,
    ) -> towline_sdk::Result<()> {
        let (requests, answers) = tokio::io::split(connection);
        let requests = Requests(requests);
        let answers = Meter::new(answers, &self.printed);

        // A connection that fails is reported by the client, whose request then has no answer.
        exec::run(transport, command.clone(), requests, answers, stderr.clone()).await.map(drop)
    }
}

fn credentials(entry: &Definition, tokens: Option<Tokens>) -> Credentials {
    let has_own = !entry.secrets.is_empty()
        || entry.headers.keys().any(|name| name.eq_ignore_ascii_case("authorization"));
    match tokens {
        Some(tokens) => Credentials::SignIn(tokens),
        None if has_own => Credentials::Entry,
        None => Credentials::None,
    }
}

/// Returns the permissions of the socket's directory. Whoever can connect can use the secrets.
fn private() -> std::fs::Permissions {
    std::os::unix::fs::PermissionsExt::from_mode(0o700)
}

fn headers(entry: &Definition) -> Result<HashMap<HeaderName, HeaderValue>, EntryError> {
    // Some hosts refuse a request that names no client.
    let mut headers = HashMap::from([(USER_AGENT, HeaderValue::from_static("towline"))]);
    for (name, value) in &entry.headers {
        let parsed = name.parse().ok().zip(value.parse().ok());
        let (name, value) = parsed.ok_or_else(|| EntryError::Header(name.clone()))?;
        headers.insert(name, value);
    }
    Ok(headers)
}
