//! `tow node drain`: starts a drain and shows its progress.
//!
//! The control plane drains the nodes even if the client disconnects. It reschedules replaceable
//! sandboxes a few at a time and waits for the others to stop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use towline_proto::v1;
use towline_sdk::admin::DrainOptions;
use towline_sdk::{Admin, human};
use towline_workspace::{parse, sandbox};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::json as output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of sandboxes named in a message.
const MAX_LISTED: usize = 5;

/// Arguments of `tow node drain`.
#[derive(Debug, Args)]
pub struct NodeDrainArgs {
    /// Node names, as shown by `tow node ls`
    #[arg(value_name = "NAME", required_unless_present = "pool", conflicts_with = "pool")]
    pub names: Vec<String>,
    /// Drain all nodes that are currently in this pool
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Maximum number of sandboxes to reschedule concurrently
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub at_once: u32,
    /// Stop sandboxes that cannot be rescheduled after this time, for example 1h [default: wait for
    /// them]
    #[arg(long, value_name = "D", value_parser = parse::timeout_s)]
    pub stop_after: Option<u64>,
    /// Show which sandboxes would be rescheduled or waited for, without draining
    #[arg(long, conflicts_with_all = ["detach", "stop_after"])]
    pub dry_run: bool,
    /// Return immediately; `tow node ls` shows the progress
    #[arg(long)]
    pub detach: bool,
    /// Print one JSON object per node once it is drained
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.drain_plan/1")]
struct PlanView<'a> {
    name: &'a str,
    moves: usize,
    waits_for: &'a [String],
}

pub(super) async fn run(args: NodeDrainArgs, env: &Env) -> Outcome {
    let admin = args.operator.connect(env).await?;
    if args.dry_run {
        return dry_run(&admin, &args, env).await;
    }
    let options = DrainOptions {
        names: args.names.clone(),
        pool: args.pool.clone(),
        at_once: args.at_once,
        stop_after_s: args.stop_after,
    };
    admin.drain_nodes(options).await?;
    let mut nodes = nodes(&admin, |node| match &args.pool {
        Some(pool) => node.pool == *pool && node.drain.is_some(),
        None => args.names.contains(&node.name),
    })
    .await?;
    if !args.detach {
        nodes = until_drained(&admin, &nodes, &args, env).await?;
    }
    if args.json {
        nodes.iter().try_for_each(|node| env.printer.object(&output::node(node)))?;
    }
    Ok(Exit::OK)
}

/// Prints the plan of a drain without starting it.
async fn dry_run(admin: &Admin, args: &NodeDrainArgs, env: &Env) -> Outcome {
    let nodes = nodes(admin, |node| match &args.pool {
        Some(pool) => node.pool == *pool,
        None => args.names.contains(&node.name),
    })
    .await?;
    let missing = args.names.iter().find(|name| !nodes.iter().any(|node| node.name == **name));
    if let Some(name) = missing {
        let text = format!("there is no node `{}`", human::printable(name));
        return Err(Failure::new(text).hint("`tow node ls` lists them").into());
    }
    let mut by_node = evictions(admin, &nodes.iter().collect::<Vec<_>>()).await?;
    for node in &nodes {
        let Evictions { moving, staying } = by_node.remove(&node.id).unwrap_or_default();
        if args.json {
            env.printer.view(&PlanView { name: &node.name, moves: moving, waits_for: &staying })?;
            continue;
        }
        let waits = match staying.as_slice() {
            [] => String::new(),
            names => format!("; waits for {}", names.join(", ")),
        };
        let name = human::printable(&node.name);
        env.printer.answer(format!("{name}: {moving} move, {} at a time{waits}", args.at_once))?;
    }
    Ok(Exit::OK)
}

async fn until_drained(
    admin: &Admin,
    which: &[v1::Node],
    args: &NodeDrainArgs,
    env: &Env,
) -> anyhow::Result<Vec<v1::Node>> {
    let progress = env.printer.progress("draining");
    let mut notified = false;
    // A node may be uncordoned again while others are still draining.
    let mut drained = BTreeSet::new();
    loop {
        let nodes = nodes(admin, |node| which.iter().any(|it| it.id == node.id)).await?;
        drained
            .extend(nodes.iter().filter(|node| output::is_drained(node)).map(|it| it.id.clone()));
        let left: Vec<_> = nodes.iter().filter(|node| !drained.contains(&node.id)).collect();
        if left.is_empty() {
            return Ok(nodes);
        }
        if left.iter().all(|node| node.drain.is_none()) {
            let names = left.iter().map(|node| human::printable(&node.name)).collect::<Vec<_>>();
            let text = format!("uncordoned before the drain finished: {}", names.join(", "));
            return Err(Failure::new(text).hint("`tow node drain` restarts the drain").into());
        }
        let by_node = evictions(admin, &left).await?;
        let moving: usize = by_node.values().map(|evictions| evictions.moving).sum();
        let staying: Vec<String> =
            by_node.into_values().flat_map(|evictions| evictions.staying).collect();
        progress.set(format!("draining: {moving} to move, {} to stop", staying.len()));
        if !notified && moving == 0 && !staying.is_empty() {
            notified = true;
            let names = staying.iter().take(MAX_LISTED).cloned().collect::<Vec<_>>().join(", ");
            let more = staying.len().saturating_sub(MAX_LISTED);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            env.printer
                .notice(format!("waiting for sandboxes that cannot be rescheduled: {names}{more}"));
            if args.stop_after.is_none() {
                env.printer.hint(
                    "`--stop-after 1h` stops them after an hour; Ctrl-C does not cancel the drain",
                );
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn nodes(admin: &Admin, wanted: impl Fn(&v1::Node) -> bool) -> anyhow::Result<Vec<v1::Node>> {
    let mut nodes = admin.list_nodes().await?;
    nodes.retain(wanted);
    Ok(nodes)
}

/// The sandboxes that must leave a node.
#[derive(Debug, Default, PartialEq)]
struct Evictions {
    /// Number of sandboxes that will be rescheduled.
    moving: usize,
    /// Names of the sandboxes that cannot be rescheduled and must stop.
    staying: Vec<String>,
}

/// Evictions by node id.
type ByNode = BTreeMap<Vec<u8>, Evictions>;

/// Returns the evictions of each node. Lists the sandboxes once, regardless of the number of nodes.
async fn evictions(admin: &Admin, nodes: &[&v1::Node]) -> anyhow::Result<ByNode> {
    let mut by_node: ByNode =
        nodes.iter().map(|node| (node.id.clone(), Evictions::default())).collect();
    add(&mut by_node, &admin.list_sandboxes().await?);
    Ok(by_node)
}

fn add(by_node: &mut ByNode, sandboxes: &[v1::Sandbox]) {
    for found in sandboxes.iter().filter(|found| found.desired().is_up()) {
        let Some(evictions) = by_node.get_mut(&found.node_id) else { continue };
        match found.spec.as_ref().map(v1::SandboxSpec::on_node_loss) {
            Some(v1::OnNodeLoss::Replace) => evictions.moving += 1,
            _ => evictions.staying.push(human::printable(&sandbox::name(found))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sandbox_counts_for_its_node() {
        let sandbox = |name: &str, node: u8, on_node_loss: v1::OnNodeLoss| v1::Sandbox {
            node_id: vec![node],
            desired: v1::Desired::Running.into(),
            spec: Some(v1::SandboxSpec {
                name: name.into(),
                on_node_loss: on_node_loss.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let (waits, moves) = (v1::OnNodeLoss::Wait, v1::OnNodeLoss::Replace);
        let desired = v1::Desired::Stopped.into();
        let stopped = v1::Sandbox { desired, ..sandbox("off", 1, waits) };
        let all = [
            sandbox("a", 1, waits),
            sandbox("b", 2, moves),
            sandbox("c", 1, moves),
            sandbox("elsewhere", 3, waits),
            stopped,
        ];
        let mut by_node = ByNode::from([1, 2].map(|node| (vec![node], Evictions::default())));
        add(&mut by_node, &all);
        let of = |moving, staying: &[&str]| {
            let staying = staying.iter().map(|name| (*name).to_owned()).collect();
            Evictions { moving, staying }
        };
        let wanted = [(vec![1], of(1, &["a"])), (vec![2], of(1, &[]))];
        assert_eq!(by_node, ByNode::from(wanted));
    }
}
