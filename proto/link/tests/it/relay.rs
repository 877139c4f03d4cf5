//! Nodes that nobody dials: reached through relays, by those who may, and again after a relay was away.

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

/// A relay, and who is shut out.
struct Relay {
    server: LinkServer,
    revoked: watch::Sender<Revoked>,
}

impl Relay {
    fn start(ca: &CertificateAuthority, address: &str) -> Result<Self, LinkError> {
        let (store, revoked) = (named(ca, Role::Node, "relay"), watch::Sender::default());
        let (address, told) = (address.parse().unwrap(), revoked.subscribe());
        let server = LinkServer::bind_relay(address, &store, ca.certificate(), told)?;
        Ok(Self { server, revoked })
    }

    fn address(&self) -> String {
        self.server.local_addr().unwrap().to_string()
    }
}

/// Runs the node `n1`, which tells nobody where it listens and sends back what comes. Gives its address.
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

fn laptop(ca: &CertificateAuthority) -> LinkClient {
    LinkClient::new(&good(ca, Role::User), ca.certificate()).unwrap()
}

/// Connects as a laptop does, which tries again.
async fn connect(laptop: &LinkClient, endpoint: &str) -> LinkConnection {
    let mut last = None;
    for _ in 0..10 {
        match laptop.connect(endpoint, Some("n1")).await {
            Ok(link) => return link,
            Err(error) => last = Some(error),
        }
    }
    panic!("never reached: {last:?}");
}

/// Two megabytes come back as they went.
async fn carries(link: &LinkConnection) {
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
async fn a_node_that_only_dials_out_is_reached_by_many_at_once() {
    let (ca, mut tasks) = (authority("cluster_a"), JoinSet::new());
    let relay = Relay::start(&ca, "127.0.0.1:0").unwrap();
    let endpoint = node(&ca, &[relay.address()], &mut tasks);
    let laptop = Arc::new(laptop(&ca));
    let mut links = JoinSet::new();
    for _ in 0..12 {
        let (laptop, endpoint) = (Arc::clone(&laptop), endpoint.clone());
        links.spawn(async move {
            let link = connect(&laptop, &endpoint).await;
            assert_eq!(link.peer().identity.as_ref().unwrap().name(), "n1");
            carries(&link).await;
        });
    }
    while let Some(done) = links.join_next().await {
        done.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_leads_only_those_who_may_and_only_to_whom_they_name() {
    let (ca, mut tasks) = (authority("cluster_a"), JoinSet::new());
    let relay = Relay::start(&ca, "127.0.0.1:0").unwrap();
    let endpoint = node(&ca, &[relay.address()], &mut tasks);
    let ada = laptop(&ca);
    connect(&ada, &endpoint).await;

    let stranger = good(&authority("cluster_a"), Role::User);
    let stranger = LinkClient::new(&stranger, ca.certificate()).unwrap();
    stranger.connect(&endpoint, None).await.unwrap_err();
    let error = loop {
        let error = ada.connect(&endpoint, Some("n2")).await.unwrap_err().to_string();
        // A slow node is taken for an absent one.
        if !error.contains("does not wait there") {
            break error;
        }
    };
    assert!(error.contains("it is node `n1`, not `n2`"), "{error}");
    let absent = endpoint.replace("n1@", "n2@");
    let error = ada.connect(&absent, None).await.unwrap_err().to_string();
    assert!(error.contains("node `n2` does not wait there"), "{error}");
    let mut user = dial(&good(&ca, Role::User), &ca, &relay.address(), ALPN_RELAY).await;
    user.write_all(&[0]).await.unwrap();
    user.read_u8().await.expect_err("only nodes may wait");

    relay.revoked.send_replace(Revoked::new([&shut_out("ada")]));
    ada.connect(&endpoint, None).await.unwrap_err();
    let bob = LinkClient::new(&named(&ca, Role::User, "bob"), ca.certificate()).unwrap();
    connect(&bob, &endpoint).await;
}

fn shut_out(name: &str) -> Revocation {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let revoked_ms = u64::try_from(now.as_millis()).unwrap();
    Revocation { role: TokenRole::User.into(), name: name.into(), revoked_ms, admitted_ms: 0 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_that_answers_itself_is_found_out() {
    let (ca, mut tasks) = (authority("cluster_a"), JoinSet::new());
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
        let mut laptop = TlsAcceptor::from(tls).accept(tcp).await.unwrap();
        let mut wanted = [0; 3];
        laptop.read_exact(&mut wanted).await.unwrap();
        assert_eq!(&wanted, b"\x02n1");
        laptop.write_all(&[0]).await.unwrap();
        laptop.flush().await.unwrap();
        let _ = copy_bidirectional(&mut laptop, &mut own).await;
    });
    let error = laptop(&ca).connect(&endpoint, None).await.unwrap_err().to_string();
    assert!(error.contains("it is node `mallory`, not `n1`"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relays_may_die_and_come_back() {
    let (ca, mut tasks) = (authority("cluster_a"), JoinSet::new());
    // No other test takes a port of this address meanwhile.
    let first = Relay::start(&ca, "127.0.0.77:0").unwrap();
    let second = Relay::start(&ca, "127.0.0.77:0").unwrap();
    let relays = [first.address(), second.address()];
    let endpoint = node(&ca, &relays, &mut tasks);
    let laptop = laptop(&ca);
    carries(&connect(&laptop, &endpoint).await).await;
    drop(first);
    carries(&connect(&laptop, &endpoint).await).await;
    drop(second);
    let _back = loop {
        match Relay::start(&ca, &relays[0]) {
            Ok(relay) => break relay,
            // Its port is free once its tasks have ended.
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    };
    carries(&connect(&laptop, &endpoint).await).await;
}

/// Shows a certificate at a node's port for TCP.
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
