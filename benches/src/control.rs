//! `make bench-control`: benchmarks three control plane processes with hollow (simulated) nodes,
//! against a three-member etcd on the same disk.

mod decisions;
mod etcd;
mod failover;
mod fill;
mod gpus;
mod growth;
mod hollow;
mod load;
pub(crate) mod puts;
mod scale;
mod stalls;
mod storage;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::ValueEnum;
use tonic::transport::Channel;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::{Cluster, Fleet, On};
use towline_proto::v1;
use towline_rpc::grpc::{self, ControlPlaneClient};

pub(crate) use self::fill::fill;
use self::hollow::Hollow;
use crate::{Row, report};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
/// Image of all sandboxes. Hollow nodes never read it.
const IMAGE: &str = "hollow:1";
/// Sandboxes per batch call.
const BATCH: usize = 500;
/// Timeout for steps that are slow with 10,000 nodes.
const SLOW_TIMEOUT: Duration = Duration::from_secs(120);

/// Options of the control plane benchmarks.
#[derive(Debug, clap::Args)]
pub(crate) struct ControlArgs {
    /// Run only these control plane benchmarks
    #[arg(long, value_name = "PARTS", value_delimiter = ',', requires = "control")]
    pub(crate) parts: Vec<Part>,
    /// Number of hollow nodes in the scale benchmark
    #[arg(long, default_value_t = 10_000)]
    control_nodes: usize,
    /// Number of sandboxes in the scale benchmark
    #[arg(long, default_value_t = 300_000)]
    control_sandboxes: usize,
    /// Final number of sandboxes in the growth benchmark
    #[arg(long, default_value_t = 1_000_000)]
    control_growth: usize,
}

/// A benchmark that can run on its own. The variants are in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Placement decisions on one core
    Decisions,
    /// GPU allocation efficiency
    Gpus,
    /// Durable writes, compared with etcd
    Puts,
    /// Recovery from leader and node failures
    Losses,
    /// A cluster of the maximum size
    Scale,
    /// Memory and restart time, as a cluster grows
    Growth,
}

/// Returns a runtime with one worker, so that tasks which share a connection do not contend for it.
fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()
}

/// Runs the selected benchmarks, or all of them if none is selected.
pub(crate) fn measure(bin_dir: &Path, args: &ControlArgs) -> anyhow::Result<Vec<Row>> {
    let runtime = runtime()?;
    let is_selected = |part: &&Part| args.parts.is_empty() || args.parts.contains(part);
    let nodes = args.control_nodes;
    let sandboxes = args.control_sandboxes;
    let mut rows = Vec::new();
    for part in Part::value_variants().iter().filter(is_selected) {
        rows.extend(report(match part {
            Part::Decisions => decisions::measure(),
            Part::Gpus => gpus::measure(),
            Part::Puts => puts::measure(bin_dir),
            Part::Losses => failover::measure(bin_dir, &runtime),
            Part::Scale => scale::measure(bin_dir, &runtime, nodes, sandboxes),
            Part::Growth => growth::measure(bin_dir, &runtime, nodes, args.control_growth),
        }?));
    }
    Ok(rows)
}

/// Starts `nodes` hollow nodes and waits until sandboxes can be placed on all of them.
async fn add_nodes(fleet: &Fleet, nodes: usize) -> anyhow::Result<Hollow> {
    let (_, mut client) = leader(fleet).await?;
    let request = v1::CreateTokenRequest {
        idempotency_key: key(),
        role: v1::TokenRole::Node.into(),
        uses_max: u32::try_from(nodes)?,
        ttl_s: 3600,
        ..Default::default()
    };
    let token = client.create_token(request).await?.into_inner().token.parse()?;
    let endpoints = MEMBERS.map(|member| fleet.endpoint(member)).to_vec();
    let enrollment = Some(storage::Enrollment { endpoints, token });
    let sockets = MEMBERS.map(|member| fleet.admin_socket(member));
    let hollow = Hollow::start(&sockets, nodes, enrollment).await?;
    put_image(&mut client).await?;
    until_registered(&mut client, nodes).await?;
    Ok(hollow)
}

/// Creates `count` sandboxes in large calls.
async fn add_sandboxes(
    client: &mut ControlPlaneClient<Channel>,
    count: usize,
) -> anyhow::Result<()> {
    for created in (0..count).step_by(BATCH) {
        create_many(client, BATCH.min(count - created)).await?;
    }
    Ok(())
}

/// Returns a member's revision, once it has reached `minimum_revision`.
async fn revision(socket: &Path, minimum_revision: Option<u64>) -> anyhow::Result<u64> {
    let mut client = grpc::control_plane(grpc::connect_unix(socket).await?);
    let page = v1::ListSandboxesRequest { limit: 1, minimum_revision, ..Default::default() };
    Ok(client.list_sandboxes(page).await?.into_inner().revision)
}

/// Starts a stopped member, and returns the time until it has reached the revision `known`.
async fn restart(fleet: &Fleet, member: &str, known: u64) -> anyhow::Result<Duration> {
    let began = Instant::now();
    fleet.start_member(member);
    while revision(&fleet.admin_socket(member), Some(known)).await.is_err() {
        anyhow::ensure!(began.elapsed() < SLOW_TIMEOUT, "the member did not restart in time");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(began.elapsed())
}

/// Starts three members with no nodes.
fn members(bin_dir: &Path) -> anyhow::Result<Fleet> {
    let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    Ok(Fleet::of(cluster, &MEMBERS, &[], On::OtherMachine))
}

/// Returns the leader's name and a client connected to its admin socket.
async fn leader(fleet: &Fleet) -> anyhow::Result<(&'static str, ControlPlaneClient<Channel>)> {
    let began = Instant::now();
    for member in MEMBERS.into_iter().cycle() {
        if let Ok(channel) = grpc::connect_unix(&fleet.admin_socket(member)).await {
            let mut client = grpc::control_plane(channel);
            if client.get_cluster_status(v1::GetClusterStatusRequest {}).await.is_ok() {
                return Ok((member, client));
            }
        }
        anyhow::ensure!(began.elapsed() < SHORT, "no leader was elected");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    anyhow::bail!("the cluster has no members")
}

/// Waits until at least `nodes` nodes have registered.
async fn until_registered(
    client: &mut ControlPlaneClient<Channel>,
    nodes: usize,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let registered = client.list_nodes(v1::ListNodesRequest {}).await?.get_ref().nodes.len();
        if registered >= nodes {
            return Ok(());
        }
        anyhow::ensure!(
            began.elapsed() < SLOW_TIMEOUT,
            "{registered} of {nodes} nodes have registered"
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Returns a unique 16-byte idempotency key.
fn key() -> Vec<u8> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    [next.to_be_bytes(), u64::from(std::process::id()).to_be_bytes()].concat()
}

async fn put_image(client: &mut ControlPlaneClient<Channel>) -> anyhow::Result<()> {
    let digest = format!("sha256:{}", "0".repeat(64));
    let image = v1::Image { name: IMAGE.to_owned(), digest, ..Default::default() };
    let request = v1::PutImageRequest { idempotency_key: key(), image: Some(image), shared: true };
    client.put_image(request).await.context("registering the image")?;
    Ok(())
}

/// Returns a request for a sandbox with one CPU and 1 GiB of memory.
fn create() -> v1::CreateSandboxRequest {
    let source = Some(v1::image_ref::Source::Oci(IMAGE.to_owned()));
    let shape = v1::Shape { cpus: 1, memory_mib: 1024, disk_mib: 1024, processes_max: 0 };
    let spec = v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(shape),
        ..Default::default()
    };
    v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec) }
}

/// Creates `count` sandboxes with periodic checkpoints.
async fn add_protected_sandboxes(
    client: &mut ControlPlaneClient<Channel>,
    count: usize,
) -> anyhow::Result<()> {
    let protected = |_| {
        let storage =
            v1::StorageSpec { checkpoint_every_s: storage::INTERVAL_S, ..Default::default() };
        let mut request = create();
        request.spec.get_or_insert_default().storage = Some(Box::new(storage));
        request
    };
    for created in (0..count).step_by(BATCH) {
        create_all(client, (created..count.min(created + BATCH)).map(protected).collect()).await?;
    }
    Ok(())
}

/// Creates `count` sandboxes in one call.
async fn create_many(
    client: &mut ControlPlaneClient<Channel>,
    count: usize,
) -> anyhow::Result<Vec<v1::Sandbox>> {
    create_all(client, (0..count).map(|_| create()).collect()).await
}

async fn create_all(
    client: &mut ControlPlaneClient<Channel>,
    requests: Vec<v1::CreateSandboxRequest>,
) -> anyhow::Result<Vec<v1::Sandbox>> {
    let answer = client.create_sandboxes(v1::CreateSandboxesRequest { requests }).await?;
    let outcomes = answer.into_inner().outcomes.into_iter().map(|outcome| match outcome.outcome {
        Some(v1::create_outcome::Outcome::Sandbox(made)) => Ok(made),
        Some(v1::create_outcome::Outcome::Refusal(why)) => Err(anyhow::Error::msg(why)),
        None => Err(anyhow::anyhow!("empty outcome in the response")),
    });
    outcomes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "runs in the suite slow"]
    fn hollow_nodes_join_and_get_sandboxes() {
        let fleet = members(&towline_end_to_end::cluster::bin_dir()).unwrap();
        runtime().unwrap().block_on(async {
            let _hollow = add_nodes(&fleet, 2 * storage::ONE_IN).await.unwrap();
            let (_, mut client) = leader(&fleet).await.unwrap();
            // Checkpoints are refused until the leader has recorded each new member's version.
            let began = Instant::now();
            while let Err(error) = add_protected_sandboxes(&mut client, 2).await {
                assert!(began.elapsed() < SHORT, "{error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            assert_eq!(create_many(&mut client, 10).await.unwrap().len(), 10);
        });
    }
}
