//! `make bench-control`: three members of the control plane as processes of their own, nodes that are
//! hollow, and three members of etcd beside them on the same disk.

mod decisions;
mod etcd;
mod gpus;
mod hollow;
mod load;
mod losses;
mod puts;
mod scale;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::ValueEnum;
use tonic::transport::Channel;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::{Cluster, Fleet, On};
use towline_link::rpc::{self, ControlPlaneClient};
use towline_proto::v1;

use crate::{Row, told};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
/// What all sandboxes are made of. No node looks at it.
const IMAGE: &str = "hollow:1";
/// Bound of every wait for what 10,000 nodes take long to do.
const PATIENCE: Duration = Duration::from_secs(120);

/// What is measured of it, and how.
#[derive(Debug, clap::Args)]
pub(crate) struct ControlArgs {
    /// Only these parts of it; the table is not written
    #[arg(long, value_name = "PARTS", value_delimiter = ',', requires = "control")]
    pub(crate) parts: Vec<Part>,
    /// Hollow nodes of the largest cluster
    #[arg(long, default_value_t = 10_000)]
    control_nodes: usize,
    /// Sandboxes of the largest cluster
    #[arg(long, default_value_t = 300_000)]
    control_sandboxes: usize,
}

/// What can be measured alone, in the table's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Placement alone, on one core
    Decisions,
    /// How well GPUs are shared out
    Gpus,
    /// Durable changes, beside etcd
    Puts,
    /// Leaders and nodes that die
    Losses,
    /// The largest cluster
    Scale,
}

/// Measures all of it, or the parts that are asked for.
pub(crate) fn measure(bin_dir: &Path, args: &ControlArgs) -> anyhow::Result<Vec<Row>> {
    let runtime = tokio::runtime::Runtime::new()?;
    let is_asked = |part: &&Part| args.parts.is_empty() || args.parts.contains(part);
    let (nodes, sandboxes) = (args.control_nodes, args.control_sandboxes);
    let mut rows = Vec::new();
    for part in Part::value_variants().iter().filter(is_asked) {
        rows.extend(told(match part {
            Part::Decisions => decisions::measure(),
            Part::Gpus => gpus::measure(),
            Part::Puts => puts::measure(bin_dir, &runtime),
            Part::Losses => losses::measure(bin_dir, &runtime),
            Part::Scale => scale::measure(bin_dir, &runtime, nodes, sandboxes),
        }?));
    }
    Ok(rows)
}

/// Three members without a node yet.
fn members(bin_dir: &Path) -> anyhow::Result<Fleet> {
    let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    Ok(Fleet::of(cluster, &MEMBERS, &[], On::OtherMachine))
}

/// A connection to the member that leads, as its machine's owner, and its name.
async fn leader(fleet: &Fleet) -> anyhow::Result<(&'static str, ControlPlaneClient<Channel>)> {
    let began = Instant::now();
    for member in MEMBERS.into_iter().cycle() {
        if let Ok(channel) = rpc::connect_unix(&fleet.admin_socket(member)).await {
            let mut client = rpc::control_plane(channel);
            if client.get_cluster_status(v1::GetClusterStatusRequest {}).await.is_ok() {
                return Ok((member, client));
            }
        }
        anyhow::ensure!(began.elapsed() < SHORT, "no member leads");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    anyhow::bail!("there is no member")
}

/// Waits until the leader has heard of so many nodes.
async fn until_registered(
    client: &mut ControlPlaneClient<Channel>,
    nodes: usize,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let there = client.list_nodes(v1::ListNodesRequest {}).await?.get_ref().nodes.len();
        if there >= nodes {
            return Ok(());
        }
        anyhow::ensure!(began.elapsed() < PATIENCE, "{there} of {nodes} nodes have registered");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// 16 bytes that no other request has.
fn key() -> Vec<u8> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    [next.to_be_bytes(), u64::from(std::process::id()).to_be_bytes()].concat()
}

async fn put_image(client: &mut ControlPlaneClient<Channel>) -> anyhow::Result<()> {
    let digest = format!("sha256:{}", "0".repeat(64));
    let image = v1::Image { name: IMAGE.to_owned(), digest, ..Default::default() };
    let request = v1::PutImageRequest { idempotency_key: key(), image: Some(image), shared: true };
    client.put_image(request).await.context("naming an image")?;
    Ok(())
}

/// One more sandbox of one CPU and 1 GiB.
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

/// Makes so many with one call.
async fn create_many(
    client: &mut ControlPlaneClient<Channel>,
    count: usize,
) -> anyhow::Result<Vec<v1::Sandbox>> {
    let requests = (0..count).map(|_| create()).collect();
    let answer = client.create_sandboxes(v1::CreateSandboxesRequest { requests }).await?;
    let outcomes = answer.into_inner().outcomes.into_iter().map(|outcome| match outcome.outcome {
        Some(v1::create_outcome::Outcome::Sandbox(made)) => Ok(made),
        Some(v1::create_outcome::Outcome::Refusal(why)) => Err(anyhow::Error::msg(why)),
        None => Err(anyhow::anyhow!("an outcome says nothing")),
    });
    outcomes.collect()
}
