//! Tests of a real daemon process between an in-process client and a fake cluster: start on demand,
//! stream forwarding, recovery from failures, and error reporting.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use towline_daemon::client::OpenError;
use towline_link::endpoint::CLOSE_GOING_AWAY;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{
    ImageImportOpen, ListPorts, OpenSandboxStream, PingOpen, PortMapping, PublishPorts,
    PublishedPort, StreamErrorCode, StreamOpen, UnpublishPorts, stream_open::Kind,
};
use towline_rpc::status::RpcError;
use towline_sdk::session::Session;
use towline_sdk::transport::{OpenedStream, TransportError};

use crate::daemon_fakes::{Cluster, TestDaemon};

const DAY: Duration = Duration::from_secs(24 * 3600);

struct Setup {
    cluster: Cluster,
    daemon: TestDaemon,
    /// The control plane's tasks. Dropping them simulates a crash.
    control_plane: JoinSet<()>,
    _node: JoinSet<()>,
    _dir: tempfile::TempDir,
}

async fn setup() -> Setup {
    let cluster = Cluster::new();
    let dir = tempfile::tempdir().unwrap();
    let mut control_plane = JoinSet::new();
    let mut node = JoinSet::new();
    let endpoint = cluster.control_plane(&mut control_plane).await;
    cluster.node(&mut node);
    let config = cluster.context(dir.path(), &endpoint, DAY);
    let daemon = TestDaemon::new(&config);
    Setup { cluster, daemon, control_plane, _node: node, _dir: dir }
}

impl Setup {
    async fn open(&self) -> Result<OpenedStream, OpenError> {
        self.daemon.client.open(ping("web")).await
    }

    async fn end(self) {
        assert!(self.daemon.client.shutdown().await.unwrap());
        assert!(!self.daemon.place.socket().exists());
        assert!(self.daemon.client.status().await.unwrap().is_none());
    }
}

fn ping(name: &str) -> OpenSandboxStream {
    let kind = Some(Kind::Ping(PingOpen { guest: true }));
    let open = Some(StreamOpen { kind, ..Default::default() });
    OpenSandboxStream { sandbox_name: name.into(), open, ..Default::default() }
}

fn stdin(bytes: &[u8]) -> Frame {
    Frame::raw(FrameKind::Stdin, bytes.to_vec())
}

/// Sends a frame and checks that it is echoed.
async fn echo(stream: &mut OpenedStream, bytes: &[u8]) {
    stream.writer.send(&stdin(bytes)).await.unwrap();
    assert_eq!(next(stream).await, Some(stdin(bytes)));
}

async fn next(stream: &mut OpenedStream) -> Option<Frame> {
    let next = tokio::time::timeout(Duration::from_secs(60), stream.reader.next());
    next.await.expect("a frame within a minute").unwrap()
}

/// Waits for the next event and returns whether it is the end of the stream or an error.
async fn broke(stream: &mut OpenedStream) -> bool {
    let next = tokio::time::timeout(Duration::from_secs(60), stream.reader.next());
    matches!(next.await.expect("an end within a minute"), Ok(None) | Err(_))
}

fn refused(result: Result<OpenedStream, OpenError>) -> TransportError {
    match result {
        Err(OpenError::Refused(failure)) => failure,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_share_a_daemon_a_link_and_a_ticket_and_end_in_order() {
    let setup = setup().await;
    assert!(
        setup.daemon.client.status().await.unwrap().is_none(),
        "a status query must not start a daemon"
    );
    let mut first = setup.open().await.unwrap();
    assert_eq!(first.sandbox_id, Some(SandboxId::from_bytes([5; 16])));
    let mut second = setup.open().await.unwrap();
    echo(&mut first, b"one").await;
    echo(&mut second, b"two").await;
    let status = setup.daemon.client.status().await.unwrap().unwrap();
    assert_eq!((status.links, status.streams), (1, 2));
    let world = &setup.cluster.world;
    assert_eq!(world.links.load(Ordering::Relaxed), 1);
    assert_eq!(world.tickets_issued.load(Ordering::Relaxed), 1);
    let opens = world.opens.lock().unwrap().clone();
    assert_eq!(opens[0].kind, Some(Kind::Ping(PingOpen { guest: true })));

    // A half-closed stream still answers, then ends.
    first.writer.finish().await.unwrap();
    assert_eq!(next(&mut first).await, Some(Frame::raw(FrameKind::Pong, &b"end"[..])));
    assert_eq!(next(&mut first).await, None);
    // A stream that breaks remotely ends without affecting the other one.
    let mut third = setup.open().await.unwrap();
    third.writer.send(&Frame::raw(FrameKind::Signal, &b""[..])).await.unwrap();
    assert!(broke(&mut third).await);
    echo(&mut second, b"still").await;
    drop(second);
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_data_arrives_intact_with_bounded_memory() {
    const PIECES: u32 = 1024;
    let setup = setup().await;
    let stream = setup.open().await.unwrap();
    let OpenedStream { mut reader, mut writer, .. } = stream;
    let sender = tokio::spawn(async move {
        for piece in 0..PIECES {
            let bytes: Vec<u8> = piece.to_le_bytes().repeat(16 << 10);
            writer.send(&stdin(&bytes)).await.unwrap();
        }
        writer.finish().await.unwrap();
    });
    for piece in 0..PIECES {
        let frame = reader.next().await.unwrap().unwrap();
        assert!(frame.body.chunks(4).all(|c| c == piece.to_le_bytes()), "piece {piece}");
        assert_eq!(frame.body.len(), 64 << 10);
    }
    assert!(reader.next().await.unwrap().unwrap().is(FrameKind::Pong));
    assert_eq!(reader.next().await.unwrap(), None);
    sender.await.unwrap();
    let status = setup.daemon.client.status().await.unwrap().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{}/status", status.pid)).unwrap();
    let kib = |field: &str| -> u64 {
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    // The pages of the program itself grow with every feature, and hold no data.
    let peak = kib("VmHWM") - kib("RssFile");
    assert!(peak < 32 << 10, "the daemon buffered too much: {peak} KiB");
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_ticket_is_renewed_a_bounded_number_of_times() {
    let setup = setup().await;
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"epoch 0").await;
    // Advance the epoch, so that the cached ticket is stale.
    let world = &setup.cluster.world;
    world.epoch.store(1, Ordering::Relaxed);
    world.node_epoch.store(1, Ordering::Relaxed);
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"epoch 1").await;
    assert_eq!(world.tickets_issued.load(Ordering::Relaxed), 2);
    // The node's epoch is ahead of the control plane's, so the refusal reaches the client.
    world.node_epoch.store(2, Ordering::Relaxed);
    let mut stream = setup.open().await.unwrap();
    let error: towline_proto::v1::StreamError = next(&mut stream).await.unwrap().decode().unwrap();
    assert_eq!(error.code(), StreamErrorCode::Ticket);
    let issued = world.tickets_issued.load(Ordering::Relaxed);
    assert!((3..10).contains(&issued), "{issued} tickets");
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_that_left_its_node_is_looked_up_again() {
    let setup = setup().await;
    echo(&mut setup.open().await.unwrap(), b"here").await;
    // The node is still up, and the cached ticket is valid for minutes.
    let world = &setup.cluster.world;
    world.gone.store(true, Ordering::Relaxed);
    let mut stream = setup.open().await.unwrap();
    let error: towline_proto::v1::StreamError = next(&mut stream).await.unwrap().decode().unwrap();
    assert_eq!(error.code(), StreamErrorCode::NotRunning);
    let issued = || world.tickets_issued.load(Ordering::Relaxed);
    assert_eq!(issued(), 2, "the sandbox's node is looked up once before the refusal counts");
    setup.open().await.unwrap();
    assert_eq!(issued(), 3, "a refused ticket is not kept");
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_carry_a_cause_and_a_hint() {
    let mut setup = setup().await;
    let failure = refused(setup.daemon.client.open(ping("nope")).await);
    assert_eq!(failure.message, "there is no sandbox `nope`");
    assert_eq!((failure.hint.as_str(), failure.retry), ("tow ls", false));
    let world = &setup.cluster.world;
    let reason = "sandbox `web` is stopped".to_owned();
    *world.refusal.lock().unwrap() = Some(RpcError::Refused { reason: reason.clone() });
    let failure = refused(setup.open().await);
    assert_eq!((failure.message, failure.code), (reason, StreamErrorCode::NotRunning));
    *world.refusal.lock().unwrap() = None;
    let failure = refused(setup.daemon.client.open(OpenSandboxStream::default()).await);
    assert!(failure.message.contains("neither a sandbox nor a node"), "{failure}");

    // The daemon selects a node for an image import.
    let kind = Some(Kind::ImageImport(ImageImportOpen { name: "x".into() }));
    let open = Some(StreamOpen { kind, ..Default::default() });
    let mut stream =
        setup.daemon.client.open(OpenSandboxStream { open, ..Default::default() }).await.unwrap();
    assert_eq!(stream.sandbox_id, None);
    echo(&mut stream, &[7; 300_000]).await;

    // Without a control plane, a known sandbox is still reachable by id, but a name lookup fails.
    setup.open().await.unwrap();
    setup.control_plane.shutdown().await;
    let by_id =
        OpenSandboxStream { sandbox_id: vec![5; 16], open: ping("").open, ..Default::default() };
    let mut stream = setup.daemon.client.open(by_id).await.unwrap();
    echo(&mut stream, b"by id").await;
    let failure = refused(setup.open().await);
    assert!(failure.retry && failure.message.contains("does not answer"), "{failure}");
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_restarted_elsewhere_is_found_again() {
    let setup = setup().await;
    let mut relay = JoinSet::new();
    setup.cluster.relay(&mut relay).await;
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"before").await;
    relay.shutdown().await;
    setup.cluster.relay(&mut relay).await;
    // The daemon detects the move and ends the old stream long before QUIC's 30 s idle timeout.
    stream.writer.send(&stdin(b"anybody there?")).await.unwrap();
    assert!(broke(&mut stream).await);
    assert!(setup.daemon.log().contains("stale link"), "{}", setup.daemon.log());
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"after").await;
    assert_eq!(setup.cluster.world.links.load(Ordering::Relaxed), 2);
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_reconnects_while_the_control_plane_is_unresponsive() {
    let setup = setup().await;
    let world = &setup.cluster.world;
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"before").await;
    world.is_mute.store(true, Ordering::SeqCst);
    world.last_link.lock().unwrap().take().unwrap().close(CLOSE_GOING_AWAY, "");
    assert!(broke(&mut stream).await);
    echo(&mut setup.open().await.unwrap(), b"after").await;
    assert_eq!(world.tickets_issued.load(Ordering::Relaxed), 1);
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_survive_a_short_network_outage() {
    let setup = setup().await;
    let mut relay = JoinSet::new();
    setup.cluster.relay(&mut relay).await;
    let announced = setup.cluster.world.link_endpoint.lock().unwrap().clone();
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"before").await;
    // Packets are dropped, and the control plane still reports the same address.
    setup.cluster.world.drop_packets.store(true, Ordering::Relaxed);
    stream.writer.send(&stdin(b"late")).await.unwrap();
    let silence = tokio::time::timeout(Duration::from_secs(8), stream.reader.next()).await;
    assert!(silence.is_err(), "{silence:?}");
    setup.cluster.world.drop_packets.store(false, Ordering::Relaxed);
    assert_eq!(next(&mut stream).await, Some(stdin(b"late")));
    assert_eq!(*setup.cluster.world.link_endpoint.lock().unwrap(), announced);
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_daemon_is_replaced_and_many_clients_start_one() {
    let setup = setup().await;
    let mut opening = JoinSet::new();
    for _ in 0..8 {
        let client = setup.daemon.client.clone();
        opening.spawn(async move { client.open(ping("web")).await.unwrap() });
    }
    let mut streams = opening.join_all().await;
    for stream in &mut streams {
        echo(stream, b"one of eight").await;
    }
    let status = setup.daemon.client.status().await.unwrap().unwrap();
    assert_eq!(status.streams, 8);
    assert_eq!(setup.daemon.log().matches("daemon ready").count(), 1);
    let pid = i32::try_from(status.pid).unwrap();
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    assert!(broke(&mut streams[0]).await);
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"again").await;
    assert_ne!(setup.daemon.client.status().await.unwrap().unwrap().pid, status.pid);
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_version_is_replaced_while_its_streams_live_on() {
    use towline_proto::v1::{DaemonAnswer, DaemonRequest, daemon_request::Request};
    let setup = setup().await;
    let mut stream = setup.open().await.unwrap();
    echo(&mut stream, b"old").await;
    let old = setup.daemon.client.status().await.unwrap().unwrap().pid;
    // Send a request as a client of another version.
    let socket = tokio::net::UnixStream::connect(setup.daemon.place.socket()).await.unwrap();
    let (read, write) = socket.into_split();
    let request = DaemonRequest {
        version: "99.0.0".into(),
        request: Some(Request::Open(ping("web"))),
        ..Default::default()
    };
    let mut writer = towline_streams::FrameWriter::new(write);
    writer.send_message(FrameKind::DaemonRequest, &request).await.unwrap();
    let mut reader = towline_streams::FrameReader::new(read);
    let answer: DaemonAnswer = reader.next().await.unwrap().unwrap().decode().unwrap();
    assert!(matches!(answer.answer, Some(towline_proto::v1::daemon_answer::Answer::Leaving(_))));
    let mut fresh = setup.open().await.unwrap();
    echo(&mut fresh, b"new").await;
    assert_ne!(setup.daemon.client.status().await.unwrap().unwrap().pid, old);
    echo(&mut stream, b"the old one still carries its stream").await;
    drop(stream);
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_are_exported_to_a_configured_collector() {
    use tokio::io::AsyncReadExt;
    let setup = setup().await;
    let collector = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://{}", collector.local_addr().unwrap());
    let client = setup.daemon.client_with(&[url]);
    let mut stream = client.open(ping("web")).await.unwrap();
    echo(&mut stream, b"traced").await;
    drop(stream);
    let traceparent = setup.cluster.world.opens.lock().unwrap()[0].traceparent.clone();
    assert!(
        traceparent.starts_with("00-") && traceparent.len() == 55,
        "the node receives the trace context: `{traceparent}`"
    );
    let accept = tokio::time::timeout(Duration::from_secs(60), collector.accept());
    let (mut connection, _) = accept
        .await
        .unwrap_or_else(|_| panic!("no export within a minute: {}", setup.daemon.log()))
        .unwrap();
    let mut preface = [0; 14];
    connection.read_exact(&mut preface).await.unwrap();
    assert_eq!(&preface, b"PRI * HTTP/2.0");
    // An unresponsive collector delays the daemon's shutdown only for a bounded time.
    assert!(client.shutdown().await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_startup_failure_includes_its_output() {
    let setup = setup().await;
    let words = "no such thing as a daemon today";
    let program = ["sh".into(), "-c".into(), format!("echo {words} >&2")];
    let client = setup.daemon.client.clone().with_program(program.map(Into::into).to_vec());
    let error = client.open(ping("web")).await.unwrap_err();
    let text = format!("{:#}", anyhow::Error::from(error));
    assert!(text.contains("did not start") && text.contains(words), "{text}");
    drop(setup.daemon);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_renewed_at_half_its_life_with_the_same_key() {
    let cluster = Cluster::new();
    let mut tasks = JoinSet::new();
    let endpoint = cluster.control_plane(&mut tasks).await;
    let dir = tempfile::tempdir().unwrap();
    // Certificates are backdated five minutes for clock skew, so a one-minute one is past half its
    // lifetime.
    let config = cluster.context(dir.path(), &endpoint, Duration::from_secs(60));
    let config: towline_sdk::config::Config =
        toml::from_str(&std::fs::read_to_string(config).unwrap()).unwrap();
    let context = &config.context["c"];
    let before = std::fs::read_to_string(&context.cert_file).unwrap();
    let session = Session::open("c", context).await.unwrap();
    let after = std::fs::read_to_string(&context.cert_file).unwrap();
    assert_ne!(before, after);
    let spki = towline_rpc::identity::spki_sha256;
    assert_eq!(spki(&before).unwrap(), spki(&after).unwrap());
    let left = session.store().info().not_after.duration_since(std::time::SystemTime::now());
    assert!(left.unwrap() > DAY / 2);
    // A second session does not renew again, and an expired certificate is reported.
    Session::open("c", context).await.unwrap();
    assert_eq!(std::fs::read_to_string(&context.cert_file).unwrap(), after);
    cluster.context(dir.path(), &endpoint, Duration::ZERO);
    let failure = TransportError::from(Session::open("c", context).await.unwrap_err());
    assert!(failure.message.contains("has expired"), "{failure}");
    assert!(failure.message.ends_with(": Not yet implemented"), "{failure}");
    assert!(!failure.retry && failure.hint.contains("`tow login"), "{failure:?}");
}

/// Starts a TCP echo server that stands in for one in the sandbox. Returns its port.
async fn echo_server(tasks: &mut JoinSet<()>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            connections.spawn(async move {
                let (mut read, mut write) = stream.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    });
    port
}

async fn tcp_round_trip(port: u32, payload: &[u8]) -> std::io::Result<Vec<u8>> {
    let port = u16::try_from(port).unwrap();
    let pending = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(payload).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok(answer)
    };
    tokio::time::timeout(Duration::from_secs(60), pending).await.expect("an answer in time")
}

fn publish(port: u16, leased: bool) -> PublishPorts {
    PublishPorts {
        sandbox_id: vec![5; 16],
        sandbox_name: "web".into(),
        ports: vec![PortMapping { port: port.into(), ..Default::default() }],
        leased,
    }
}

impl Setup {
    async fn ports(&self) -> Vec<PublishedPort> {
        let all = ListPorts { sandbox_id: Vec::new() };
        self.daemon.client.list_ports(all).await.unwrap()
    }

    /// Waits until the published ports satisfy `wanted`, and returns them.
    async fn wait_for_ports(
        &self,
        wanted: impl Fn(&[PublishedPort]) -> bool,
    ) -> Vec<PublishedPort> {
        let mut seen = Vec::new();
        let pending = async {
            loop {
                seen = self.ports().await;
                if wanted(&seen) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(60), pending).await;
        assert!(waited.is_ok(), "timed out waiting for the ports; last seen: {seen:?}");
        seen
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_persistent_port_serves_many_clients_and_is_restored_after_a_kill() {
    let setup = setup().await;
    let mut servers = JoinSet::new();
    let inside = echo_server(&mut servers).await;
    let (ports, _) = setup.daemon.client.publish(publish(inside, false)).await.unwrap();
    let port = ports[0].host_port;
    assert!(ports[0].problem.is_empty() && !ports[0].leased, "{ports:?}");
    let mut pending = JoinSet::new();
    for number in 0..100u32 {
        pending.spawn(async move {
            let payload = number.to_le_bytes().repeat(1000);
            assert!(tcp_round_trip(port, &payload).await.unwrap() == payload);
        });
    }
    while let Some(asked) = pending.join_next().await {
        asked.unwrap();
    }
    // The count is of open connections. It drops to zero, though possibly after the last byte was
    // read.
    let idle = setup.wait_for_ports(|ports| ports.iter().all(|port| port.connections == 0)).await;
    assert_eq!(idle, ports);
    // Publishing is idempotent.
    let (again, _) = setup.daemon.client.publish(publish(inside, false)).await.unwrap();
    assert_eq!(again, ports);

    setup.daemon.kill().await;
    assert!(tcp_round_trip(port, b"anybody?").await.is_err());
    let back = setup.ports().await;
    assert_eq!((back.len(), back[0].host_port), (1, port));
    assert_eq!(tcp_round_trip(port, b"still there").await.unwrap(), b"still there");

    let unpublish = UnpublishPorts { sandbox_id: vec![5; 16], ports: Vec::new() };
    assert!(setup.daemon.client.unpublish(unpublish).await.unwrap().is_empty());
    assert!(tcp_round_trip(port, b"gone?").await.is_err());
    setup.daemon.kill().await;
    assert!(setup.ports().await.is_empty());
    setup.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ports_close_when_the_lease_ends_or_the_sandbox_is_removed() {
    let setup = setup().await;
    let mut servers = JoinSet::new();
    let inside = echo_server(&mut servers).await;
    let (ports, lease) = setup.daemon.client.publish(publish(inside, true)).await.unwrap();
    let port = ports[0].host_port;
    assert!(ports[0].leased);
    assert_eq!(tcp_round_trip(port, b"leased").await.unwrap(), b"leased");
    drop(lease);
    setup.wait_for_ports(<[_]>::is_empty).await;
    assert!(tcp_round_trip(port, b"gone?").await.is_err());

    let (ports, _) = setup.daemon.client.publish(publish(inside, false)).await.unwrap();
    assert_eq!(tcp_round_trip(ports[0].host_port, b"kept").await.unwrap(), b"kept");
    setup.cluster.world.sandboxes.lock().unwrap().clear();
    setup.wait_for_ports(<[_]>::is_empty).await;
    assert!(tcp_round_trip(ports[0].host_port, b"gone?").await.is_err());
    setup.end().await;
}

/// Starts a UDP echo server that stands in for one in the sandbox. Returns its port.
async fn datagram_server(tasks: &mut JoinSet<()>) -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tasks.spawn(async move {
        let mut buffer = vec![0; 65_507];
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            socket.send_to(&buffer[..len], from).await.unwrap();
        }
    });
    port
}

/// Sends a datagram until it is echoed, since UDP may drop it.
async fn udp_round_trip(socket: &UdpSocket, port: u32, payload: &[u8]) {
    let address = ("127.0.0.1", u16::try_from(port).unwrap());
    let mut buffer = vec![0; 65_507];
    for _ in 0..60 {
        socket.send_to(payload, address).await.unwrap();
        let answer = socket.recv_from(&mut buffer);
        if let Ok(answer) = tokio::time::timeout(Duration::from_secs(1), answer).await {
            let (len, _) = answer.unwrap();
            assert!(&buffer[..len] == payload, "{len} bytes of another peer's reply");
            return;
        }
    }
    panic!("no reply from port {port}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_udp_port_serves_each_peer_and_an_old_guest_agent_is_reported() {
    let setup = setup().await;
    let mut servers = JoinSet::new();
    let mut request = publish(datagram_server(&mut servers).await, false);
    request.ports[0].udp = true;
    setup.cluster.world.guest_is_old.store(true, Ordering::Relaxed);
    let error = setup.daemon.client.publish(request.clone()).await.unwrap_err().to_string();
    assert!(error.contains("UDP ports need a newer node agent"), "{error}");
    assert!(setup.ports().await.is_empty());

    setup.cluster.world.guest_is_old.store(false, Ordering::Relaxed);
    let (ports, _) = setup.daemon.client.publish(request).await.unwrap();
    let port = ports[0].host_port;
    let mut peers = Vec::new();
    for number in 0..5u8 {
        let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        udp_round_trip(&peer, port, &vec![number; 15_000 * usize::from(number)]).await;
        peers.push(peer);
    }
    setup.wait_for_ports(|ports| ports[0].connections == 5).await;

    setup.daemon.kill().await;
    let back = setup.ports().await;
    assert!(back[0].host_port == port && back[0].asked.as_ref().unwrap().udp, "{back:?}");
    let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    udp_round_trip(&peer, port, b"still there").await;
    setup.end().await;
}
