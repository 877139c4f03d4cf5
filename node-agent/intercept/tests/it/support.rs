//! A proxy with a scripted server behind it, and clients for it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::{io, pin::Pin};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use towline_intercept::{
    Authority, Denial, Destination, DialError, Event, Hooks, RequestLine, Roots, Secret, Secrets,
    ServeError, Transport, serve,
};

pub(crate) const HOST: &str = "api.forge.example";
pub(crate) const PLACEHOLDER: &str = "placeholder-of-token";
pub(crate) const VALUE: &str = "sk-Real/Value+0123456789";
pub(crate) const MASKED: &str = "************************";
pub(crate) const H1: &str = "http/1.1";
pub(crate) const H2: &str = "h2";

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A body that a test writes frame by frame.
pub(crate) struct Feed(pub(crate) Option<mpsc::UnboundedReceiver<Frame<Bytes>>>);
pub(crate) type Writer = mpsc::UnboundedSender<Frame<Bytes>>;

impl Body for Feed {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let Some(frames) = &mut self.0 else { return Poll::Ready(None) };
        frames.poll_recv(context).map(|frame| frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

pub(crate) fn feed() -> (Writer, Feed) {
    let (writer, frames) = mpsc::unbounded_channel();
    (writer, Feed(Some(frames)))
}

pub(crate) fn data(bytes: impl AsRef<[u8]>) -> Frame<Bytes> {
    Frame::data(Bytes::copy_from_slice(bytes.as_ref()))
}

/// A request that has reached the server.
pub(crate) struct Call {
    pub(crate) request: Request<Incoming>,
    pub(crate) reply: oneshot::Sender<Response<Feed>>,
}

impl Call {
    /// Sends the head of a response, and returns the writer of its body.
    pub(crate) fn respond(self, status: u16, headers: &[(&str, &str)]) -> Writer {
        let (writer, body) = feed();
        let head = headers.iter().fold(Response::builder(), |head, (k, v)| head.header(*k, *v));
        assert!(self.reply.send(head.status(status).body(body).unwrap()).is_ok());
        writer
    }
}

pub(crate) struct World {
    pub(crate) authority: Arc<Authority>,
    pub(crate) events: Mutex<Vec<Event>>,
    pub(crate) dials: AtomicUsize,
    /// The prefix of the paths that are denied, or `METHOD`.
    pub(crate) denied: watch::Sender<&'static str>,
    pub(crate) roots: Mutex<Roots>,
    /// Makes an HTTP/2 server send GOAWAY.
    pub(crate) retire: tokio::sync::Notify,
    /// Receives the server's connections, if a test speaks HTTP on them itself.
    scripted: Mutex<Option<mpsc::UnboundedSender<Box<dyn Stream>>>>,
    secrets: Mutex<Arc<Secrets>>,
    server: Option<TlsAcceptor>,
    certificate: CertificateDer<'static>,
    protocol: &'static str,
    calls: (mpsc::UnboundedSender<Call>, tokio::sync::Mutex<mpsc::UnboundedReceiver<Call>>),
}

pub(crate) fn secret(value: Option<&str>) -> Secret {
    Secret {
        name: "TOKEN".into(),
        placeholder: PLACEHOLDER.into(),
        hosts: vec![(HOST.into(), Some(443))],
        header: String::new(),
        value: value.map(Into::into),
    }
}

pub(crate) fn denial() -> Denial {
    Denial {
        message: "denied by policy ci".into(),
        rule: "deny /admin".into(),
        origin: "policy ci".into(),
        command: "tow policy allow box api.forge.example".into(),
    }
}

impl World {
    /// Returns a world whose server speaks one protocol over TLS.
    pub(crate) fn new(protocol: &'static str) -> Arc<Self> {
        Self::with_server(protocol, Some(HOST))
    }

    /// Returns a world whose server has a certificate for `name`, or no TLS.
    pub(crate) fn with_server(protocol: &'static str, name: Option<&str>) -> Arc<Self> {
        let names = [name.unwrap_or(HOST).to_owned()];
        let identity = rcgen::generate_simple_self_signed(names).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key.into())
            .unwrap();
        config.alpn_protocols = vec![protocol.into()];
        let (calls, received) = mpsc::unbounded_channel();
        Arc::new(Self {
            authority: Arc::new(Authority::create().unwrap()),
            events: Mutex::default(),
            dials: AtomicUsize::new(0),
            denied: watch::Sender::new("/admin"),
            roots: Mutex::new(Roots::new([identity.cert.der().clone()])),
            secrets: Mutex::new(Arc::new(Secrets::new(vec![secret(Some(VALUE))]))),
            retire: tokio::sync::Notify::new(),
            scripted: Mutex::default(),
            certificate: identity.cert.der().clone(),
            server: name.map(|_| Arc::new(config).into()),
            protocol,
            calls: (calls, received.into()),
        })
    }

    pub(crate) fn set_secrets(&self, secrets: Vec<Secret>) {
        *self.secrets.lock().unwrap() = Arc::new(Secrets::new(secrets));
        self.denied.send_modify(|_| {});
    }

    pub(crate) fn dials(&self) -> usize {
        self.dials.load(Ordering::SeqCst)
    }

    pub(crate) fn saw(&self, event: &Event) -> bool {
        self.events.lock().unwrap().contains(event)
    }

    pub(crate) async fn call(&self) -> Call {
        self.calls.1.lock().await.recv().await.unwrap()
    }

    pub(crate) async fn has_no_call(&self) -> bool {
        self.calls.1.lock().await.is_empty()
    }

    pub(crate) fn transport(&self) -> Transport {
        let authority = self.authority.clone();
        let roots = self.roots.lock().unwrap().clone();
        if self.server.is_some() { Transport::Tls { authority, roots } } else { Transport::Plain }
    }

    /// Starts the proxy, and returns the guest's end of the connection.
    pub(crate) fn dial(self: &Arc<Self>, host: &str) -> (DuplexStream, Served) {
        let (guest, node) = duplex(1 << 16);
        let target = Destination { host: host.into(), port: 443 };
        (guest, tokio::spawn(serve(node, target, self.transport(), TestHooks(self.clone()))))
    }

    pub(crate) async fn open(self: &Arc<Self>, protocol: &str) -> (Box<dyn Stream>, Served) {
        let (stream, served) = self.dial(HOST);
        if self.server.is_none() {
            return (Box::new(stream), served);
        }
        let stream = handshake(stream, self.authority.certificate(), HOST, protocol).await;
        (Box::new(stream.unwrap()), served)
    }

    pub(crate) async fn client(self: &Arc<Self>, protocol: &str) -> (Client, Served) {
        let (stream, served) = self.open(protocol).await;
        let scheme = if self.server.is_some() { "https" } else { "http" };
        (Client::new(stream, protocol, scheme).await, served)
    }

    /// Opens a TLS connection to the server that does not pass through the proxy.
    pub(crate) async fn open_directly(self: &Arc<Self>) -> Box<dyn Stream> {
        let stream = TestHooks(self.clone()).dial().await.unwrap();
        Box::new(handshake(stream, &self.certificate, HOST, self.protocol).await.unwrap())
    }

    /// Returns the server's future connections, instead of serving them.
    pub(crate) fn script_server(&self) -> mpsc::UnboundedReceiver<Box<dyn Stream>> {
        let (sender, connections) = mpsc::unbounded_channel();
        *self.scripted.lock().unwrap() = Some(sender);
        connections
    }

    /// Sends bytes over HTTP/1, and returns all that comes back.
    pub(crate) async fn raw(self: &Arc<Self>, request: &str) -> String {
        let (mut stream, _) = self.open(H1).await;
        let _ = stream.write_all(request.as_bytes()).await;
        let _ = stream.flush().await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    }

    async fn run_server(self: Arc<Self>, stream: DuplexStream) -> io::Result<()> {
        let stream: Box<dyn Stream> = match &self.server {
            Some(acceptor) => Box::new(acceptor.accept(stream).await?),
            None => Box::new(stream),
        };
        if let Some(scripted) = &*self.scripted.lock().unwrap() {
            return scripted.send(stream).map_err(|_| io::ErrorKind::BrokenPipe.into());
        }
        let calls = self.calls.0.clone();
        let service = hyper::service::service_fn(move |request| {
            let (reply, response) = oneshot::channel();
            let _ = calls.send(Call { request, reply });
            response
        });
        let stream = TokioIo::new(stream);
        if self.protocol == H2 {
            let builder = server::conn::http2::Builder::new(TokioExecutor::new());
            let mut connection = Box::pin(builder.serve_connection(stream, service));
            tokio::select! {
                result = &mut connection => return result.map_err(io::Error::other),
                () = self.retire.notified() => connection.as_mut().graceful_shutdown(),
            }
            return connection.await.map_err(io::Error::other);
        }
        let connection = server::conn::http1::Builder::new().serve_connection(stream, service);
        connection.with_upgrades().await.map_err(io::Error::other)
    }
}

pub(crate) type Served = JoinHandle<Result<(), ServeError>>;

struct TestHooks(Arc<World>);

impl Hooks for TestHooks {
    type Upstream = DuplexStream;
    type Change = &'static str;

    async fn decide(&self, request: &RequestLine) -> Result<(), Denial> {
        if self.still_allowed(request) { Ok(()) } else { Err(denial()) }
    }

    fn still_allowed(&self, request: &RequestLine) -> bool {
        let denied = *self.0.denied.borrow();
        !request.path.starts_with(denied) && request.method != denied
    }

    fn changes(&self) -> watch::Receiver<&'static str> {
        self.0.denied.subscribe()
    }

    async fn dial(&self) -> Result<DuplexStream, DialError> {
        self.0.dials.fetch_add(1, Ordering::SeqCst);
        let (node, server) = duplex(1 << 16);
        tokio::spawn(Box::pin(self.0.clone().run_server(server)));
        Ok(node)
    }

    fn secrets(&self) -> Arc<Secrets> {
        self.0.secrets.lock().unwrap().clone()
    }

    fn report(&self, event: Event) {
        self.0.events.lock().unwrap().push(event);
    }
}

pub(crate) fn client_config(root: &[u8], protocol: &str) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(root)).unwrap();
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    Arc::new(config)
}

pub(crate) async fn handshake(
    stream: DuplexStream,
    root: &[u8],
    name: &str,
    protocol: &str,
) -> io::Result<tokio_rustls::client::TlsStream<DuplexStream>> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    TlsConnector::from(client_config(root, protocol)).connect(name, stream).await
}

pub(crate) enum Client {
    Http1(client::conn::http1::SendRequest<Feed>),
    Http2(client::conn::http2::SendRequest<Feed>, &'static str),
}

pub(crate) type Pending = JoinHandle<hyper::Result<Response<Incoming>>>;

impl Client {
    pub(crate) async fn new(stream: Box<dyn Stream>, protocol: &str, scheme: &'static str) -> Self {
        let stream = TokioIo::new(stream);
        if protocol == H2 {
            let (sender, connection) =
                client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
            tokio::spawn(connection);
            return Self::Http2(sender, scheme);
        }
        let (sender, connection) = client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        Self::Http1(sender)
    }

    pub(crate) async fn get(&mut self, path: &str, headers: &[(&str, &str)]) -> Pending {
        self.send("GET", path, headers, Feed(None)).await
    }

    pub(crate) async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Feed,
    ) -> Pending {
        let head = headers.iter().fold(Request::builder(), |head, (k, v)| head.header(*k, *v));
        let head = head.method(method);
        match self {
            Self::Http1(sender) => {
                sender.ready().await.unwrap();
                let request = head.uri(path).header("host", HOST).body(body).unwrap();
                tokio::spawn(sender.send_request(request))
            }
            Self::Http2(sender, scheme) => {
                let own = path.starts_with('/').then(|| format!("{scheme}://{HOST}{path}"));
                let request = head.uri(own.as_deref().unwrap_or(path)).body(body).unwrap();
                tokio::spawn(sender.send_request(request))
            }
        }
    }
}

/// A complete response.
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
    pub(crate) trailers: HeaderMap,
}

pub(crate) async fn answer(pending: Pending) -> Answer {
    let (head, body) = pending.await.unwrap().unwrap().into_parts();
    let body = body.collect().await.unwrap();
    Answer {
        status: head.status.as_u16(),
        headers: head.headers,
        trailers: body.trailers().cloned().unwrap_or_default(),
        body: String::from_utf8(body.to_bytes().into()).unwrap(),
    }
}

/// Reads exactly `length` bytes of a body that has not ended.
pub(crate) async fn read(body: &mut Incoming, length: usize) -> String {
    String::from_utf8(read_bytes(body, length).await).unwrap()
}

pub(crate) async fn read_bytes(body: &mut Incoming, length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while bytes.len() < length {
        bytes.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    bytes
}

pub(crate) fn gzip(text: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    io::Write::write_all(&mut encoder, text.as_ref()).unwrap();
    encoder.finish().unwrap()
}

/// Returns bytes that do not compress.
pub(crate) fn noise(length: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(1), next).map(|state| state.to_be_bytes()[0]).take(length).collect()
}

pub(crate) fn trailers(name: &'static str, value: &str) -> Frame<Bytes> {
    Frame::trailers([(name.parse().unwrap(), value.parse().unwrap())].into_iter().collect())
}

fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = rustls::crypto::ring::default_provider();
    Arc::new(provider)
}
