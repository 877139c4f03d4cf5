//! The listener, and the limits on its connections.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::{Router, middleware};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;

use crate::backend::Backend;
use crate::config::{Config, ConfigError};
use crate::gateway::Gateway;
use crate::guard::{Site, guard};
use crate::oidc::{self, OidcProvider};
use crate::tls::Tls;
use crate::{assets, openapi};

/// Maximum number of connections. Further ones wait in the listen queue.
const CONNECTIONS_MAX: usize = 512;
/// Maximum size of a request's line and headers.
const HEAD_MAX: usize = 32 << 10;
/// Timeout for the TLS handshake, for a request's headers, and for an idle connection.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a client that accepts no data is disconnected.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failure to accept, such as a lack of descriptors.
pub(crate) const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A failure to start the server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The address cannot be bound.
    #[error("could not listen on {0} for HTTP (is it in use?)")]
    Listen(SocketAddr, #[source] io::Error),
    /// The certificate or the key is unusable.
    #[error("could not use `{path}` for HTTPS: {reason}")]
    Tls {
        /// The file.
        path: PathBuf,
        /// The problem with it.
        reason: String,
    },
}

/// A server that listens, but does not answer yet.
#[derive(Debug)]
pub struct Server {
    listener: TcpListener,
    tls: Option<Tls>,
    oidc: Option<OidcProvider>,
    url: String,
}

impl Server {
    /// Checks the settings, reads the certificate and binds the address.
    pub async fn bind(config: &Config) -> Result<Self, ServerError> {
        config.check()?;
        let files = config.cert_file.clone().zip(config.key_file.clone());
        let tls = files.map(|(certificate, key)| Tls::open(certificate, key)).transpose()?;

        let listener = TcpListener::bind(config.listen)
            .await
            .map_err(|error| ServerError::Listen(config.listen, error))?;
        let local =
            listener.local_addr().map_err(|error| ServerError::Listen(config.listen, error))?;
        let url = config.base_url(local)?;
        Ok(Self { listener, tls, oidc: None, url })
    }

    /// Offers single sign-on with a provider, if there is one.
    #[must_use]
    pub fn with_oidc(self, oidc: Option<OidcProvider>) -> Self {
        Self { oidc, ..self }
    }

    /// Returns the base URL, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Serves until the future is dropped, which closes all connections.
    pub async fn serve(mut self, backend: Arc<dyn Backend>) {
        let router = self.router(backend);
        let mut connections = JoinSet::new();
        loop {
            // Forget the connections that have ended. At the limit, wait for another to end.
            while connections.try_join_next().is_some() {}
            if connections.len() >= CONNECTIONS_MAX {
                connections.join_next().await;
            }

            match self.listener.accept().await {
                Ok((tcp, _)) => {
                    let tls = self.tls.as_mut().map(Tls::acceptor);
                    let router = router.clone();
                    connections.spawn(async move {
                        if let Err(error) = connect(tcp, tls, router).await {
                            tracing::debug!(%error, "HTTP connection failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn router(&mut self, backend: Arc<dyn Backend>) -> Router {
        let gateway = Arc::new(Gateway::new(backend, self.url.clone(), self.oidc.is_some()));
        let sso = self.oidc.take().map(|provider| oidc::router(provider, Arc::clone(&gateway)));
        let site = Arc::new(Site { url: self.url.clone(), tls: self.tls.is_some() });
        openapi::router()
            .with_state(gateway)
            .merge(sso.unwrap_or_default())
            .fallback(assets::serve)
            .layer(middleware::from_fn_with_state(site, guard))
    }
}

async fn connect(tcp: TcpStream, tls: Option<TlsAcceptor>, router: Router) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    socket2::SockRef::from(&tcp).set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    match tls {
        Some(tls) => {
            let stream = tokio::time::timeout(HEAD_TIMEOUT, tls.accept(tcp)).await??;
            answer(stream, router).await
        }
        None => answer(tcp, router).await,
    }
}

async fn answer(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    router: Router,
) -> io::Result<()> {
    let service =
        hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
            router.clone().oneshot(request)
        });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_header_size(HEAD_MAX)
        .serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}
