//! `tow pool`: lists pools, the groups of nodes reserved for sandboxes that request them.

use clap::{Args, Subcommand};
use towline_sdk::human;
use towline_sdk::views::PoolView;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};

/// Subcommands of `tow pool`.
#[derive(Debug, Subcommand)]
pub enum PoolVerb {
    /// List pools with their total and reserved resources
    Ls(PoolLsArgs),
}

/// Arguments of `tow pool ls`.
#[derive(Debug, Args)]
pub struct PoolLsArgs {
    /// Print one JSON object per pool
    #[arg(long)]
    pub json: bool,
}

impl PoolVerb {
    pub(crate) fn json(&self) -> bool {
        let Self::Ls(args) = self;
        args.json
    }
}

pub(super) async fn run(verb: PoolVerb, env: &Env) -> Outcome {
    let PoolVerb::Ls(_) = verb;
    let pools = Cluster::open(env, Start::UnlessDown).await?.list_pools().await?;
    match env.printer.json() {
        true => pools.iter().try_for_each(|pool| env.printer.view(pool))?,
        false => table(&pools).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(Exit::OK)
}

fn table(pools: &[PoolView]) -> Vec<String> {
    let heading = ["POOL", "NODES", "OPEN", "CPUS", "MEMORY", "DISK"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(pools.iter().map(|pool| {
        let PoolView { name, reserved, capacity, .. } = pool;
        let of =
            |reserved: u64, all: u64| format!("{} of {}", human::mib(reserved), human::mib(all));
        vec![
            if name.is_empty() { "-".to_owned() } else { name.clone() },
            pool.nodes.to_string(),
            pool.open_nodes.to_string(),
            format!("{} of {}", reserved.cpus, capacity.cpus),
            of(reserved.memory_mib, capacity.memory_mib),
            of(reserved.disk_mib, capacity.disk_mib),
        ]
    }));
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{self, Capacity, NodeState};

    use super::*;

    #[test]
    fn node_resources_are_summed_per_pool() {
        let node = |pool: &str, cordoned| v1::Node {
            pool: pool.into(),
            cordoned,
            state: NodeState::Ready.into(),
            capacity: Some(Capacity { cpus: 8, memory_mib: 16 << 10, disk_mib: 1 << 20 }),
            reserved: Some(Capacity { cpus: 2, memory_mib: 4 << 10, disk_mib: 20 << 10 }),
            ..v1::Node::default()
        };
        let pools = PoolView::aggregate(&[node("gpu", false), node("", false), node("gpu", true)]);
        insta::assert_snapshot!(table(&pools).join("\n"), @r"
        POOL  NODES  OPEN  CPUS     MEMORY           DISK
        -     1      1     2 of 8   4 GiB of 16 GiB  20 GiB of 1 TiB
        gpu   2      1     4 of 16  8 GiB of 32 GiB  40 GiB of 2 TiB
        ");
    }
}
