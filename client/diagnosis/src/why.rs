//! The facts that `tow why` shows about a sandbox.

use std::time::Duration;

use towline_proto::v1::{self, EgressDecision, image_ref::Source};
use towline_sdk::human::{self, printable};
use towline_sdk::{connections, feed};
use towline_workspace::cluster::Cluster;
use towline_workspace::error::{Failure, Result};
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;

/// Timeout for listing the guest's commands.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// The collected information on one sandbox.
#[derive(Debug)]
pub struct Why {
    /// The sandbox as the control plane has it.
    pub sandbox: v1::Sandbox,
    /// The sandbox's node; `None` if the control plane did not return it.
    pub node: Option<v1::Node>,
    /// Running commands; `None` if the guest did not respond.
    pub execs: Option<Vec<v1::ExecInfo>>,
    /// Blocked connections, newest last; `None` if the node did not respond.
    pub blocked: Option<Vec<(u64, EgressDecision)>>,
    /// Connections that wait for approval.
    pub awaiting_approval: Vec<(u64, EgressDecision)>,
}

impl Why {
    /// Asks the control plane, the node and the guest. A missing answer leaves its field unknown.
    pub async fn collect(
        frontend: &dyn Frontend,
        cluster: Cluster,
        sandbox: v1::Sandbox,
    ) -> Result<Self> {
        let node = node_of(&cluster, &sandbox).await;
        let guest = Guest::of(frontend, cluster, &sandbox)?;

        let execs = async {
            if sandbox.phase() != v1::Phase::Running {
                return Some(Vec::new());
            }
            let listing = tokio::time::timeout(LIST_TIMEOUT, execs(&guest)).await;
            listing.map_err(Failure::from).and_then(|listing| listing).map_err(logged).ok()
        };
        let entries =
            async { feed::read(&guest, 0).await.map_err(|error| logged(error.into())).ok() };
        let (execs, entries) = tokio::join!(execs, entries);

        let awaiting_approval =
            connections::held(entries.as_deref().unwrap_or_default(), human::now_ms());
        let blocked = entries.map(|entries| connections::blocked(&entries));
        Ok(Self { sandbox, node, execs, blocked, awaiting_approval })
    }
}

fn logged(error: Failure) -> Failure {
    tracing::debug!(%error, "lookup failed");
    error
}

async fn node_of(cluster: &Cluster, sandbox: &v1::Sandbox) -> Option<v1::Node> {
    let nodes = cluster.list_nodes().await.map_err(|error| logged(error.into())).ok()?;
    nodes.into_iter().find(|node| node.id == sandbox.node_id)
}

/// Returns the running commands.
async fn execs(guest: &Guest<'_>) -> Result<Vec<v1::ExecInfo>> {
    let all = towline_sdk::processes::commands(guest).await?;
    Ok(all.into_iter().filter(|exec| exec.exited.is_none()).collect())
}

/// Explains why the scheduler placed a sandbox on its node.
pub fn placement_reason(node: &v1::Node, sandbox: &v1::Sandbox) -> String {
    let spec = sandbox.spec.clone().unwrap_or_default();
    if sandbox.forked_from.is_some() {
        return "it was forked from a sandbox on that node".into();
    }
    let is_local = matches!(spec.image.and_then(|image| image.source), Some(Source::Local(_)));
    if is_local && node.embedded {
        return "it uses the local image of that machine".into();
    }

    let gpus = spec.gpus.as_ref().map(gpus);
    let labels = spec.node_labels.iter().map(|label| format!("the label `{}`", printable(label)));
    let requirements: Vec<String> = gpus.into_iter().chain(labels).collect();
    match requirements.as_slice() {
        [] => "chosen among the nodes with capacity by image locality and bin packing".into(),
        requirements => format!(
            "it requested {}; chosen among the matching nodes with capacity to minimise \
             fragmentation",
            requirements.join(" and ")
        ),
    }
}

fn gpus(request: &v1::GpuRequest) -> String {
    let models = match request.models.as_slice() {
        [] => String::new(),
        models => format!(" ({})", printable(&models.join(" or "))),
    };
    match request.share_milli {
        _ if request.all => format!("all GPUs{models}"),
        0 => format!("{} × GPU{models}", request.count.max(1)),
        milli => format!("{milli}/1000 of a GPU{models}"),
    }
}
