//! The client side of HTTP CONNECT (RFC 9110, section 9.3.6).
//!
//! hyper-util's tunnel hides the response status, and discards bytes that arrive together with the
//! response, such as an SSH server's greeting.

use std::io;
use std::time::Duration;

use http::uri::Authority;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::settings::authority;
use crate::{Proxy, ProxyError};

/// Timeouts for connecting to the proxy, and for its response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response's status line and headers.
const HEAD_MAX: usize = 16 << 10;

impl Proxy {
    /// Returns an error unless this is a plain HTTP proxy, the only kind that can open tunnels.
    pub fn check_tunnels(&self) -> Result<(), ProxyError> {
        match self.scheme.as_str() {
            "http" => Ok(()),
            scheme => Err(ProxyError::Unsupported { scheme: scheme.to_owned() }),
        }
    }

    /// Opens a TCP connection to `host` through the proxy, which resolves it if it is a name.
    pub async fn tunnel(&self, host: &str, port: u16) -> Result<TcpStream, ProxyError> {
        self.check_tunnels()?;
        let proxy = self.to_string();
        let target = authority(host, port);
        if target.contains('@') || target.parse::<Authority>().is_err() {
            return Err(tunnel_failed(proxy, &target, "it is not a host name or address"));
        }

        let connecting = TcpStream::connect((self.host.as_str(), self.port));
        let mut stream = within(CONNECT_TIMEOUT, connecting).await.map_err(|error| {
            let reason = error.to_string();
            ProxyError::Unreachable { proxy: proxy.clone(), variable: self.variable, reason }
        })?;

        let status = within(RESPONSE_TIMEOUT, self.request(&mut stream, &target)).await;
        match status {
            Ok(200..300) => Ok(stream),
            // tinyproxy responds to wrong credentials with 401.
            Ok(401 | 407) => Err(self.unauthorized()),
            Ok(status @ 500..) => Err(tunnel_failed(proxy, &target, format!("HTTP {status}"))),
            Ok(status) => Err(ProxyError::Refused { proxy, target, status }),
            Err(error) => Err(tunnel_failed(proxy, &target, error)),
        }
    }

    /// Sends the request and returns the response's status.
    async fn request(&self, stream: &mut TcpStream, target: &str) -> io::Result<u16> {
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n").into_bytes();
        if let Some(value) = &self.authorization {
            request.extend([&b"Proxy-Authorization: "[..], value.as_bytes(), b"\r\n"].concat());
        }
        request.extend_from_slice(b"\r\n");
        stream.write_all(&request).await?;

        // Read single bytes, because whatever follows the head belongs to the tunnel.
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == HEAD_MAX {
                return Err(io::Error::other("its response is too long"));
            }
            head.push(stream.read_u8().await?);
        }

        status(&head).ok_or_else(|| io::Error::other("its response is not HTTP"))
    }
}

fn tunnel_failed(proxy: String, target: &str, reason: impl ToString) -> ProxyError {
    ProxyError::Failed {
        proxy,
        target: target.escape_debug().to_string(),
        reason: reason.to_string(),
    }
}

fn status(head: &[u8]) -> Option<u16> {
    let head = String::from_utf8_lossy(head.strip_prefix(b"HTTP/1.")?);
    head.split_ascii_whitespace().nth(1)?.parse().ok()
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::settings::tests::proxy;

    /// Opens a tunnel through a proxy that sends `response`. Also returns the proxy's request.
    async fn tunnel(response: &[u8]) -> (Result<TcpStream, ProxyError>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = proxy(&format!("alice:s3cret@{}", listener.local_addr().unwrap()));
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(response).await.unwrap();
            String::from_utf8(request).unwrap()
        };
        tokio::join!(proxy.tunnel("fd00::1", 22), serve)
    }

    #[tokio::test]
    async fn bytes_after_the_response_belong_to_the_tunnel() {
        let (stream, request) = tunnel(b"HTTP/1.0 200 OK\r\nVia: x\r\n\r\nSSH-2.0").await;
        let expected = "CONNECT [fd00::1]:22 HTTP/1.1\r\nHost: [fd00::1]:22\r\n\
                        Proxy-Authorization: Basic YWxpY2U6czNjcmV0\r\n\r\n";
        assert_eq!(request, expected);
        let mut greeting = String::new();
        stream.unwrap().read_to_string(&mut greeting).await.unwrap();
        assert_eq!(greeting, "SSH-2.0");
    }

    #[tokio::test]
    async fn each_failure_has_its_own_error() {
        let error = tunnel(b"HTTP/1.1 407 No\r\n\r\n").await.0.unwrap_err();
        assert!(matches!(error, ProxyError::Unauthorized { with_credentials: true, .. }));
        let error = tunnel(b"HTTP/1.1 403 No\n\n").await.0.unwrap_err();
        assert!(matches!(error, ProxyError::Refused { status: 403, .. }) && !error.is_transient());
        for response in [&b"HTTP/1.1 503 No\r\n\r\n"[..], b"", b"SSH\n\n", &[b'x'; HEAD_MAX]] {
            let error = tunnel(response).await.0.unwrap_err();
            assert!(matches!(error, ProxyError::Failed { .. }) && error.is_transient(), "{error}");
        }
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let error = proxy(&closed.to_string()).tunnel("a", 1).await.unwrap_err();
        assert!(matches!(error, ProxyError::Unreachable { .. }), "{error}");
        let error = proxy(&format!("socks5://{closed}")).tunnel("a", 1).await.unwrap_err();
        assert!(matches!(error, ProxyError::Unsupported { .. }), "{error}");
        let error = proxy(&closed.to_string()).tunnel("a\r\nHost: b", 1).await.unwrap_err();
        assert!(matches!(error, ProxyError::Failed { .. }), "{error}");
    }
}
