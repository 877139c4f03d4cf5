//! A fake registry whose responses each test scripts. It implements minimal HTTP on raw sockets, so
//! it can also disconnect, stall and send invalid responses.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]
#![allow(dead_code, reason = "each test binary uses its part")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use towline_images::fixture::Layout;

pub(crate) mod storage;
pub(crate) mod vendors;

/// A received request.
#[derive(Debug, Clone)]
pub(crate) struct Received {
    pub(crate) method: String,
    /// Path and query.
    pub(crate) path: String,
    /// Headers, with lower-case names.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
    /// Whether the body was truncated. The connection then closes without a response.
    pub(crate) cut: bool,
}

impl Received {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| &value[..])
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the start offset of the `Range` header.
    pub(crate) fn from(&self) -> Option<usize> {
        self.header("range")?.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()
    }
}

/// A scripted response.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reply {
    /// HTTP status. With 0, the connection closes or stalls without a response.
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
    /// Closes the connection after this many bytes of the body.
    pub(crate) cut: Option<usize>,
    /// Stalls after this many bytes of the body, leaving the connection open.
    pub(crate) stall: Option<usize>,
}

impl Reply {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Reply {
        Reply { status, body: body.into(), ..Reply::default() }
    }

    pub(crate) fn with(mut self, name: &str, value: impl Into<String>) -> Reply {
        self.headers.push((name.to_owned(), value.into()));
        self
    }
}

type Answer = dyn Fn(&Received) -> Reply + Send + Sync;
/// Returns, from a request's head, the number of body bytes to read before closing the connection.
type Cut = dyn Fn(&Received) -> Option<usize> + Send + Sync;

/// A server that stops on drop.
pub(crate) struct Fake {
    /// `127.0.0.1:PORT`.
    pub(crate) address: String,
    seen: Arc<Mutex<Vec<Received>>>,
    _serving: JoinSet<()>,
}

impl Fake {
    pub(crate) async fn start(answer: impl Fn(&Received) -> Reply + Send + Sync + 'static) -> Fake {
        Fake::serve(answer, |_| None, None).await
    }

    pub(crate) async fn start_cutting(
        answer: impl Fn(&Received) -> Reply + Send + Sync + 'static,
        cut: impl Fn(&Received) -> Option<usize> + Send + Sync + 'static,
    ) -> Fake {
        Fake::serve(answer, cut, None).await
    }

    pub(crate) async fn start_tls(
        acceptor: TlsAcceptor,
        answer: impl Fn(&Received) -> Reply + Send + Sync + 'static,
    ) -> Fake {
        Fake::serve(answer, |_| None, Some(acceptor)).await
    }

    async fn serve(
        answer: impl Fn(&Received) -> Reply + Send + Sync + 'static,
        cut: impl Fn(&Received) -> Option<usize> + Send + Sync + 'static,
        tls: Option<TlsAcceptor>,
    ) -> Fake {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        let answer: Arc<Answer> = Arc::new(answer);
        let cut: Arc<Cut> = Arc::new(cut);
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let log = Arc::clone(&log);
                let answer = Arc::clone(&answer);
                let tls = tls.clone();
                let cut = Arc::clone(&cut);
                connections.spawn(async move {
                    match tls {
                        None => serve_connection(stream, log, answer, cut).await,
                        Some(tls) => {
                            let Ok(stream) = tls.accept(stream).await else { return };
                            serve_connection(stream, log, answer, cut).await;
                        }
                    }
                });
            }
        });
        Fake { address, seen, _serving: serving }
    }

    /// Returns the received requests whose path contains `path`, in order.
    pub(crate) fn seen(&self, path: &str) -> Vec<Received> {
        let seen = self.seen.lock().unwrap();
        seen.iter().filter(|seen| seen.path.contains(path)).cloned().collect()
    }
}

async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    log: Arc<Mutex<Vec<Received>>>,
    answer: Arc<Answer>,
    cut: Arc<Cut>,
) {
    let Some(seen) = read(&mut stream, &*cut).await else {
        // Respond to non-HTTP input, such as a TLS ClientHello, as real servers do.
        drop(stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n").await);
        return;
    };
    let reply = answer(&seen);
    let ends = seen.cut || reply.status == 0;
    log.lock().unwrap().push(seen);
    if ends {
        if reply.stall.is_some() {
            tokio::time::sleep(Duration::from_secs(3600)).await;
        }
        return;
    }
    let mut head = format!("HTTP/1.1 {} X\r\nconnection: close\r\n", reply.status);
    if !reply.headers.iter().any(|(name, _)| name == "content-length") {
        head += &format!("content-length: {}\r\n", reply.body.len());
    }
    for (name, value) in &reply.headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";
    let end = reply.cut.or(reply.stall).unwrap_or(reply.body.len());
    let _gone = stream.write_all(head.as_bytes()).await;
    let _gone = stream.write_all(&reply.body[..end]).await;
    let _gone = stream.flush().await;
    if reply.stall.is_some() {
        tokio::time::sleep(Duration::from_secs(3600)).await;
    }
    let _gone = stream.shutdown().await;
}

async fn read(stream: &mut (impl AsyncRead + Unpin), cut: &Cut) -> Option<Received> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let byte = stream.read_u8().await.ok()?;
        head.push(byte);
        if !byte.is_ascii() || byte == 0 {
            return None;
        }
    }
    let head = String::from_utf8(head).ok()?;
    let mut lines = head.lines();
    let mut first = lines.next()?.split(' ');
    let method = first.next()?.to_owned();
    let path = first.next()?.to_owned();
    let headers: Vec<_> = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    let mut seen = Received { method, path, headers, body: Vec::new(), cut: false };
    let length = seen.header("content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
    let taken = cut(&seen).filter(|taken| *taken < length);
    seen.cut = taken.is_some();
    seen.body = vec![0; taken.unwrap_or(length)];
    stream.read_exact(&mut seen.body).await.ok()?;
    Some(seen)
}

/// Correct responses of a registry that has one image, `x:latest`.
#[derive(Clone)]
pub(crate) struct Image {
    pub(crate) files: Vec<(String, Vec<u8>)>,
    pub(crate) manifest: String,
}

impl Image {
    pub(crate) fn new(layout: &Layout) -> Image {
        let (files, manifest) = layout.files();
        Image { files, manifest: manifest.to_string() }
    }

    pub(crate) fn blob(&self, digest: &str) -> Option<&[u8]> {
        let path = format!("blobs/{}", digest.replace(':', "/"));
        self.files.iter().find(|(name, _)| *name == path).map(|(_, bytes)| &bytes[..])
    }

    /// Returns the largest layer's digest and size.
    pub(crate) fn largest(&self) -> (String, usize) {
        let blobs = self.files.iter().filter_map(|(name, bytes)| {
            Some((format!("sha256:{}", name.strip_prefix("blobs/sha256/")?), bytes.len()))
        });
        blobs.max_by_key(|(_, size)| *size).unwrap()
    }

    pub(crate) fn answer(&self, seen: &Received) -> Reply {
        let Some(rest) = seen.path.strip_prefix("/v2/") else { return Reply::new(404, "") };
        if rest.is_empty() {
            return Reply::new(200, "{}");
        }
        if let Some(name) = rest.strip_prefix("x/manifests/") {
            let name = if name == "latest" { &self.manifest } else { name };
            let Some(bytes) = self.blob(name) else {
                let body =
                    r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
                return Reply::new(404, body);
            };
            return Reply::new(200, bytes)
                .with("content-type", "application/vnd.oci.image.manifest.v1+json")
                .with("docker-content-digest", name);
        }
        let Some(bytes) = rest.strip_prefix("x/blobs/").and_then(|digest| self.blob(digest)) else {
            return Reply::new(404, "");
        };
        match seen.from() {
            Some(from) if from < bytes.len() => {
                let last = bytes.len() - 1;
                Reply::new(206, &bytes[from..])
                    .with("content-range", format!("bytes {from}-{last}/{}", bytes.len()))
            }
            Some(_) => Reply::new(416, ""),
            None => Reply::new(200, bytes),
        }
    }
}
