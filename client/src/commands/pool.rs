//! `tow pool`: nodes that are kept for the sandboxes which ask for them.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use towline_proto::v1::{self, Capacity, NodeState};
use towline_sdk::human;

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json::capacity;

/// Verbs of `tow pool`.
#[derive(Debug, Subcommand)]
pub enum PoolVerb {
    /// List pools, and what their nodes have together
    Ls(PoolLsArgs),
}

/// Arguments of `tow pool ls`.
#[derive(Debug, Args)]
pub struct PoolLsArgs {
    /// Print an object per pool
    #[arg(long)]
    pub json: bool,
}

impl PoolVerb {
    pub(crate) fn json(&self) -> bool {
        let Self::Ls(args) = self;
        args.json
    }
}

/// What the nodes of a pool have together.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct Pool {
    nodes: usize,
    /// Those on which sandboxes are placed now.
    open: usize,
    capacity: Capacity,
    reserved: Capacity,
}

pub(super) async fn run(verb: PoolVerb, env: &Env) -> Outcome {
    let PoolVerb::Ls(_) = verb;
    let pools = pools(&super::node::all(env).await?);
    match env.printer.json() {
        true => pools.iter().try_for_each(|(name, it)| env.printer.object(&object(name, it)))?,
        false => table(&pools).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(Exit::OK)
}

fn pools(nodes: &[v1::Node]) -> BTreeMap<String, Pool> {
    let mut pools: BTreeMap<String, Pool> = BTreeMap::new();
    let add = |sum: &mut Capacity, more: Option<Capacity>| {
        let more = more.unwrap_or_default();
        sum.cpus = sum.cpus.saturating_add(more.cpus);
        sum.memory_mib = sum.memory_mib.saturating_add(more.memory_mib);
        sum.disk_mib = sum.disk_mib.saturating_add(more.disk_mib);
    };
    for node in nodes {
        let pool = pools.entry(node.pool.clone()).or_default();
        pool.nodes += 1;
        pool.open += usize::from(node.state() == NodeState::Ready && !node.cordoned);
        add(&mut pool.capacity, node.capacity);
        add(&mut pool.reserved, node.reserved);
    }
    pools
}

fn object(name: &str, pool: &Pool) -> Value {
    json!({
        "schema": "towline.pool/1",
        "name": name,
        "nodes": pool.nodes,
        "open_nodes": pool.open,
        "capacity": capacity(pool.capacity),
        "reserved": capacity(pool.reserved),
    })
}

fn table(pools: &BTreeMap<String, Pool>) -> Vec<String> {
    let heading = ["POOL", "NODES", "OPEN", "CPUS", "MEMORY", "DISK"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(pools.iter().map(|(name, pool)| {
        let (reserved, capacity) = (pool.reserved, pool.capacity);
        let of =
            |reserved: u64, all: u64| format!("{} of {}", human::mib(reserved), human::mib(all));
        vec![
            if name.is_empty() { "-".to_owned() } else { name.clone() },
            pool.nodes.to_string(),
            pool.open.to_string(),
            format!("{} of {}", reserved.cpus, capacity.cpus),
            of(reserved.memory_mib, capacity.memory_mib),
            of(reserved.disk_mib, capacity.disk_mib),
        ]
    }));
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_nodes_of_a_pool_have_is_added_up() {
        let node = |pool: &str, cordoned| v1::Node {
            pool: pool.into(),
            cordoned,
            state: NodeState::Ready.into(),
            capacity: Some(Capacity { cpus: 8, memory_mib: 16 << 10, disk_mib: 1 << 20 }),
            reserved: Some(Capacity { cpus: 2, memory_mib: 4 << 10, disk_mib: 20 << 10 }),
            ..v1::Node::default()
        };
        let pools = pools(&[node("gpu", false), node("", false), node("gpu", true)]);
        insta::assert_snapshot!(table(&pools).join("\n"), @r"
        POOL  NODES  OPEN  CPUS     MEMORY           DISK
        -     1      1     2 of 8   4 GiB of 16 GiB  20 GiB of 1 TiB
        gpu   2      1     4 of 16  8 GiB of 32 GiB  40 GiB of 2 TiB
        ");
    }
}
