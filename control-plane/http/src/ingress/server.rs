//! The listener of the ingress.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use towline_control_core::ShareKey;
use towline_proto::v1;

use super::config::{IngressConfig, IngressConfigError};
use super::connections::{Admitted, Connections};
use super::limits::{BUFFER_MAX, CONNECTIONS_MAX, HEAD_MAX};
use super::watched::Watched;
use super::{Ingress, dispatch};
use crate::backend::Backend;
use crate::server::{ACCEPT_RETRY_INTERVAL, HEAD_TIMEOUT, SEND_TIMEOUT, ServerError};
use crate::tls::Tls;

/// A failure to start the ingress.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IngressError {
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] IngressConfigError),
    /// The address cannot be bound.
    #[error("could not listen on {0} for the ingress (is it in use?)")]
    Listen(SocketAddr, #[source] io::Error),
    /// The certificate or the key is unusable.
    #[error(transparent)]
    Tls(ServerError),
}

/// An ingress that listens, but does not answer yet.
#[derive(Debug)]
pub struct IngressServer {
    listener: TcpListener,
    tls: Option<Tls>,
    config: IngressConfig,
    address: v1::Ingress,
    connections_max: usize,
}

/// The state that all connections share.
#[derive(Clone)]
struct Site {
    ingress: Arc<Ingress>,
    api: Router,
}

impl IngressServer {
    /// The limit on open files with which the ingress accepts its full number of connections.
    pub const DESCRIPTORS_WANTED: u64 = 2 * CONNECTIONS_MAX as u64;

    /// Checks the settings, reads the certificate and binds the address. The ingress leaves half of
    /// `descriptors`, the process's limit on open files, to the rest of the member.
    pub async fn bind(config: &IngressConfig, descriptors: u64) -> Result<Self, IngressError> {
        config.check(None)?;
        let files = config.cert_file.clone().zip(config.key_file.clone());
        let tls = files.map(|(certificate, key)| Tls::open(certificate, key)).transpose();
        let tls = tls.map_err(IngressError::Tls)?;

        let listener = TcpListener::bind(config.listen)
            .await
            .map_err(|error| IngressError::Listen(config.listen, error))?;
        // The default queue of 128 is shorter than a burst of E2B commands.
        let local =
            socket2::SockRef::from(&listener).listen(4096).and_then(|()| listener.local_addr());
        let address =
            config.address(local.map_err(|error| IngressError::Listen(config.listen, error))?);

        let connections_max =
            CONNECTIONS_MAX.min((descriptors / 2).try_into().unwrap_or(usize::MAX));
        Ok(Self { listener, tls, config: config.clone(), address, connections_max })
    }

    /// Returns the address that clients use.
    pub fn address(&self) -> &v1::Ingress {
        &self.address
    }

    /// Serves until the future is dropped, which closes all connections.
    pub async fn serve(self, backend: Arc<dyn Backend>, key: ShareKey) {
        let Self { listener, mut tls, config, address, connections_max } = self;
        let ingress = Arc::new(Ingress::new(backend, key, config, address));
        let site = Site { api: crate::e2b::router(Arc::clone(&ingress)), ingress };
        let connections = Connections::new(connections_max);

        let accept = async {
            loop {
                match listener.accept().await {
                    Ok((tcp, _)) => {
                        let Some(admitted) = connections.admit() else { continue };
                        let closed = admitted.connection().closed.clone();
                        let tls = tls.as_mut().map(Tls::acceptor);
                        let serving = connect(tcp, tls, admitted, site.clone());
                        tokio::spawn(async move {
                            if let Some(Err(error)) = closed.run_until_cancelled(serving).await {
                                tracing::debug!(%error, "ingress connection failed");
                            }
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "accept failed");
                        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    }
                }
            }
        };

        tokio::join!(accept, site.ingress.supervise());
    }
}

async fn connect(
    tcp: TcpStream,
    tls: Option<TlsAcceptor>,
    admitted: Admitted,
    site: Site,
) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    socket2::SockRef::from(&tcp).set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    match tls {
        Some(tls) => {
            let stream = tokio::time::timeout(HEAD_TIMEOUT, tls.accept(tcp)).await??;
            answer(stream, admitted, site).await
        }
        None => answer(tcp, admitted, site).await,
    }
}

async fn answer(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    admitted: Admitted,
    site: Site,
) -> io::Result<()> {
    let connection = Arc::clone(admitted.connection());
    let stream = Watched { stream, admitted };
    let service = hyper::service::service_fn(move |request| {
        connection.note_request();
        let site = site.clone();
        let connection = Arc::clone(&connection);
        Box::pin(async move {
            Ok::<_, !>(dispatch(&site.ingress, site.api, &connection, request).await)
        })
    });

    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_header_size(HEAD_MAX)
        .max_buf_size(BUFFER_MAX)
        .serve_connection(TokioIo::new(stream), service);
    serving.with_upgrades().await.map_err(io::Error::other)
}
