//! Plain HTTP, and TLS that the node terminates.

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, crypto};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use towline_intercept::{Authority, Roots, Transport};
use towline_proto::v1::{NamedSecret, SandboxAccess, SecretSpec};

use super::policies::{policy, rest, sandbox};
use super::*;

const VALUE: &str = "the-real-value";

pub(super) fn client_config(trusted: &[u8]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates([trusted.into()]);
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let builder = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
}

/// A server that answers 200, over TLS or not, and keeps the lines that it receives.
struct Server {
    port: u16,
    certificate: Vec<u8>,
    received: Arc<Mutex<String>>,
}

impl Server {
    async fn start(is_tls: bool) -> Self {
        let names = ["api.example".to_owned(), "other.example".to_owned()];
        let key = rcgen::generate_simple_self_signed(names).unwrap();
        let private = PrivatePkcs8KeyDer::from(key.signing_key.serialize_der());
        #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
        let config =
            ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![key.cert.der().clone()], private.into());
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let (listener, port) = listener("127.0.0.1:0").await;
        let server = Self { port, certificate: key.cert.der().to_vec(), received: Arc::default() };
        let received = Arc::clone(&server.received);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let received = Arc::clone(&received);
                tokio::spawn(async move {
                    if is_tls {
                        Self::answer(acceptor.accept(stream).await?, &received).await
                    } else {
                        Self::answer(stream, &received).await
                    }
                });
            }
        });
        server
    }

    async fn answer(
        stream: impl AsyncRead + AsyncWrite + Unpin,
        received: &Mutex<String>,
    ) -> std::io::Result<()> {
        let mut lines = BufReader::new(stream).lines();
        while let Some(line) = lines.next_line().await? {
            *received.lock() += &format!("{line}\n");
            if line.is_empty() {
                let stream = lines.get_mut();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
                stream.flush().await?;
            }
        }
        Ok(())
    }

    fn received(&self) -> String {
        self.received.lock().clone()
    }

    /// Returns a sandbox that has a CA, on a node that trusts this server.
    fn sandbox(&self, access: SandboxAccess) -> Fixture {
        let (fixture, _) = sandbox(access, self.port);
        let authority = Arc::new(Authority::create().unwrap());
        let roots = Roots::new([self.certificate.clone().into()]);
        fixture.egress.access.set_tls(Some(Transport::Tls { authority, roots }));
        fixture
    }
}

fn placeholder() -> String {
    towline_policy::placeholder("", "TOKEN")
}

fn with_secret(access: SandboxAccess, host: &str) -> SandboxAccess {
    let spec = SecretSpec { hosts: vec![host.into()], value: VALUE.into(), ..Default::default() };
    SandboxAccess {
        secrets: vec![NamedSecret { name: "TOKEN".into(), spec: Some(spec) }],
        ..access
    }
}

/// Sends a request with the placeholder and returns the response's head.
async fn request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    line: &str,
    host: &str,
) -> String {
    let token = placeholder();
    let head = format!("{line} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        let byte = tokio::time::timeout(TIMEOUT, stream.read_u8()).await.unwrap();
        response.push(byte.unwrap().into());
    }
    response
}

/// Makes one HTTPS request and returns the response's head. Returns `None` if the server's
/// certificate is not from `trusted`.
async fn https(
    fixture: &Fixture,
    trusted: &[u8],
    name: &str,
    port: u16,
    line: &str,
) -> Option<String> {
    let stream = fixture.connect(to_name(name, port)).await;
    let connector = TlsConnector::from(client_config(trusted));
    let mut stream = connector.connect(name.to_owned().try_into().unwrap(), stream).await.ok()?;
    Some(request(&mut stream, line, &format!("{name}:{port}")).await)
}

fn status(response: &str) -> &str {
    &response[9..12]
}

#[tokio::test]
async fn every_plain_request_must_name_the_dialled_host() {
    let server = Server::start(false).await;
    let port = server.port;
    let access = policy("allow = ['*.example']");
    let fixture = server.sandbox(with_secret(access, "api.example"));
    let mut stream = fixture.connect(to_name("other.example", port)).await;
    let host = format!("other.example:{port}");
    assert_eq!(status(&request(&mut stream, "GET /1", &host).await), "200");
    assert_eq!(status(&request(&mut stream, "GET /2", "api.example").await), "421");
    let received = server.received();
    assert!(received.contains(&placeholder()) && !received.contains("/2"), "{received}");
    assert!(fixture.decisions().iter().any(|it| it.secret == "TOKEN" && !it.allowed));
}

#[tokio::test]
async fn a_denial_names_the_rule_and_the_command() {
    let server = Server::start(true).await;
    let port = server.port;
    let fixture = server.sandbox(policy(""));
    let mut stream = fixture.connect(to_name("api.example", port)).await;
    let head = request(&mut stream, "GET /", &format!("api.example:{port}")).await;
    assert_eq!(status(&head), "403");
    let body = rest(&mut stream).await;
    let entry = fixture.decisions().remove(0);
    assert_eq!(entry.hint, format!("tow policy allow {} api.example:{port}", id()));
    assert!(body.contains(&entry.hint) && body.contains(&entry.rule), "{body}");

    let ca = fixture.egress.access.ca_certificate();
    assert_eq!(status(&https(&fixture, &ca, "api.example", port, "GET /").await.unwrap()), "403");
    assert_eq!(server.received(), "");
}

#[tokio::test]
async fn tls_is_terminated_only_for_a_secrets_hosts() {
    let server = Server::start(true).await;
    let port = server.port;
    let fixture =
        server.sandbox(with_secret(SandboxAccess::default(), &format!("api.example:{port}")));
    let ca = fixture.egress.access.ca_certificate();
    assert!(https(&fixture, &server.certificate, "other.example", port, "GET /").await.is_some());
    assert!(https(&fixture, &server.certificate, "api.example", port, "GET /").await.is_none());
    assert!(!server.received().contains(VALUE));
    assert_eq!(status(&https(&fixture, &ca, "api.example", port, "GET /").await.unwrap()), "200");
    assert!(server.received().contains(VALUE));
    assert!(fixture.decisions().iter().any(|it| it.secret == "TOKEN" && it.allowed));
    let udp = EgressOpen { protocol: EgressProtocol::Udp.into(), ..to_name("api.example", port) };
    assert_eq!(fixture.refused(udp).await, Some(StreamErrorCode::Blocked));
}

#[tokio::test]
async fn http_rules_and_the_nodes_rules_apply_to_each_request() {
    let server = Server::start(true).await;
    let keys = "http = [{ host = 'api.example', methods = ['GET'], path = '/repos/**' }]";
    let port = server.port;
    let fixture = server.sandbox(policy(keys));
    let ca = fixture.egress.access.ca_certificate();
    // The operator's rules open only the server's port of 127.0.0.1.
    let (_unused, closed) = listener("127.0.0.1:0").await;
    for (port, line, expected) in [
        (port, "GET /repos/a?key=1", "200"),
        (port, "DELETE /repos/a", "403"),
        (closed, "GET /repos/b", "403"),
    ] {
        assert_eq!(
            status(&https(&fixture, &ca, "api.example", port, line).await.unwrap()),
            expected
        );
    }
    assert!(!server.received().contains("DELETE"));
    let decisions = fixture.decisions();
    assert!(decisions.iter().any(|it| it.allowed && it.path == "/repos/a"));
    assert!(decisions.iter().any(|it| !it.allowed && it.method == "DELETE"));
    assert!(decisions.iter().any(|it| it.rule.starts_with("loopback")));

    let mut other = fixture.connect(to_name("api.example", port)).await;
    other.write_all(b"SSH-2.0-client\r\n").await.unwrap();
    assert_eq!(rest(&mut other).await, "");
    fixture.egress.access.set_tls(None);
    assert!(
        https(&fixture, &server.certificate, "api.example", port, "GET /repos/a").await.is_none()
    );
    assert!(fixture.decisions().last().unwrap().hint.contains("tow start"));
}
