//! `tow node drain`: starts a drain and shows its progress.
//!
//! The control plane drains the nodes even if the client disconnects. It moves sandboxes a few at a
//! time, and waits for those that cannot move to stop.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use towline_diagnosis::drain::{self, Plan, Staying};
use towline_proto::v1;
use towline_sdk::admin::DrainOptions;
use towline_sdk::views::stranded_copies;
use towline_sdk::{Admin, human, sandboxes};
use towline_workspace::{parse, sandbox};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::json as output;
use crate::output::storage;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `tow node drain`.
#[derive(Debug, Args)]
pub struct NodeDrainArgs {
    /// Node names, as shown by `tow node ls`
    #[arg(value_name = "NAME", required_unless_present = "pool", conflicts_with = "pool")]
    pub names: Vec<String>,
    /// Drain all nodes that are currently in this pool
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Maximum number of sandboxes to move concurrently
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub at_once: u32,
    /// Stop sandboxes that cannot move after this time, for example 1h [default: wait for them]
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub stop_after: Option<u64>,
    /// Show which sandboxes would move, and why others would stay, without draining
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
    waits_for: Vec<&'a str>,
    stays: &'a [Staying],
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
    let (nodes, others): (Vec<_>, Vec<_>) =
        admin.list_nodes().await?.into_iter().partition(|node| match &args.pool {
            Some(pool) => node.pool == *pool,
            None => args.names.contains(&node.name),
        });
    let missing = args.names.iter().find(|name| !nodes.iter().any(|node| node.name == **name));
    if let Some(name) = missing {
        let text = format!("there is no node `{}`", human::printable(name));
        return Err(Failure::new(text).hint("`tow node ls` lists them").into());
    }

    let all = admin.list_sandboxes().await?;
    let plans = drain::plans(&nodes, &others, &all, &drain::of_finished_jobs(admin, &all).await?);
    for (node, Plan { moving, stays }) in nodes.iter().zip(plans) {
        let running = stays.iter().filter(|staying| staying.running);
        let waits_for: Vec<&str> = running.map(|staying| staying.name.as_str()).collect();
        let moves = moving.len();
        if args.json {
            env.printer.view(&PlanView { name: &node.name, moves, waits_for, stays: &stays })?;
            continue;
        }

        let waits = match waits_for.as_slice() {
            [] => String::new(),
            names => format!("; waits for {}", names.join(", ")),
        };
        let name = human::printable(&node.name);
        env.printer.answer(format!("{name}: {moves} move, {} at a time{waits}", args.at_once))?;
        stays.iter().try_for_each(|staying| env.printer.answer(format!("  {staying}")))?;
    }
    Ok(Exit::OK)
}

async fn until_drained(
    admin: &Admin,
    which: &[v1::Node],
    args: &NodeDrainArgs,
    env: &Env,
) -> anyhow::Result<Vec<v1::Node>> {
    let mut progress = env.printer.progress("draining");
    let mut may_hint = args.stop_after.is_none();
    let mut printed_lines = BTreeSet::new();
    // A node may be uncordoned again while others are still draining.
    let mut drained = BTreeSet::new();
    loop {
        // List the nodes before the sandboxes. In the other order, a sandbox whose move ends between
        // the two requests would seem to stay on a node that has finished.
        let (nodes, others): (Vec<_>, Vec<_>) = (admin.list_nodes().await?.into_iter())
            .partition(|node| which.iter().any(|it| it.id == node.id));
        let mut remaining = nodes.clone();
        remaining.retain(|node| !drained.contains(&node.id));
        if !remaining.is_empty() && remaining.iter().all(|node| node.drain.is_none()) {
            let names =
                remaining.iter().map(|node| human::printable(&node.name)).collect::<Vec<_>>();
            let text = format!("uncordoned before the drain finished: {}", names.join(", "));
            return Err(Failure::new(text).hint("`tow node drain` restarts the drain").into());
        }

        let all = admin.list_sandboxes().await?;
        let of_finished_jobs = drain::of_finished_jobs(admin, &all).await?;
        let plans = drain::plans(&remaining, &others, &all, &of_finished_jobs);
        let moving: Vec<_> = plans.iter().flat_map(|plan| &plan.moving).collect();
        let stays: Vec<_> = plans.iter().flat_map(|plan| &plan.stays).collect();
        let waited_for = stays.iter().filter(|staying| staying.running).count();

        // Print each piece of news once, above the progress line.
        let mut news: Vec<String> =
            moving.iter().filter_map(|sandbox| describe_move(sandbox)).collect();
        news.extend(stays.iter().map(ToString::to_string));
        news.retain(|line| !env.printer.quiet() && printed_lines.insert(line.clone()));
        let hints = may_hint && waited_for > 0;
        if hints || !news.is_empty() {
            // The progress line must not be overwritten.
            drop(progress);
            news.iter().for_each(|line| env.printer.note(line));
            if hints {
                may_hint = false;
                env.printer.hint(
                    "`--stop-after 1h` stops them after an hour; Ctrl-C does not cancel the drain",
                );
            }
            progress = env.printer.progress("draining");
        }

        // With no sandbox left to wait for, data that has no other copy can still block the drain.
        let is_quiet = moving.is_empty() && waited_for == 0;
        if is_quiet && let Some(text) = remaining.iter().find_map(stranded_copies) {
            let hint = "the drain continues once another node has room; to give them up, remove \
                        them, or stop the node agent and run `tow node lost`";
            return Err(Failure::new(text).hint(hint).into());
        }

        drained.extend(remaining.into_iter().filter(output::is_drained).map(|node| node.id));
        if nodes.iter().all(|node| drained.contains(&node.id)) {
            return Ok(nodes);
        }

        let current = moving.iter().find(|sandbox| sandbox.relocation().is_some());
        let current = current.map(|sandbox| format!("; {}", sandboxes::describe(sandbox)));
        let counts = format!("{} to move, {waited_for} to stop", moving.len());
        progress.set(format!("draining: {counts}{}", current.unwrap_or_default()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes a move that has begun, or the failure of the latest attempt.
fn describe_move(sandbox: &v1::Sandbox) -> Option<String> {
    let name = sandbox::name(sandbox);
    match sandbox.relocation() {
        Some(moving) if moving.restore_id.is_empty() => {
            Some(format!("moving {name} to node {}", human::printable(&moving.node_name)))
        }
        _ => storage::problem(sandbox).map(|problem| format!("{name}: {problem}")),
    }
}

async fn nodes(admin: &Admin, wanted: impl Fn(&v1::Node) -> bool) -> anyhow::Result<Vec<v1::Node>> {
    let mut nodes = admin.list_nodes().await?;
    nodes.retain(wanted);
    Ok(nodes)
}
