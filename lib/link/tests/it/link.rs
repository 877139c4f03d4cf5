//! Links over real sockets: data transfer, resets, authentication and the TCP fallback.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use towline_link::endpoint::{LinkClient, LinkConnection, LinkServer};
use towline_link::stream::{LinkStream, Priority, RESET_BROKEN};
use towline_proto::frame::{Frame, FrameKind};
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::Role;
use towline_test_support::certificates::{HOUR, authority, good, leaf};

/// A node that echoes every frame, and resets a stream on the frame `break`.
struct Node {
    endpoint: String,
    _tasks: JoinSet<()>,
}

fn node(ca: &CertificateAuthority) -> Node {
    let server =
        LinkServer::bind("127.0.0.1:0".parse().unwrap(), &good(ca, Role::Node), ca.certificate())
            .unwrap();
    let endpoint = server.local_addr().unwrap().to_string();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut links = JoinSet::new();
        while let Some(handshake) = server.accept().await {
            links.spawn(async move {
                if let Ok(link) = handshake.finish().await {
                    echo(link).await;
                }
            });
        }
    });
    Node { endpoint, _tasks: tasks }
}

async fn echo(link: LinkConnection) {
    let mut streams = JoinSet::new();
    while let Ok(mut stream) = link.accept().await {
        streams.spawn(async move {
            while let Ok(Some(frame)) = stream.reader.next().await {
                if &frame.body[..] == b"drop" {
                    return; // dropping without finish resets the stream
                }
                if &frame.body[..] == b"break" {
                    stream.reset(RESET_BROKEN);
                    return;
                }
                if stream.writer.send(&frame).await.is_err() {
                    return;
                }
            }
            let _ = stream.writer.finish().await;
        });
    }
}

async fn connect(ca: &CertificateAuthority, node: &Node) -> (LinkClient, LinkConnection) {
    let client = LinkClient::new(&good(ca, Role::User), ca.certificate()).unwrap();
    let link = client.connect(&node.endpoint, None).await.unwrap();
    (client, link)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixty_four_megabytes_are_echoed_intact() {
    const PIECES: usize = 1024;
    let ca = authority("cluster_a");
    let node = node(&ca);
    let (client, link) = connect(&ca, &node).await;
    let mut stream = link.open(Priority::Exec).await.unwrap();
    let sender = tokio::spawn(async move {
        let mut digest = Context::new(&SHA256);
        let mut state = 1u64;
        for _ in 0..PIECES {
            let piece: Vec<u8> = (0..8192)
                .flat_map(|_| {
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    state.to_le_bytes()
                })
                .collect();
            digest.update(&piece);
            let frame = Frame::raw(FrameKind::Stdin, Bytes::from(piece));
            stream.writer.send(&frame).await.unwrap();
        }
        stream.writer.finish().await.unwrap();
        digest.finish()
    });
    let mut digest = Context::new(&SHA256);
    let mut bytes = 0;
    while let Some(frame) = stream.reader.next().await.unwrap() {
        digest.update(&frame.body);
        bytes += frame.body.len();
    }
    assert_eq!(bytes, 64 << 20);
    assert_eq!(digest.finish().as_ref(), sender.await.unwrap().as_ref());
    let lost = link.stats().path.lost_packets;
    assert!(lost < 5000, "{lost} packets lost on loopback");
    client.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_fails_only_its_own_stream() {
    let ca = authority("cluster_a");
    let node = node(&ca);
    let (_client, link) = connect(&ca, &node).await;
    let mut other = link.open(Priority::Control).await.unwrap();
    for how in [&b"break"[..], b"drop"] {
        let mut broken = link.open(Priority::Exec).await.unwrap();
        broken.writer.send(&Frame::raw(FrameKind::Stdin, how)).await.unwrap();
        broken.reader.next().await.unwrap_err();
    }
    let ping = Frame::raw(FrameKind::Pong, &b"still here"[..]);
    other.writer.send(&ping).await.unwrap();
    assert_eq!(other.reader.next().await.unwrap(), Some(ping));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untrusted_certificates_are_rejected() {
    let ca = authority("cluster_a");
    let node = node(&ca);
    let other = authority("cluster_a");
    let past = SystemTime::now() - 10 * HOUR;
    for (store, trusted) in [
        (good(&other, Role::User), &ca), // the node refuses the client
        (good(&ca, Role::User), &other), // the client refuses the node
        (leaf(&ca, "cluster_a", Role::User, past, HOUR), &ca),
    ] {
        let client = LinkClient::new(&store, trusted.certificate()).unwrap();
        // The client sees the server's rejection only on its first wait.
        let refused = match client.connect(&node.endpoint, None).await {
            Err(_) => true,
            Ok(link) => tokio::time::timeout(Duration::from_secs(10), link.closed()).await.is_ok(),
        };
        assert!(refused);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_name_is_refused() {
    let ca = authority("cluster_a");
    let node = node(&ca);
    let client = LinkClient::new(&good(&ca, Role::User), ca.certificate()).unwrap();
    client.connect(&node.endpoint, Some("ada")).await.unwrap();
    let error = client.connect(&node.endpoint, Some("grace")).await.unwrap_err().to_string();
    assert!(error.contains("it is node `ada`, not `grace`"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_cannot_impersonate_a_node() {
    let ca = authority("cluster_a");
    let store = good(&ca, Role::Member);
    let server =
        LinkServer::bind("127.0.0.1:0".parse().unwrap(), &store, ca.certificate()).unwrap();
    let endpoint = server.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        while let Some(handshake) = server.accept().await {
            let _ = handshake.finish().await;
        }
    });
    let client = LinkClient::new(&good(&ca, Role::User), ca.certificate()).unwrap();
    let error = client.connect(&endpoint, None).await.unwrap_err().to_string();
    assert!(error.contains("is not a node"), "{error}");
    task.abort();
}

/// Starts a UDP proxy to `node` that drops all packets of the first connection attempt.
async fn drop_first_attempt(node: &Node, tasks: &mut JoinSet<()>) -> String {
    /// The connection id and its length, after the first byte and the version (RFC 9000, 17.2).
    const ID: std::ops::Range<usize> = 5..14;
    let proxy = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap();
    let far = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    far.connect(&node.endpoint).await.unwrap();
    tasks.spawn(async move {
        let mut lost = None;
        let mut client = None;
        let mut up = vec![0; 1 << 16];
        let mut down = vec![0; 1 << 16];
        loop {
            tokio::select! {
                Ok((length, from)) = proxy.recv_from(&mut up) => {
                    client = Some(from);
                    let id = up[ID].to_vec();
                    if *lost.get_or_insert_with(|| id.clone()) != id {
                        far.send(&up[..length]).await.unwrap();
                    }
                }
                Ok(length) = far.recv(&mut down) => {
                    proxy.send_to(&down[..length], client.unwrap()).await.unwrap();
                }
            }
        }
    });
    address.to_string()
}

/// Simulates a network that comes back after the first attempt has started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_first_attempt_is_hedged() {
    let ca = authority("cluster_a");
    let node = node(&ca);
    let mut tasks = JoinSet::new();
    let proxy = drop_first_attempt(&node, &mut tasks).await;
    let client = LinkClient::new(&good(&ca, Role::User), ca.certificate()).unwrap();
    let link = client.connect(&proxy, None).await.unwrap();
    let mut stream = link.open(Priority::Control).await.unwrap();
    let ping = Frame::raw(FrameKind::Pong, &b"heard"[..]);
    stream.writer.send(&ping).await.unwrap();
    assert_eq!(stream.reader.next().await.unwrap(), Some(ping));
}

/// Starts a proxy to `node` that forwards TCP and drops UDP.
async fn without_udp(node: &Node, tasks: &mut JoinSet<()>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let blackhole = UdpSocket::bind(address).await.unwrap();
    let endpoint = node.endpoint.clone();
    tasks.spawn(async move {
        let _blackhole = blackhole;
        let mut streams = JoinSet::new();
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(&endpoint).await.unwrap();
            streams.spawn(async move {
                let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
            });
        }
    });
    address.to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_link_falls_back_to_tcp_when_udp_is_blocked() {
    const PIECES: usize = 256;
    let ca = authority("cluster_a");
    let node = node(&ca);
    let mut tasks = JoinSet::new();
    let proxy = without_udp(&node, &mut tasks).await;
    let client = LinkClient::new(&good(&ca, Role::User), ca.certificate()).unwrap();
    let link = client.connect(&proxy, Some("ada")).await.unwrap();
    let LinkStream { mut reader, mut writer } = link.open(Priority::Exec).await.unwrap();
    let sender = tokio::spawn(async move {
        for number in 0..PIECES {
            let piece = vec![u8::try_from(number).unwrap(); 64 << 10];
            writer.send(&Frame::raw(FrameKind::Stdin, piece)).await.unwrap();
        }
        writer.finish().await.unwrap();
    });
    for number in 0..PIECES {
        let frame = reader.next().await.unwrap().unwrap();
        assert_eq!(frame.body.len(), 64 << 10);
        assert!(frame.body.iter().all(|&byte| usize::from(byte) == number));
    }
    assert_eq!(reader.next().await.unwrap(), None);
    sender.await.unwrap();
    client.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tcp_fallback_rejects_untrusted_peers() {
    let ca = authority("cluster_a");
    let node = node(&ca);
    let mut tasks = JoinSet::new();
    let proxy = without_udp(&node, &mut tasks).await;
    let mut garbage = TcpStream::connect(&node.endpoint).await.unwrap();
    garbage.write_all(&[0xff; 4096]).await.unwrap();
    // The server closes the connection, with or without an alert.
    let _ = garbage.read_to_end(&mut Vec::new()).await;
    let untrusted = good(&authority("cluster_a"), Role::User);
    let client = LinkClient::new(&untrusted, ca.certificate()).unwrap();
    let refused = tokio::time::timeout(Duration::from_secs(3), client.connect(&proxy, None));
    assert!(!matches!(refused.await, Ok(Ok(_))));
    let client = LinkClient::new(&good(&ca, Role::User), ca.certificate()).unwrap();
    client.connect(&proxy, None).await.unwrap();
}
