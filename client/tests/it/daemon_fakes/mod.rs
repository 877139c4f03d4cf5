//! A fake control plane and node for tests of the daemon, with real transports, identities and
//! tickets, and scripted responses.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::net::TcpListener;
use tokio::task::JoinSet;
use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_guest_agent::forward::Forwards;
use towline_guest_agent::tcp::{self, TcpTable};
use towline_guest_agent::udp::{self, Flows};
use towline_link::endpoint::{LinkConnection, LinkServer};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::*;
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::grpc::{self, Listener};
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::peer::Peer;
use towline_rpc::status::RpcError;
use towline_rpc::ticket::{TicketContext, TicketSigner, TicketVerifier};
use towline_rpc::tls::{self, ALPN_H2, CertStore, ClientAuth};
use towline_sdk::config::Context;
use towline_test_support::control_plane::{self, FakeControlPlane, Reply, StreamReply};

pub(crate) const CLUSTER: &str = "cluster_fake";

pub(crate) fn node_id() -> NodeId {
    NodeId::from_bytes([1; 16])
}

/// The state shared by the fakes and the test: scripted responses and recorded requests.
pub(crate) struct World {
    /// The real guest agent's TCP connections to the sandbox's ports.
    pub(crate) tcp: Arc<TcpTable>,
    /// The guest agent's UDP flows. Unused while `guest_is_old` is set.
    pub(crate) udp: Flows,
    pub(crate) guest_is_old: AtomicBool,
    pub(crate) sandboxes: Mutex<HashMap<String, SandboxId>>,
    pub(crate) refusal: Mutex<Option<RpcError>>,
    /// The node's real address. `link_endpoint` is the address that the control plane announces.
    pub(crate) node_endpoint: Mutex<String>,
    pub(crate) link_endpoint: Mutex<String>,
    /// Whether the control plane leaves ticket requests unanswered.
    pub(crate) is_mute: AtomicBool,
    pub(crate) tickets_issued: AtomicU32,
    /// The sandbox epoch that the node expects.
    pub(crate) node_epoch: AtomicU32,
    /// Whether the sandboxes have moved to another node.
    pub(crate) gone: AtomicBool,
    /// The epoch that the control plane writes into tickets.
    pub(crate) epoch: AtomicU32,
    pub(crate) links: AtomicU32,
    pub(crate) last_link: Mutex<Option<LinkConnection>>,
    pub(crate) opens: Mutex<Vec<StreamOpen>>,
    pub(crate) broken: AtomicU32,
    /// Whether the relay drops the client's packets.
    pub(crate) drop_packets: AtomicBool,
}

pub(crate) struct Cluster {
    pub(crate) ca: Arc<CertificateAuthority>,
    pub(crate) signer: Arc<TicketSigner>,
    pub(crate) world: Arc<World>,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let ca = CertificateAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        let signer = TicketSigner::generate().unwrap();
        let world = World {
            tcp: TcpTable::new(Arc::<Forwards>::default()),
            udp: Flows::default(),
            guest_is_old: AtomicBool::default(),
            sandboxes: Mutex::default(),
            refusal: Mutex::default(),
            node_endpoint: Mutex::default(),
            link_endpoint: Mutex::default(),
            is_mute: AtomicBool::default(),
            tickets_issued: AtomicU32::default(),
            node_epoch: AtomicU32::default(),
            gone: AtomicBool::default(),
            epoch: AtomicU32::default(),
            links: AtomicU32::default(),
            last_link: Mutex::default(),
            opens: Mutex::default(),
            broken: AtomicU32::default(),
            drop_packets: AtomicBool::default(),
        };
        world.sandboxes.lock().unwrap().insert("web".into(), SandboxId::from_bytes([5; 16]));
        Self { ca: Arc::new(ca), signer: Arc::new(signer), world: Arc::new(world) }
    }

    fn leaf(&self, role: Role, name: &str, lifetime: Duration) -> (String, String) {
        let key = LeafKey::generate().unwrap();
        let identity = Identity::new(CLUSTER, role, name).unwrap();
        let csr = key.csr_pem().unwrap();
        let pem = self.ca.issue(&csr, &identity, SystemTime::now(), lifetime).unwrap();
        (pem, key.to_pem())
    }

    fn store(&self, role: Role, name: &str) -> CertStore {
        let (certificate, key) = self.leaf(role, name, Duration::from_secs(3600));
        CertStore::new(&certificate, &key, self.ca.certificate()).unwrap()
    }

    /// Serves the control plane until the set is dropped; returns its address.
    pub(crate) async fn control_plane(&self, tasks: &mut JoinSet<()>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let store = self.store(Role::Member, "m1");
        let ca = self.ca.certificate();
        let config = tls::server_config(&store, ca, ClientAuth::Optional, &[ALPN_H2]).unwrap();
        let fake = ScriptedControlPlane {
            ca: Arc::clone(&self.ca),
            signer: Arc::clone(&self.signer),
            world: Arc::clone(&self.world),
        };
        tasks.spawn(async move {
            let routes = control_plane::routes(fake);
            let listener = Listener::Tcp(listener, config);
            grpc::serve(listener, routes, std::future::pending()).await.unwrap();
        });
        endpoint
    }

    /// Serves a node until the set is dropped, and announces it.
    pub(crate) fn node(&self, tasks: &mut JoinSet<()>) {
        let store = self.store(Role::Node, "n1");
        let address = "127.0.0.1:0".parse().unwrap();
        let server = LinkServer::bind(address, &store, self.ca.certificate()).unwrap();
        let endpoint = server.local_addr().unwrap().to_string();
        *self.world.node_endpoint.lock().unwrap() = endpoint.clone();
        *self.world.link_endpoint.lock().unwrap() = endpoint;
        let verifier = Arc::new(TicketVerifier::new(&[self.signer.public_key()]));
        let world = Arc::clone(&self.world);
        tasks.spawn(async move {
            let mut links = JoinSet::new();
            while let Some(handshake) = server.accept().await {
                let world = Arc::clone(&world);
                let verifier = Arc::clone(&verifier);
                links.spawn(async move {
                    let link = handshake.finish().await.unwrap();
                    world.links.fetch_add(1, Ordering::Relaxed);
                    *world.last_link.lock().unwrap() = Some(link.clone());
                    serve_link(link, world, verifier).await;
                });
            }
        });
    }

    /// Puts a UDP relay in front of the node and announces its address instead. Dropping the set
    /// simulates a killed node: the port closes without notice.
    pub(crate) async fn relay(&self, tasks: &mut JoinSet<()>) {
        let node = self.world.node_endpoint.lock().unwrap().clone();
        let front = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let back = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        back.connect(node).await.unwrap();
        *self.world.link_endpoint.lock().unwrap() = front.local_addr().unwrap().to_string();
        let world = Arc::clone(&self.world);
        tasks.spawn(async move {
            let mut upstream = vec![0; 65536];
            let mut downstream = vec![0; 65536];
            let mut client = None;
            loop {
                tokio::select! {
                    got = front.recv_from(&mut upstream) => {
                        let (len, from) = got.unwrap();
                        client = Some(from);
                        if world.drop_packets.load(Ordering::Relaxed) {
                            continue;
                        }
                        let _ = back.send(&upstream[..len]).await;
                    }
                    got = back.recv(&mut downstream) => if let (Ok(len), Some(client)) = (got, client) {
                        let _ = front.send_to(&downstream[..len], client).await;
                    },
                }
            }
        });
    }

    /// Writes a context for this cluster with a certificate of the given lifetime.
    pub(crate) fn context(&self, dir: &Path, endpoint: &str, lifetime: Duration) -> PathBuf {
        let (certificate, key) = self.leaf(Role::User, "ada", lifetime);
        let context = Context {
            endpoint: endpoint.into(),
            ca_file: dir.join("ca.pem"),
            cert_file: dir.join("cert.pem"),
            key_file: dir.join("key.pem"),
            cluster_id: CLUSTER.into(),
        };
        std::fs::write(&context.ca_file, self.ca.certificate_pem()).unwrap();
        std::fs::write(&context.cert_file, certificate).unwrap();
        std::fs::write(&context.key_file, key).unwrap();
        let text = format!(
            "current = 'c'\n[context.c]\nendpoint = '{endpoint}'\nca_file = '{}'\n\
             cert_file = '{}'\nkey_file = '{}'\ncluster_id = '{CLUSTER}'\n",
            context.ca_file.display(),
            context.cert_file.display(),
            context.key_file.display(),
        );
        let path = dir.join("config.toml");
        std::fs::write(&path, text).unwrap();
        path
    }
}

/// A daemon for one test. A passing test shuts it down; on a panic it is terminated.
pub(crate) struct TestDaemon {
    pub(crate) client: DaemonClient,
    pub(crate) place: RuntimeDir,
    dir: tempfile::TempDir,
}

impl TestDaemon {
    pub(crate) fn new(config: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let place = RuntimeDir::at(dir.path().join("towline")).unwrap();
        let client = DaemonClient::new(place.clone(), "c").unwrap().with_config(config.into());
        let mut daemon = Self { client, place, dir };
        daemon.client = daemon.client_with(&[]);
        daemon
    }

    /// Returns a client that starts the daemon with additional `NAME=value` variables.
    pub(crate) fn client_with(&self, variables: &[String]) -> DaemonClient {
        let runtime = format!("XDG_RUNTIME_DIR={}", self.dir.path().display());
        let state = format!("XDG_STATE_HOME={}", self.dir.path().join("state").display());
        let mut program: Vec<OsString> =
            ["env".into(), runtime.into(), state.into(), "TOWLINE_LOG=debug".into()].to_vec();
        program.extend(variables.iter().map(Into::into));
        program.extend([env!("CARGO_BIN_EXE_tow").into(), "daemon".into()]);
        self.client.clone().with_program(program)
    }

    /// Kills the running daemon and waits until it is gone.
    pub(crate) async fn kill(&self) {
        let pid = self.client.status().await.unwrap().unwrap().pid;
        let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        while self.client.status().await.unwrap().is_some() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.place.log()).unwrap_or_default()
    }
}

impl Drop for TestDaemon {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for line in self.log().lines().filter(|line| line.contains("daemon ready")) {
            let pid = line.split("pid=").nth(1).and_then(|pid| pid.trim().parse().ok());
            if let Some(pid) = pid.and_then(rustix::process::Pid::from_raw) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            }
        }
    }
}

async fn serve_link(link: LinkConnection, world: Arc<World>, verifier: Arc<TicketVerifier>) {
    let mut streams = JoinSet::new();
    let spki = link.peer().spki_sha256.unwrap();
    while let Ok(stream) = link.accept().await {
        let world = Arc::clone(&world);
        let verifier = Arc::clone(&verifier);
        streams.spawn(async move {
            if serve_stream(stream, &world, &verifier, spki).await.is_err() {
                world.broken.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
}

/// Checks the ticket and echoes every frame.
async fn serve_stream(
    stream: LinkStream,
    world: &World,
    verifier: &TicketVerifier,
    spki: [u8; 32],
) -> std::io::Result<()> {
    let LinkStream { mut reader, mut writer } = stream;
    let open: StreamOpen = reader.next().await?.unwrap().decode().unwrap();
    let context = TicketContext {
        cluster_id: CLUSTER,
        node_id: node_id(),
        client_spki_sha256: &spki,
        now_unix_s: now_s(),
    };
    let ticket = verifier.verify(&open.ticket, &context).map_err(std::io::Error::other)?;
    world.opens.lock().unwrap().push(StreamOpen { ticket: vec![], ..open.clone() });
    let is_gone = world.gone.load(Ordering::Relaxed);
    if is_gone || ticket.epoch != u64::from(world.node_epoch.load(Ordering::Relaxed)) {
        let code = if is_gone { StreamErrorCode::NotRunning } else { StreamErrorCode::Ticket };
        let error = StreamError { code: code.into(), message: "not for this ticket".into() };
        writer.send_message(FrameKind::Error, &error).await?;
        writer.finish().await?;
        return Ok(());
    }
    match open.kind {
        Some(stream_open::Kind::Tcp(open)) => {
            tcp::serve(&world.tcp, open, reader, writer).await;
            return Ok(());
        }
        Some(stream_open::Kind::Udp(_)) if world.guest_is_old.load(Ordering::Relaxed) => {
            let code = StreamErrorCode::Unsupported;
            let message = "it is older than the client";
            let error = StreamError { code: code.into(), message: message.into() };
            writer.send_message(FrameKind::Error, &error).await?;
            return writer.finish().await;
        }
        Some(stream_open::Kind::Udp(open)) => {
            udp::serve(&world.udp, open, reader, writer).await;
            return Ok(());
        }
        _ => {}
    }
    while let Some(frame) = reader.next().await? {
        if frame.is(FrameKind::Signal) {
            return Ok(()); // Simulates a break at the guest's end.
        }
        writer.send(&frame).await?;
    }
    writer.send(&Frame::raw(FrameKind::Pong, &b"end"[..])).await?;
    writer.finish().await
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

struct ScriptedControlPlane {
    ca: Arc<CertificateAuthority>,
    signer: Arc<TicketSigner>,
    world: Arc<World>,
}

fn caller<T>(request: &tonic::Request<T>) -> Peer {
    request.extensions().get::<Peer>().unwrap().clone()
}

#[tonic::async_trait]
impl FakeControlPlane for ScriptedControlPlane {
    async fn get_sandbox(&self, request: tonic::Request<GetSandboxRequest>) -> Reply<Sandbox> {
        let Some(get_sandbox_request::Which::Name(name)) = request.into_inner().which else {
            return Err(RpcError::Invalid("by name, please".into()).into());
        };
        match self.world.sandboxes.lock().unwrap().get(&name) {
            Some(id) => Ok(tonic::Response::new(Sandbox { id: id.to_vec(), ..Default::default() })),
            None => Err(RpcError::NotFound(format!("there is no sandbox `{name}`")).into()),
        }
    }

    async fn issue_ticket(
        &self,
        request: tonic::Request<IssueTicketRequest>,
    ) -> Reply<IssueTicketResponse> {
        if self.world.is_mute.load(Ordering::SeqCst) {
            return std::future::pending().await;
        }
        if let Some(refusal) = self.world.refusal.lock().unwrap().clone() {
            return Err(refusal.into());
        }
        let peer = caller(&request);
        let request = request.into_inner();
        let expires_unix_s = now_s() + 600;
        let ticket = Ticket {
            cluster_id: CLUSTER.into(),
            ticket_id: vec![9; 16],
            sandbox_id: request.sandbox_id,
            epoch: self.world.epoch.load(Ordering::Relaxed).into(),
            node_id: node_id().to_vec(),
            client_key_sha256: peer.spki_sha256.unwrap().to_vec(),
            not_after_unix_s: expires_unix_s,
            identity: peer.identity.unwrap().to_string(),
            ..Ticket::default()
        };
        self.world.tickets_issued.fetch_add(1, Ordering::Relaxed);
        Ok(tonic::Response::new(IssueTicketResponse {
            restricted: false,
            node_name: String::new(),
            keep: Vec::new(),
            ticket: self.signer.sign(&ticket),
            link_endpoint: self.world.link_endpoint.lock().unwrap().clone(),
            node_id: node_id().to_vec(),
            expires_unix_s,
        }))
    }

    async fn list_nodes(&self, _: tonic::Request<ListNodesRequest>) -> Reply<ListNodesResponse> {
        let node = Node {
            id: node_id().to_vec(),
            name: "n1".into(),
            state: NodeState::Ready.into(),
            link_endpoint: self.world.link_endpoint.lock().unwrap().clone(),
            ..Default::default()
        };
        Ok(tonic::Response::new(ListNodesResponse { nodes: vec![node] }))
    }

    async fn renew_certificate(
        &self,
        request: tonic::Request<RenewCertificateRequest>,
    ) -> Reply<EnrollResponse> {
        let identity = caller(&request).identity.unwrap();
        let lifetime = Duration::from_secs(24 * 3600);
        let certificate_pem = self
            .ca
            .issue(&request.into_inner().csr_pem, &identity, SystemTime::now(), lifetime)
            .map_err(|e| RpcError::Invalid(e.to_string()))?;
        Ok(tonic::Response::new(EnrollResponse { certificate_pem, ..Default::default() }))
    }

    async fn watch_sandbox(
        &self,
        request: tonic::Request<GetSandboxRequest>,
    ) -> StreamReply<Sandbox> {
        if let Some(get_sandbox_request::Which::Id(id)) = request.into_inner().which {
            let sandboxes = self.world.sandboxes.lock().unwrap();
            if !sandboxes.values().any(|known| known.to_vec() == id) {
                return Err(RpcError::NotFound("there is no such sandbox".into()).into());
            }
        }
        Err(RpcError::refused("not served by the fake").into())
    }
}
