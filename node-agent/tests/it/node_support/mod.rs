//! Test fixture that runs a node agent against a fake control plane and a fake hypervisor, whose
//! VMs are `sleep` processes with a minimal in-process guest.
#![allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    reason = "each test module uses only some of the fixture"
)]

mod control_plane;
mod hypervisor;
mod names;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tempfile::TempDir;
use tokio::runtime::Runtime;
use towline_link::endpoint::{LinkClient, LinkConnection};
use towline_link::stream::{LinkStream, Priority};
use towline_node_agent::HostNetwork;
use towline_node_agent::config::Config;
use towline_node_agent::egress::local_addresses::LocalAddresses;
use towline_node_agent::egress::resolver::Resolve;
use towline_node_agent::store::Store;
use towline_node_agent::vm::{Hypervisor, Hypervisors};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    Desired, DesiredSandbox, ImageRef, LocalImage, PingOpen, SandboxSpec, Shape, StreamError,
    StreamOpen, Ticket, image_ref,
};
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::tls::CertStore;

pub(crate) use control_plane::{CLUSTER, ControlPlane, NODE};
pub(crate) use hypervisor::{FakeHypervisor, SaveFault, Template};
pub(crate) use names::FakeResolver;

/// Timeout for every wait in these tests.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until `condition` holds.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, wait).await.expect(what);
}

pub(crate) fn sandbox(n: u8) -> SandboxId {
    SandboxId::from_bytes([n; 16])
}

/// Returns the desired record of a sandbox that uses a small local image.
pub(crate) fn desired(n: u8, generation: u64, desired: Desired) -> DesiredSandbox {
    let local = LocalImage { home: b"/home/ada".to_vec(), ..Default::default() };
    let shape = Shape { cpus: 1, memory_mib: 128, disk_mib: 16, processes_max: 100 };
    DesiredSandbox {
        storage: None,
        reason: String::new(),
        ran: false,
        sandbox_id: sandbox(n).to_vec(),
        epoch: 1,
        generation,
        desired: desired.into(),
        spec: Some(SandboxSpec {
            name: format!("box-{n}"),
            image: Some(ImageRef { source: Some(image_ref::Source::Local(local)) }),
            shape: Some(shape),
            ..SandboxSpec::default()
        }),
        image_digest: String::new(),
        revision: generation,
        forked_from: None,
        project: "default".into(),
        owner: "ada".into(),
        gpus: Vec::new(),
        job: None,
        sleep: None,
    }
}

/// One test's node agent and its fakes. The node agent has its own runtime, so that dropping the
/// runtime simulates SIGKILL.
pub(crate) struct TestNode {
    dir: TempDir,
    pub(crate) ca: CertificateAuthority,
    pub(crate) control: ControlPlane,
    pub(crate) hypervisor: Arc<FakeHypervisor>,
    pub(crate) names: Arc<FakeResolver>,
    /// Whether the node runs on the client's machine.
    pub(crate) embedded: bool,
    /// Extra lines for the node agent's configuration file.
    pub(crate) extra_config: String,
    agent_runtime: Option<Runtime>,
}

impl TestNode {
    /// Prepares the fixture without starting the node agent. Returns `None` if the test must be
    /// skipped.
    pub(crate) async fn new() -> Option<Self> {
        if !["/sbin/mke2fs", "/usr/sbin/mke2fs"].iter().any(|path| Path::new(path).exists()) {
            print_skipped("mke2fs is not installed");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        for part in ["data/identity", "cache", "root/usr/bin", "root/etc", "root/home/ada"] {
            std::fs::create_dir_all(dir.path().join(part)).unwrap();
        }
        std::fs::write(dir.path().join("root/usr/bin/tool"), "tool").unwrap();
        let ca = CertificateAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        let (certificate, key) = leaf(&ca, Role::Node, "n1");
        let identity = dir.path().join("data/identity");
        std::fs::write(identity.join("ca.pem"), ca.certificate_pem()).unwrap();
        std::fs::write(identity.join("node.pem"), certificate).unwrap();
        std::fs::write(identity.join("node.key"), key).unwrap();
        let control = ControlPlane::start(&ca).await;
        let hypervisor = Arc::new(FakeHypervisor::new());
        let names = Arc::default();
        let embedded = true;
        let extra_config = String::new();
        Some(Self {
            dir,
            ca,
            control,
            hypervisor,
            names,
            embedded,
            extra_config,
            agent_runtime: None,
        })
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Starts the node agent.
    pub(crate) fn start(&mut self) {
        let pool =
            if self.extra_config.contains("ready_guests") { "" } else { "ready_guests = 0\n" };
        let text = format!(
            "name = \"n1\"\ndata_dir = {:?}\ncache_dir = {:?}\ncontrol_plane = [{:?}]\n\
             embedded = {}\ncpus = 4\nmemory_mib = 1024\ndisk_mib = 1024\n{pool}{}",
            self.data(),
            self.dir.path().join("cache"),
            self.control.endpoint,
            self.embedded,
            self.extra_config,
        );
        let file = self.dir.path().join("node-agent.toml");
        std::fs::write(&file, text).unwrap();
        let config = Config::load(&file).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let drivers = Hypervisors::new(vec![Arc::clone(&self.hypervisor) as Arc<dyn Hypervisor>]);
        let root = self.dir.path().join("root");
        let outside = HostNetwork {
            own: LocalAddresses::for_host(vec![self.control.endpoint.clone()], None),
            resolver: Arc::clone(&self.names) as Arc<dyn Resolve>,
        };
        runtime.spawn(async move {
            let store = Arc::new(Store::open(&config.data_dir).unwrap());
            let never = std::future::pending();
            let run = towline_node_agent::run(config, store, drivers, outside, &root, never);
            // The future of a whole node is too large for the stack.
            let ended = Box::pin(run).await;
            panic!("the node agent ended: {ended:?}");
        });
        self.agent_runtime = Some(runtime);
    }

    /// Simulates SIGKILL of the node agent.
    pub(crate) async fn kill(&mut self) {
        let agent_runtime = self.agent_runtime.take().unwrap();
        // Ending its tasks releases the lock on the data directory.
        tokio::task::spawn_blocking(move || agent_runtime.shutdown_timeout(WAIT_TIMEOUT))
            .await
            .unwrap();
    }

    /// Connects a client to the node.
    pub(crate) async fn laptop(&self) -> Laptop {
        let (certificate, key) = leaf(&self.ca, Role::User, "ada");
        let store = CertStore::new(&certificate, &key, self.ca.certificate()).unwrap();
        let client = LinkClient::new(&store, self.ca.certificate()).unwrap();
        let endpoint = self.control.link_endpoint();
        let connected = Box::pin(async {
            loop {
                // The node may not have registered with its relay yet.
                match client.connect(&endpoint, Some("n1")).await {
                    Ok(link) => break link,
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        });
        let link = tokio::time::timeout(WAIT_TIMEOUT, connected).await.unwrap();
        Laptop { spki: store.info().spki_sha256, link, _client: client }
    }

    /// Returns a valid ticket for sandbox `n`.
    pub(crate) fn ticket(&self, laptop: &Laptop, n: u8) -> Ticket {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        Ticket {
            cluster_id: CLUSTER.into(),
            ticket_id: vec![1; 16],
            sandbox_id: sandbox(n).to_vec(),
            epoch: 1,
            node_id: NODE.to_vec(),
            client_key_sha256: laptop.spki.to_vec(),
            not_after_unix_s: now + 300,
            identity: format!("spiffe://{CLUSTER}/user/ada"),
            ..Ticket::default()
        }
    }

    /// Pings the guest through the node with `ticket`.
    pub(crate) async fn ping(&self, laptop: &Laptop, ticket: &Ticket) -> Result<(), StreamError> {
        let signed = self.control.signer.sign(ticket);
        laptop.ping(signed).await
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some(agent_runtime) = self.agent_runtime.take() {
            agent_runtime.shutdown_background();
        }
        self.hypervisor.end_all();
    }
}

pub(crate) struct Laptop {
    spki: [u8; 32],
    link: LinkConnection,
    _client: LinkClient,
}

impl Laptop {
    pub(crate) async fn ping(&self, ticket: Vec<u8>) -> Result<(), StreamError> {
        let kind = Some(Kind::Ping(PingOpen { guest: true }));
        let open = StreamOpen { ticket, kind, ..Default::default() };
        let mut stream = self.open(&open).await;
        let answer = tokio::time::timeout(WAIT_TIMEOUT, stream.reader.next());
        let frame = answer.await.unwrap().unwrap().unwrap();
        if frame.is(FrameKind::Pong) { Ok(()) } else { Err(frame.decode().unwrap()) }
    }

    pub(crate) async fn open(&self, open: &StreamOpen) -> LinkStream {
        let mut stream = self.link.open(Priority::Control).await.unwrap();
        stream.writer.send(&Frame::message(FrameKind::Open, open)).await.unwrap();
        stream
    }
}

fn leaf(ca: &CertificateAuthority, role: Role, name: &str) -> (String, String) {
    let key = LeafKey::generate().unwrap();
    let identity = Identity::new(CLUSTER, role, name).unwrap();
    let life = Duration::from_secs(24 * 3600);
    let certificate = ca.issue(&key.csr_pem().unwrap(), &identity, SystemTime::now(), life);
    (certificate.unwrap(), key.to_pem())
}

pub(crate) fn store(ca: &CertificateAuthority, role: Role, name: &str) -> CertStore {
    let (certificate, key) = leaf(ca, role, name);
    CertStore::new(&certificate, &key, ca.certificate()).unwrap()
}

#[expect(clippy::print_stderr, reason = "reports a skipped test")]
pub(crate) fn print_skipped(why: &str) {
    eprintln!("SKIPPED: {why}");
}
