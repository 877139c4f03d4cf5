//! The TLS settings of both sides.

use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::{Acceptor, NoServerSessionStorage};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client, server};

use crate::{Authority, BUFFER, Destination, ServeError};

pub(crate) const HTTP1: &[u8] = b"http/1.1";
pub(crate) const HTTP2: &[u8] = b"h2";
/// Maximum size of the roots that a guest is sent, which leaves room in its configuration's frame.
const MAX_GUEST_ROOTS: usize = 256 << 10;
/// A record with the fatal alert `unrecognized_name`.
const UNRECOGNIZED_NAME: &[u8] = &[21, 3, 3, 0, 2, 2, 112];

/// The authorities against which servers are verified.
#[derive(Clone)]
pub struct Roots {
    store: Arc<RootCertStore>,
    /// The concatenated DER of as many certificates as a guest is sent.
    pub(crate) der: Arc<[u8]>,
}

impl Roots {
    /// Returns the node's roots, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. The first call
    /// reads them, and blocks.
    pub fn system() -> Self {
        static SYSTEM: OnceLock<Roots> = OnceLock::new();
        SYSTEM.get_or_init(|| Self::new(rustls_native_certs::load_native_certs().certs)).clone()
    }

    /// Returns roots made of the valid ones among `certificates`.
    pub fn new(certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let mut store = RootCertStore::empty();
        let mut der = Vec::new();
        for certificate in certificates {
            let valid = store.add(CertificateDer::from(&certificate[..])).is_ok();
            if valid && der.len() + certificate.len() <= MAX_GUEST_ROOTS {
                der.extend_from_slice(&certificate);
            }
        }
        Self { store: Arc::new(store), der: der.into() }
    }

    /// Performs a client's handshake, which fails unless the server's certificate is valid.
    pub(crate) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        target: &Destination,
        protocols: &[&[u8]],
    ) -> io::Result<client::TlsStream<S>> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(self.store.clone())
            .with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.resumption = Resumption::disabled();

        let name = ServerName::try_from(target.name().to_owned()).map_err(io::Error::other)?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        stream.get_mut().1.set_buffer_limit(Some(BUFFER));
        Ok(stream)
    }
}

impl fmt::Debug for Roots {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Roots({})", self.store.len())
    }
}

pub(crate) fn server(
    leaf: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
) -> Result<ServerConfig, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![leaf], key.into())?;
    config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec(), b"http/1.0".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Performs a server's handshake with the guest, whose SNI must be the dialled name.
pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    target: &Destination,
    authority: &Authority,
) -> Result<server::TlsStream<S>, ServeError> {
    let mut start = LazyConfigAcceptor::new(Acceptor::default(), stream)
        .await
        .map_err(ServeError::Handshake)?;

    let sent = start.client_hello().server_name().map(str::to_owned);
    // A client sends no name when it dials an address.
    let is_dialled = match &sent {
        Some(name) => target.has_host(name),
        None => target.address().is_some(),
    };
    if !is_dialled {
        let _ = start.io.write_all(UNRECOGNIZED_NAME).await;
        let _ = start.io.shutdown().await;
        return Err(ServeError::ServerName { sent, dialled: target.host.clone() });
    }

    let config = authority.server(target.name())?;
    let mut stream = start.into_stream(config).await.map_err(ServeError::Handshake)?;
    stream.get_mut().1.set_buffer_limit(Some(BUFFER));
    Ok(stream)
}

fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = rustls::crypto::ring::default_provider();
    Arc::new(provider)
}
