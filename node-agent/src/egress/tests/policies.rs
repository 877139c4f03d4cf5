//! Policy documents on spliced connections, flows and lookups.

use towline_proto::v1::{Allowance, EgressDecision, SandboxAccess, feed_entry::What};

use super::*;

pub(super) type Stream =
    towline_intercept::Prefixed<tokio::io::Join<ReadHalf<DuplexStream>, WriteHalf<DuplexStream>>>;

/// Returns the access of a policy with these `[egress]` keys.
pub(super) fn policy(keys: &str) -> SandboxAccess {
    let document = format!("[egress]\n{keys}");
    SandboxAccess { policy: "ci".into(), document, ..SandboxAccess::default() }
}

/// Returns a sandbox for which every name is 127.0.0.1, and its resolver.
pub(super) fn sandbox(access: SandboxAccess, port: u16) -> (Fixture, Arc<FakeResolver>) {
    let names = FakeResolver::new(&[&["127.0.0.1"]]);
    let fixture = fixture(Policy::Public, &[port], Arc::<FakeResolver>::clone(&names));
    fixture.egress.access.apply(access);
    (fixture, names)
}

fn allowance(pattern: &str, expires_ms: u64) -> Vec<Allowance> {
    vec![Allowance { pattern: pattern.into(), expires_ms }]
}

impl Fixture {
    pub(super) async fn connect(&self, open: EgressOpen) -> Stream {
        opened(self.open(open)).await
    }

    pub(super) fn decisions(&self) -> Vec<EgressDecision> {
        let decision = |entry: towline_proto::v1::FeedEntry| match entry.what {
            Some(What::Egress(decision)) => Some(decision),
            _ => None,
        };
        crate::feed::file_of(self.folder.path()).into_iter().filter_map(decision).collect()
    }

    /// Returns whether these first bytes reach an echo server.
    async fn echoes(&self, open: EgressOpen, bytes: &[u8]) -> bool {
        echoes(&mut self.connect(open).await, bytes).await
    }

    async fn until_held(&self, count: usize) {
        let poll = async {
            while self.decisions().iter().filter(|it| it.held).count() < count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, poll).await.unwrap();
    }
}

async fn opened((mut reader, writer): (GuestReader, GuestWriter)) -> Stream {
    assert!(next(&mut reader).await.is(FrameKind::EgressOpened));
    let (from, first) = reader.into_parts();
    towline_intercept::Prefixed::new(first, tokio::io::join(from, writer.into_inner()))
}

async fn echoes(stream: &mut Stream, bytes: &[u8]) -> bool {
    let mut back = vec![0; bytes.len()];
    let exchange = async { stream.write_all(bytes).await.and(stream.read_exact(&mut back).await) };
    tokio::time::timeout(TIMEOUT, exchange).await.unwrap().is_ok() && back == bytes
}

/// Returns the bytes up to the stream's end.
pub(super) async fn rest(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut bytes = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await.unwrap();
    String::from_utf8_lossy(&bytes).into()
}

/// Starts a server that sends `banner` and then echoes. Returns its port.
async fn echo_server(banner: &'static [u8]) -> u16 {
    let (listener, port) = listener("127.0.0.1:0").await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(banner).await?;
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    port
}

/// Returns a ClientHello. One for an address has no SNI.
fn hello(name: &str) -> Vec<u8> {
    let config = inspection::client_config(&[]);
    let name = name.to_owned().try_into().unwrap();
    let mut client = tokio_rustls::rustls::ClientConnection::new(config, name).unwrap();
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn only_allowed_names_are_looked_up() {
    let keys = "allow = ['*.corp.example']\ndeny = ['hr.corp.example']\nask = ['ask.example']";
    let (fixture, names) = sandbox(policy(keys), 1);
    for name in ["leak.example", "HR.corp.example.", "ask.example"] {
        for record_type in [1, 28] {
            assert!(fixture.look_up(name, record_type).await.has_ipv4);
        }
        for record_type in [5, 15, 16, 33, 65] {
            assert_eq!(fixture.look_up(name, record_type).await.response_code, 5);
        }
        let udp = EgressOpen { protocol: EgressProtocol::Udp.into(), ..to_name(name, 1) };
        assert_eq!(fixture.refused(udp).await, Some(StreamErrorCode::Blocked));
    }
    assert!(!fixture.echoes(to_name("leak.example", 1), b"\0").await);
    assert_eq!(fixture.look_up("a.corp.example", 65).await, LookupAnswer::default());
    assert_eq!(names.lookups(), 0);
    assert_eq!(fixture.look_up("a.corp.example", 16).await.records.len(), 1);
}

#[tokio::test]
async fn the_server_name_must_be_the_dialled_one() {
    let port = echo_server(b"").await;
    let keys = format!("allow = ['a.example', 'b.example', 'db.example:{port}', '127.0.0.1']");
    let (fixture, _) = sandbox(policy(&keys), port);
    let named = hello("a.example");
    let none = hello("127.0.0.1");
    assert!(fixture.echoes(to_name("a.example", port), &named).await);
    assert!(!fixture.echoes(to_name("b.example", port), &named).await);
    assert!(!fixture.echoes(to_name("db.example", port), &named).await);
    assert!(!fixture.echoes(to_name("a.example", port), &none).await);
    assert!(fixture.echoes(to_name("db.example", port), &none).await);
    let address = to("127.0.0.1", port, EgressProtocol::Tcp);
    assert!(fixture.echoes(address.clone(), &none).await);
    assert!(fixture.echoes(address.clone(), &named).await);
    assert!(!fixture.echoes(address, &hello("other.example")).await);
    assert!(fixture.feed().contains(&format!("b.example:{port} the TLS server name is a.example")));

    // A pause within the ClientHello lets only the incomplete part through.
    let mut slow = fixture.connect(to_name("b.example", port)).await;
    assert!(echoes(&mut slow, &named[..20]).await);
    assert!(!echoes(&mut slow, &named[20..]).await);
}

#[tokio::test]
async fn other_protocols_pass_whoever_speaks_first() {
    let port = echo_server(b"SSH-2.0-test\r\n").await;
    let (fixture, _) = sandbox(policy("allow = ['a.example']"), port);
    for first in [&b"SSH-2.0-client x\r\n"[..], b"\0\0\0\x08\x04\xd2\x16\x2f", b"ping"] {
        let mut stream = fixture.connect(to_name("a.example", port)).await;
        stream.read_exact(&mut [0; 14]).await.unwrap();
        assert!(echoes(&mut stream, first).await);
    }
}

#[tokio::test]
async fn web_ports_need_a_visible_name_or_a_rule_with_the_port() {
    let (fixture, _) = sandbox(policy("allow = ['a.example', 'b.example:443']"), 1);
    let current = fixture.egress.access.current();
    let screen = fixture.egress.screen(&current);
    for (name, passes) in [("a.example", false), ("b.example", true)] {
        let tcp =
            Attempt { host: Host::parse(name).unwrap(), port: 443, protocol: EgressProtocol::Tcp };
        assert_eq!(screen.handle(&tcp, &towline_intercept::Opening::Other).is_ok(), passes);
        let quic = screen.admit(&Attempt { protocol: EgressProtocol::Udp, ..tcp });
        assert_eq!(matches!(quic, screen::Admission::Allow(_)), passes);
    }
}

#[tokio::test]
async fn addresses_do_not_bypass_rules_for_names() {
    let port = echo_server(b"").await;
    let (fixture, _) = sandbox(policy("allow = ['*']\ndeny = ['hr.example']"), port);
    assert!(fixture.echoes(to_name("a.example", port), b"\0").await);
    assert!(!fixture.echoes(to("127.0.0.1", port, EgressProtocol::Tcp), b"\0").await);
    assert!(!fixture.echoes(to_name("0x7f.1", port), b"\0").await);
    let udp = to("127.0.0.1", port, EgressProtocol::Udp);
    assert_eq!(fixture.refused(udp).await, Some(StreamErrorCode::Blocked));

    fixture.egress.access.apply(policy("allow = ['*']\ndeny = ['127.0.0.0/8']"));
    assert!(!fixture.echoes(to_name("a.example", port), b"\0").await);
    assert!(fixture.feed().contains(&format!("a.example:{port} policy ci: deny 127.0.0.0/8")));
}

#[tokio::test]
async fn an_approval_releases_a_held_connection() {
    let port = echo_server(b"").await;
    let asking = policy("ask = ['a.example']");
    let (fixture, names) = sandbox(asking.clone(), port);
    let held = fixture.open(to_name("a.example", port));
    fixture.until_held(1).await;
    assert_eq!(names.lookups(), 0);
    assert!(fixture.decisions()[0].hint.starts_with("tow approve "));
    fixture.egress.access.apply(SandboxAccess { allowances: allowance("a.example", 0), ..asking });
    assert!(echoes(&mut opened(held).await, b"\0").await);
}

#[tokio::test]
async fn holds_are_bounded_and_expire_as_denials() {
    let answer = async |fixture: &Fixture| {
        let mut stream = fixture.connect(to_name("a.example", 1)).await;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a.example:1\r\n\r\n").await.unwrap();
        rest(&mut stream).await
    };
    let (fixture, _) = sandbox(policy("ask = ['a.example']"), 1);
    let _held: Vec<_> = (0..HELD_MAX).map(|_| fixture.open(to_name("a.example", 1))).collect();
    fixture.until_held(HELD_MAX).await;
    assert!(answer(&fixture).await.contains("already held"));

    let (mut fixture, names) = sandbox(policy("ask = ['a.example']"), 1);
    Arc::get_mut(&mut fixture.egress).unwrap().approval_timeout = Duration::ZERO;
    assert!(answer(&fixture).await.contains("not approved within"));
    assert_eq!(names.lookups(), 0);
}

#[tokio::test]
async fn a_change_closes_only_the_connections_that_it_affects() {
    let port = echo_server(b"").await;
    let (fixture, _) = sandbox(SandboxAccess::default(), port);
    let mut streams = Vec::new();
    for (name, first) in [
        ("kept.example", hello("kept.example")),
        ("denied.example", hello("denied.example")),
        ("api.example", hello("api.example")),
        ("kept.example", hello("denied.example")),
        ("kept.example", b"GET / HTTP/1.1\r\n".to_vec()),
    ] {
        let mut stream = fixture.connect(to_name(name, port)).await;
        assert!(echoes(&mut stream, &first).await);
        streams.push(stream);
    }
    let udp = EgressOpen { protocol: EgressProtocol::Udp.into(), ..to_name("api.example", port) };
    streams.push(fixture.connect(udp).await);
    let keys = "allow = ['kept.example']\nhttp = [{ host = 'api.example', methods = ['GET'], path = '/' }]";
    fixture.egress.access.apply(SandboxAccess {
        cluster_ceiling: policy(keys).document,
        ..SandboxAccess::default()
    });
    for closed in &mut streams[1..] {
        assert_eq!(rest(closed).await, "");
    }
    assert!(echoes(&mut streams[0], b"more").await);
}

#[tokio::test]
async fn an_allowance_ends_without_the_control_plane() {
    let port = echo_server(b"").await;
    let permanent = SandboxAccess { allowances: allowance("a.example", 0), ..policy("") };
    let (fixture, _) = sandbox(permanent.clone(), port);
    let mut stream = fixture.connect(to_name("a.example", port)).await;
    assert!(echoes(&mut stream, b"\0").await);
    let allowances = allowance("a.example", 7100);
    fixture.egress.access.apply(SandboxAccess { now_ms: 7000, allowances, ..permanent });
    assert_eq!(rest(&mut stream).await, "");
    assert!(!fixture.echoes(to_name("a.example", port), b"\0").await);
}

#[tokio::test]
async fn egress_ends_at_its_limit() {
    let port = echo_server(b"").await;
    let (fixture, _) = sandbox(policy("allow = ['*']\n[limits]\negress_bytes = '1MiB'"), port);
    let mut stream = fixture.connect(to_name("a.example", port)).await;
    let mut passed = 0;
    while echoes(&mut stream, &[0; 16 << 10]).await {
        passed += 16;
        assert!(passed <= 512);
    }
    assert!(passed >= 512 - 16, "{passed} KiB");
    assert_eq!(fixture.refused(to_name("a.example", port)).await, Some(StreamErrorCode::Limit));
}
