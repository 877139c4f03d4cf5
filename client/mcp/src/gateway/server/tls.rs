//! Ends TLS in the gateway, so that a sandbox that carries a connection cannot read it.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;

use super::PIPE_SIZE;
use crate::oauth;
use crate::output::Capture;

/// The client's side of TLS to one host.
pub(super) struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl Tls {
    /// Trusts only this machine's authorities. The sandbox's own could only be learnt from the guest,
    /// which could then name one whose key it has.
    pub(super) async fn new(host: &str) -> io::Result<Self> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(Self { connector: Arc::new(oauth::tls_config().await?).into(), name })
    }

    /// Passes a client's connection on to `wire` in encrypted form, until both ends have closed.
    pub(super) async fn carry(&self, client: UnixStream, wire: DuplexStream, mut log: Capture) {
        let server = match self.connector.connect(self.name.clone(), wire).await {
            Ok(server) => server,
            Err(error) => {
                // Any other error means that the connection broke, which the relay reports.
                if error.kind() == io::ErrorKind::InvalidData {
                    let text = format!(
                        "{error}. A sign-in is not sent if a ceiling denies the host or has `http` \
                         rules for it, or if this machine does not trust its certificate\n"
                    );
                    let _ = log.write_all(text.as_bytes()).await;
                }
                return;
            }
        };

        let (mut from_server, mut to_server) = tokio::io::split(server);
        let (mut from_client, mut to_client) = client.into_split();
        let requests = async {
            let _ = tokio::io::copy(&mut from_client, &mut to_server).await;
            let _ = to_server.shutdown().await;
        };

        // Many servers close without `close_notify`. `tokio::io::copy` reads ahead, and would lose the
        // end of an answer at that error.
        let answers = async move {
            let mut buffer = vec![0; PIPE_SIZE];
            while let Ok(size @ 1..) = from_server.read(&mut buffer).await {
                if to_client.write_all(&buffer[..size]).await.is_err() {
                    break;
                }
            }
        };
        tokio::join!(requests, answers);
    }
}
