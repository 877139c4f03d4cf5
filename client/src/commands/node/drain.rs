//! `tow node drain`: empties nodes, and shows how far that is.
//!
//! The control plane does the work, whether anybody watches or not. What may be started anew elsewhere
//! moves, a few at a time; all else is waited for, by name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use serde_json::json;
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::session::{RpcClient, new_key};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::{Operator, OperatorArgs};
use crate::output::json as output;
use crate::{parse, sandbox};

/// Between two looks.
const LOOK: Duration = Duration::from_millis(500);
/// Sandboxes that are named.
const NAMED_MAX: usize = 5;

/// Arguments of `tow node drain`.
#[derive(Debug, Args)]
pub struct NodeDrainArgs {
    /// The nodes, as `tow node ls` names them
    #[arg(value_name = "NAME", required_unless_present = "pool", conflicts_with = "pool")]
    pub names: Vec<String>,
    /// All nodes that are in this pool now
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Most sandboxes that are on their way to other nodes at once
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub at_once: u32,
    /// Stop what cannot move after so long, for example 1h; without it, its end is waited for
    #[arg(long, value_name = "D", value_parser = parse::timeout_s)]
    pub stop_after: Option<u64>,
    /// Say what would move and what would be waited for, and change nothing
    #[arg(long, conflicts_with_all = ["detach", "stop_after"])]
    pub dry_run: bool,
    /// Return at once; `tow node ls` shows how far it is
    #[arg(long)]
    pub detach: bool,
    /// Print an object per node, once it is drained
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

pub(super) async fn run(args: NodeDrainArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    if args.dry_run {
        return tell(&operator, &args, env).await;
    }
    let request = v1::DrainNodesRequest {
        idempotency_key: new_key(),
        names: args.names.clone(),
        pool: args.pool.clone().unwrap_or_default(),
        at_once: args.at_once,
        stop_after_s: args.stop_after.unwrap_or(0),
    };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.drain_nodes(request).await }
    };
    operator.call(call).await?;
    let mut nodes = nodes(&operator, |node| match &args.pool {
        Some(pool) => node.pool == *pool && node.drain.is_some(),
        None => args.names.contains(&node.name),
    })
    .await?;
    if !args.detach {
        nodes = until_drained(&operator, &nodes, &args, env).await?;
    }
    if args.json {
        nodes.iter().try_for_each(|node| env.printer.object(&output::node(node)))?;
    }
    Ok(Exit::OK)
}

/// Says what a drain would do now.
async fn tell(operator: &Operator, args: &NodeDrainArgs, env: &Env) -> Outcome {
    let nodes = nodes(operator, |node| match &args.pool {
        Some(pool) => node.pool == *pool,
        None => args.names.contains(&node.name),
    })
    .await?;
    let missing = args.names.iter().find(|name| !nodes.iter().any(|node| node.name == **name));
    if let Some(name) = missing {
        let text = format!("there is no node `{}`", human::printable(name));
        return Err(Failure::new(text).hint("`tow node ls` lists them").into());
    }
    let mut there = there(operator, &nodes.iter().collect::<Vec<_>>()).await?;
    for node in &nodes {
        let Leaving { moving, staying } = there.remove(&node.id).unwrap_or_default();
        if args.json {
            env.printer.object(&json!({
                "schema": "towline.drain_plan/1", "name": node.name, "moves": moving, "waits_for": staying,
            }))?;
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
    operator: &Operator,
    which: &[v1::Node],
    args: &NodeDrainArgs,
    env: &Env,
) -> anyhow::Result<Vec<v1::Node>> {
    let progress = env.printer.progress("draining");
    let mut told = false;
    // One may be in service again while others are still drained.
    let mut drained = BTreeSet::new();
    loop {
        let nodes = nodes(operator, |node| which.iter().any(|it| it.id == node.id)).await?;
        drained
            .extend(nodes.iter().filter(|node| output::is_drained(node)).map(|it| it.id.clone()));
        let left: Vec<_> = nodes.iter().filter(|node| !drained.contains(&node.id)).collect();
        if left.is_empty() {
            return Ok(nodes);
        }
        if left.iter().all(|node| node.drain.is_none()) {
            let names = left.iter().map(|node| human::printable(&node.name)).collect::<Vec<_>>();
            let text =
                format!("taken into service again before it was empty: {}", names.join(", "));
            return Err(Failure::new(text).hint("`tow node drain` begins anew").into());
        }
        let there = there(operator, &left).await?;
        let moving: usize = there.values().map(|leaving| leaving.moving).sum();
        let staying: Vec<String> =
            there.into_values().flat_map(|leaving| leaving.staying).collect();
        progress.set(format!("draining: {moving} to move, {} to end", staying.len()));
        if !told && moving == 0 && !staying.is_empty() {
            told = true;
            let names = staying.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
            let more = staying.len().saturating_sub(NAMED_MAX);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            env.printer.notice(format!("cannot move, and are waited for: {names}{more}"));
            if args.stop_after.is_none() {
                env.printer.hint("`--stop-after 1h` stops them then; Ctrl-C ends only the waiting");
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn nodes(
    operator: &Operator,
    wanted: impl Fn(&v1::Node) -> bool,
) -> anyhow::Result<Vec<v1::Node>> {
    let call =
        |mut client: RpcClient| async move { client.list_nodes(v1::ListNodesRequest {}).await };
    let mut nodes = operator.call(call).await?.nodes;
    nodes.retain(wanted);
    Ok(nodes)
}

/// What leaves a node.
#[derive(Debug, Default, PartialEq)]
struct Leaving {
    /// How many sandboxes will move.
    moving: usize,
    /// Names of those that have to end there.
    staying: Vec<String>,
}

/// By the node's id.
type There = BTreeMap<Vec<u8>, Leaving>;

/// What leaves each of these nodes: all sandboxes are listed once, however many nodes there are.
async fn there(operator: &Operator, nodes: &[&v1::Node]) -> anyhow::Result<There> {
    let mut there: There = nodes.iter().map(|node| (node.id.clone(), Leaving::default())).collect();
    let mut page = Vec::new();
    loop {
        let request = v1::ListSandboxesRequest { page, ..Default::default() };
        let call = |mut client: RpcClient| {
            let request = request.clone();
            async move { client.list_sandboxes(request).await }
        };
        let answer = operator.call(call).await?;
        add(&mut there, &answer.sandboxes);
        if answer.next_page.is_empty() {
            return Ok(there);
        }
        page = answer.next_page;
    }
}

fn add(there: &mut There, sandboxes: &[v1::Sandbox]) {
    for found in sandboxes.iter().filter(|found| found.desired().is_up()) {
        let Some(leaving) = there.get_mut(&found.node_id) else { continue };
        match found.spec.as_ref().map(v1::SandboxSpec::on_node_loss) {
            Some(v1::OnNodeLoss::Replace) => leaving.moving += 1,
            _ => leaving.staying.push(human::printable(&sandbox::name(found))),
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
        let mut there = There::from([1, 2].map(|node| (vec![node], Leaving::default())));
        add(&mut there, &all);
        let of = |moving, staying: &[&str]| {
            let staying = staying.iter().map(|name| (*name).to_owned()).collect();
            Leaving { moving, staying }
        };
        let wanted = [(vec![1], of(1, &["a"])), (vec![2], of(1, &[]))];
        assert_eq!(there, There::from(wanted));
    }
}
