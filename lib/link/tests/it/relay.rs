//! Relayed links: reachability, authorisation, and recovery after a relay restarts.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use towline_link::endpoint::{LinkClient, LinkConnection, LinkError, LinkServer};
use towline_link::relay::Relayed;
use towline_link::stream::{LinkStream, Priority};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{Revocation, TokenRole};
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::Role;
use towline_rpc::revoked::Revoked;
use towline_rpc::tls::{self, ALPN_LINK, ALPN_RELAY, CertStore, ClientAuth, SERVER_NAME, Trust};
use towline_test_support::certificates::{authority, good, named};

/// A relay and its revocation list.
struct Relay {
    server: LinkServer,
    revoked: watch::Sender<Revoked>,
}

impl Relay {
    fn start(ca: &CertificateAuthority, address: &str) -> Result<Self, LinkError> {
        let store = named(ca, Role::Node, "relay");
        let revoked = watch::Sender::default();
        let address = address.parse().unwrap();
        let revocations = revoked.subscribe();
        let server = LinkServer::bind_relay(address, &store, ca.certificate(), revocations)?;
        Ok(Self { server, revoked })
    }

    fn address(&self) -> String {
        self.server.local_addr().unwrap().to_string()
    }
}

/// Runs the echo node `n1` behind `relays` and returns its relayed address.
fn node(ca: &CertificateAuthority, relays: &[String], tasks: &mut JoinSet<()>) -> String {
    let store = named(ca, Role::Node, "n1");
    let anywhere = "127.0.0.1:0".parse().unwrap();
    let mut server = LinkServer::bind(anywhere, &store, ca.certificate()).unwrap();
    server.wait_at(relays, &store, ca.certificate()).unwrap();
    tasks.spawn(async move {
        let mut links = JoinSet::new();
        while let Some(handshake) = server.accept().await {
            links.spawn(async move {
                let Ok(link) = handshake.finish().await else { return };
                while let Ok(stream) = link.accept().await {
                    let LinkStream { mut reader, mut writer } = stream;
                    while let Ok(Some(frame)) = reader.next().await {
                        writer.send(&frame).await.unwrap();
                    }
                    let _ = writer.finish().await;
                }
            });
        }
    });
    Relayed { node: "n1".into(), relays: relays.to_vec() }.to_string()
}

fn client(ca: &CertificateAuthority) -> LinkClient {
    LinkClient::new(&good(ca, Role::User), ca.certificate()).unwrap()
}

/// Connects with retries, as a real client does.
async fn connect(client: &LinkClient, endpoint: &str) -> LinkConnection {
    let mut last = None;
    for _ in 0..10 {
        match client.connect(endpoint, Some("n1")).await {
            Ok(link) => return link,
            Err(error) => last = Some(error),
        }
    }
    panic!("never reached: {last:?}");
}

/// Asserts that two megabytes are echoed intact.
async fn assert_echoes(link: &LinkConnection) {
    let mut stream = link.open(Priority::Exec).await.unwrap();
    for number in 0u8..32 {
        let frame = Frame::raw(FrameKind::Stdin, vec![number; 64 << 10]);
        stream.writer.send(&frame).await.unwrap();
        assert_eq!(stream.reader.next().await.unwrap(), Some(frame));
    }
    stream.writer.finish().await.unwrap();
    assert_eq!(stream.reader.next().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_clients_reach_a_relayed_node_concurrently() {
    let ca = authority("cluster_a");
    let mut tasks = JoinSet::new();
    let relay = Relay::start(&ca, "127.0.0.1:0").unwrap();
    let endpoint = node(&ca, &[relay.address()], &mut tasks);
    let client = Arc::new(client(&ca));
    let mut links = JoinSet::new();
    for _ in 0..12 {
        let client = Arc::clone(&client);
        let endpoint = endpoint.clone();
        links.spawn(async move {
            let link = connect(&client, &endpoint).await;
            assert_eq!(link.peer().identity.as_ref().unwrap().name(), "n1");
            assert_echoes(&link).await;
        });
    }
    while let Some(done) = links.join_next().await {
        done.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_forwards_only_authorised_clients_to_the_named_node() {
    let ca = authority("cluster_a");
    let mut tasks = JoinSet::new();
    let relay = Relay::start(&ca, "127.0.0.1:0").unwrap();
    let endpoint = node(&ca, &[relay.address()], &mut tasks);
    let ada = client(&ca);
    connect(&ada, &endpoint).await;

    let untrusted = good(&authority("cluster_a"), Role::User);
    let untrusted = LinkClient::new(&untrusted, ca.certificate()).unwrap();
    untrusted.connect(&endpoint, None).await.unwrap_err();
    let error = loop {
        let error = ada.connect(&endpoint, Some("n2")).await.unwrap_err().to_string();
        // A slow node is reported as absent.
        if !error.contains("is not connected to this relay") {
            break error;
        }
    };
    assert!(error.contains("it is node `n1`, not `n2`"), "{error}");
    let absent = endpoint.replace("n1@", "n2@");
    let error = ada.connect(&absent, None).await.unwrap_err().to_string();
    assert!(error.contains("node `n2` is not connected to this relay"), "{error}");
    let mut user = dial(&good(&ca, Role::User), &ca, &relay.address(), ALPN_RELAY).await;
    user.write_all(&[0]).await.unwrap();
    user.read_u8().await.expect_err("only nodes may wait");

    relay.revoked.send_replace(Revoked::new([&revocation("ada")]));
    ada.connect(&endpoint, None).await.unwrap_err();
    let bob = LinkClient::new(&named(&ca, Role::User, "bob"), ca.certificate()).unwrap();
    connect(&bob, &endpoint).await;
}

fn revocation(name: &str) -> Revocation {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let revoked_ms = u64::try_from(now.as_millis()).unwrap();
    Revocation { role: TokenRole::User.into(), name: name.into(), revoked_ms, admitted_ms: 0 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_cannot_impersonate_a_node() {
    let ca = authority("cluster_a");
    let mut tasks = JoinSet::new();
    let store = named(&ca, Role::Node, "mallory");
    let anywhere = "127.0.0.1:0".parse().unwrap();
    let server = LinkServer::bind(anywhere, &store, ca.certificate()).unwrap();
    let own = server.local_addr().unwrap().to_string();
    tasks.spawn(async move {
        let mut links = Vec::new();
        while let Some(handshake) = server.accept().await {
            links.push(handshake.finish().await);
        }
    });
    let mut own = dial(&store, &ca, &own, ALPN_LINK).await;
    let auth = ClientAuth::Required;
    let tls = tls::server_config(&store, ca.certificate(), auth, &[ALPN_RELAY]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("n1@{}", listener.local_addr().unwrap());
    tasks.spawn(async move {
        let (tcp, _) = listener.accept().await.unwrap();
        let mut client = TlsAcceptor::from(tls).accept(tcp).await.unwrap();
        let mut wanted = [0; 3];
        client.read_exact(&mut wanted).await.unwrap();
        assert_eq!(&wanted, b"\x02n1");
        client.write_all(&[0]).await.unwrap();
        client.flush().await.unwrap();
        let _ = copy_bidirectional(&mut client, &mut own).await;
    });
    let error = client(&ca).connect(&endpoint, None).await.unwrap_err().to_string();
    assert!(error.contains("it is node `mallory`, not `n1`"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_recover_after_relays_fail_and_restart() {
    let ca = authority("cluster_a");
    let mut tasks = JoinSet::new();
    // No other test binds this address, so the ports stay free.
    let first = Relay::start(&ca, "127.0.0.77:0").unwrap();
    let second = Relay::start(&ca, "127.0.0.77:0").unwrap();
    let relays = [first.address(), second.address()];
    let endpoint = node(&ca, &relays, &mut tasks);
    let client = client(&ca);
    assert_echoes(&connect(&client, &endpoint).await).await;
    drop(first);
    assert_echoes(&connect(&client, &endpoint).await).await;
    drop(second);
    let _back = loop {
        match Relay::start(&ca, &relays[0]) {
            Ok(relay) => break relay,
            // The port becomes free once the old relay's tasks have ended.
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    };
    assert_echoes(&connect(&client, &endpoint).await).await;
}

/// Opens an authenticated TLS connection to a node's TCP port.
async fn dial(
    store: &CertStore,
    ca: &CertificateAuthority,
    node: &str,
    protocol: &[u8],
) -> TlsStream<TcpStream> {
    let trust = Trust::Ca(ca.certificate().clone());
    let tls = tls::client_config(Some(store), trust, Role::Node, &[protocol]).unwrap();
    let name = ServerName::try_from(SERVER_NAME).unwrap();
    let tcp = TcpStream::connect(node).await.unwrap();
    TlsConnector::from(tls).connect(name, tcp).await.unwrap()
}
