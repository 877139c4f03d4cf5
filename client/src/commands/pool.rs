//! `tow pool`: manages pools, the groups of nodes reserved for sandboxes that request them.

use clap::{Args, Subcommand};
use towline_proto::labels;
use towline_proto::usage::{format_money, parse_money};
use towline_proto::v1::{Isolation, PoolSpec, Prices};
use towline_sdk::admin::{Expect, Object};
use towline_sdk::views::{PoolView, PricesView};
use towline_sdk::{Admin, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{parse, spec};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::gpus::insert_column;

/// Subcommands of `tow pool`.
#[derive(Debug, Subcommand)]
pub enum PoolVerb {
    /// List pools with their resources and desired sizes
    Ls(PoolLsArgs),
    /// Create a pool; nodes join it by naming it in their configuration
    Create(PoolSetArgs),
    /// Change a pool; settings that are not given stay unchanged
    Set(PoolSetArgs),
    /// Remove a pool that has no sandboxes; its nodes are not removed
    Rm(PoolRmArgs),
}

/// Arguments of `tow pool ls`.
#[derive(Debug, Args)]
pub struct PoolLsArgs {
    /// Print one JSON object per pool
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow pool create` and `set`.
#[derive(Debug, Args)]
pub struct PoolSetArgs {
    /// Name of the pool
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Minimum number of nodes
    #[arg(long, value_name = "N")]
    pub min: Option<u32>,
    /// Maximum number of nodes, which turns autoscaling on; `none` turns it off
    #[arg(long, value_name = "N", value_parser = parse::count_or_none)]
    pub max: Option<u64>,
    /// Release nodes that have been empty for this long, or `never`
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub idle_timeout: Option<u64>,
    /// Label all nodes of the pool with KEY=VALUE, or remove a label with KEY-
    #[arg(long = "label", value_name = "LABEL")]
    pub labels: Vec<String>,
    /// Run sandboxes that request no pool in this one
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub default: Option<bool>,
    /// `vm`, or `process` for machines without KVM: each node then serves one project
    #[arg(long, value_name = "KIND", value_parser = spec::isolation)]
    isolation: Option<Isolation>,
    #[command(flatten)]
    prices: PriceArgs,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// The prices of a pool, in millionths.
#[derive(Debug, Default, PartialEq, Args)]
struct PriceArgs {
    /// Price of one CPU for an hour, such as 0.04
    #[arg(long = "cpu-price", value_name = "AMOUNT", value_parser = parse_money)]
    cpu: Option<u64>,
    /// Price of one GiB of memory for an hour
    #[arg(long = "memory-price", value_name = "AMOUNT", value_parser = parse_money)]
    memory: Option<u64>,
    /// Price of one GPU for an hour
    #[arg(long = "gpu-price", value_name = "AMOUNT", value_parser = parse_money)]
    gpu: Option<u64>,
    /// Price of one GiB of a sandbox's disk for a month
    #[arg(long = "storage-price", value_name = "AMOUNT", value_parser = parse_money)]
    storage: Option<u64>,
}

impl PriceArgs {
    /// Returns a pool's prices with the given ones, or `None` if all are 0.
    fn applied_to(&self, before: Option<Prices>) -> Option<Prices> {
        let before = before.unwrap_or_default();
        let prices = Prices {
            cpu_hour_micros: self.cpu.unwrap_or(before.cpu_hour_micros),
            memory_gib_hour_micros: self.memory.unwrap_or(before.memory_gib_hour_micros),
            gpu_hour_micros: self.gpu.unwrap_or(before.gpu_hour_micros),
            storage_gib_month_micros: self.storage.unwrap_or(before.storage_gib_month_micros),
        };
        Some(prices).filter(|prices| *prices != Prices::default())
    }
}

/// Arguments of `tow pool rm`.
#[derive(Debug, Args)]
pub struct PoolRmArgs {
    /// Name of the pool
    #[arg(value_name = "NAME")]
    pub name: String,
    #[command(flatten)]
    operator: OperatorArgs,
}

impl PoolVerb {
    pub(crate) fn json(&self) -> bool {
        matches!(self, Self::Ls(PoolLsArgs { json: true }))
    }
}

impl PoolSetArgs {
    /// Returns `spec` with the given settings. The control plane validates the result.
    fn applied_to(&self, mut spec: PoolSpec) -> PoolSpec {
        match self.max {
            // `--max none` turns autoscaling off, together with its other settings.
            Some(u64::MAX) => {
                spec.min_size = 0;
                spec.max_size = None;
                spec.idle_timeout_s = 0;
            }
            Some(max) => spec.max_size = Some(u32::try_from(max).unwrap_or(u32::MAX)),
            None => {}
        }
        spec.min_size = self.min.unwrap_or(spec.min_size);
        spec.idle_timeout_s = self.idle_timeout.unwrap_or(spec.idle_timeout_s);
        spec.is_default = self.default.unwrap_or(spec.is_default);
        spec.prices = self.prices.applied_to(spec.prices);
        match self.isolation {
            Some(Isolation::Process) => spec.set_isolation(Isolation::Process),
            Some(_) => spec.set_isolation(Isolation::Unspecified),
            None => {}
        }

        for label in &self.labels {
            if let Some(key) = label.strip_suffix('-').filter(|key| !key.contains('=')) {
                spec.labels.retain(|old| labels::key(old) != key);
            } else {
                spec.labels.retain(|old| labels::key(old) != labels::key(label));
                spec.labels.push(label.clone());
            }
        }
        spec
    }
}

pub(super) async fn run(verb: PoolVerb, env: &Env) -> Outcome {
    match verb {
        PoolVerb::Ls(_) => list(env).await?,
        PoolVerb::Create(args) => create(&args, env).await?,
        PoolVerb::Set(args) => set(&args, env).await?,
        PoolVerb::Rm(args) => remove(&args, env).await?,
    }
    Ok(Exit::OK)
}

async fn put(
    admin: &Admin,
    name: &str,
    spec: PoolSpec,
    expect: Expect,
) -> anyhow::Result<Object<PoolSpec>> {
    let PoolSpec { prices, isolation, .. } = spec;
    let stored = admin.put(name, spec, expect).await?;

    // An older control plane drops the fields that it does not know, without an error.
    if stored.spec.prices != prices || stored.spec.isolation != isolation {
        let lost = if stored.spec.isolation == isolation { "prices" } else { "isolation" };
        let text =
            format!("pool `{name}` was saved without its {lost}: the control plane is too old");
        return Err(Failure::new(text).hint("upgrade it, then use `tow pool set`").into());
    }
    Ok(stored)
}

async fn create(args: &PoolSetArgs, env: &Env) -> anyhow::Result<()> {
    let admin = args.operator.connect(env).await?;
    let pool =
        put(&admin, &args.name, args.applied_to(PoolSpec::default()), Expect::Absent).await?;
    if pool.spec.max_size.is_some() && args.idle_timeout.is_none() {
        env.printer.caveat("the pool only grows: `--release-after 10m` lets it shrink again");
    }
    Ok(())
}

async fn set(args: &PoolSetArgs, env: &Env) -> anyhow::Result<()> {
    let PoolSetArgs { min, max, idle_timeout, default, .. } = args;
    if min.is_none()
        && max.is_none()
        && idle_timeout.is_none()
        && default.is_none()
        && args.isolation.is_none()
        && args.labels.is_empty()
        && args.prices == PriceArgs::default()
    {
        let text = "specify at least one of --min, --max, --release-after, --label, --default, --isolation and the prices";
        return Err(Failure::usage(text).into());
    }

    let admin = args.operator.connect(env).await?;
    let pool = admin.get::<PoolSpec>(&args.name).await?.ok_or_else(|| no_pool(&args.name))?;
    put(&admin, &args.name, args.applied_to(pool.spec), Expect::Version(pool.version)).await?;
    Ok(())
}

async fn remove(args: &PoolRmArgs, env: &Env) -> anyhow::Result<()> {
    let admin = args.operator.connect(env).await?;
    let pool = admin.get::<PoolSpec>(&args.name).await?.ok_or_else(|| no_pool(&args.name))?;
    let name = human::printable(&args.name);
    if pool.version == 0 {
        let text =
            format!("pool `{name}` exists only because nodes name it in their configuration");
        return Err(Failure::new(text).hint("change their `pool`, or remove the nodes").into());
    }

    admin.delete::<PoolSpec>(&args.name, Expect::Version(pool.version)).await?;
    if pool.status.size > 0 {
        env.printer
            .note(format!("`{name}` stays listed while nodes name it in their configuration"));
    }
    Ok(())
}

fn no_pool(name: &str) -> Failure {
    Failure::new(format!("there is no pool `{}`", human::printable(name)))
        .hint("`tow pool ls` lists the pools; `tow pool create` adds one")
}

async fn list(env: &Env) -> anyhow::Result<()> {
    let pools = Cluster::open(env, Start::UnlessDown).await?.list_pools().await?;
    if env.printer.json() {
        return Ok(pools.iter().try_for_each(|pool| env.printer.view(pool))?);
    }

    env.printer.answer_lines(&table(&pools))?;
    for pool in &pools {
        if let Some(message) = pool.autoscaling.as_ref().and_then(|it| it.message.as_ref()) {
            env.printer.note(human::printable(&format!("pool `{}`: {message}", pool.name)));
        }
    }
    Ok(())
}

fn table(pools: &[PoolView]) -> Vec<String> {
    let has_settings =
        pools.iter().any(|pool| pool.autoscaling.is_some() || !pool.labels.is_empty());
    let mut heading = vec!["POOL", "NODES", "OPEN", "CPUS", "MEMORY", "DISK"];
    if has_settings {
        heading.extend(["MIN", "MAX", "DESIRED", "WAITING", "IDLE TIMEOUT", "LABELS"]);
    }
    let mut rows = vec![heading.into_iter().map(str::to_owned).collect()];

    rows.extend(pools.iter().map(|pool| {
        let PoolView { name, reserved, capacity, .. } = pool;
        let mut row = vec![
            match name.as_str() {
                "" => "-".to_owned(),
                name if pool.is_default => format!("{name} (default)"),
                name => name.to_owned(),
            },
            pool.nodes.to_string(),
            pool.open_nodes.to_string(),
            format!("{} of {}", reserved.cpus, capacity.cpus),
            reserved_of_total(reserved.memory_mib, capacity.memory_mib),
            reserved_of_total(reserved.disk_mib, capacity.disk_mib),
        ];
        if has_settings {
            row.extend(settings(pool));
        }
        row
    }));

    let last = rows[0].len();
    insert_column(&mut rows, last, "PRICES", pools.iter().map(|pool| pool.prices.map(prices)));
    let isolations = pools.iter().map(|pool| match pool.isolation {
        "process" => Some("process, one project per node".to_owned()),
        _ => None,
    });
    let last = rows[0].len();
    insert_column(&mut rows, last, "ISOLATION", isolations);
    human::table(&rows)
}

fn prices(prices: PricesView) -> String {
    let all = [
        (prices.cpu_hour_micros, "CPU-hour"),
        (prices.memory_gib_hour_micros, "GiB-hour of memory"),
        (prices.gpu_hour_micros, "GPU-hour"),
        (prices.storage_gib_month_micros, "GiB-month of disk"),
    ];
    let set = all.into_iter().filter(|(micros, _)| *micros != 0);
    let set = set.map(|(micros, unit)| format!("{} per {unit}", format_money(micros)));
    set.collect::<Vec<_>>().join(", ")
}

fn reserved_of_total(reserved_mib: u64, total_mib: u64) -> String {
    format!("{} of {}", human::mib(reserved_mib), human::mib(total_mib))
}

fn settings(pool: &PoolView) -> Vec<String> {
    let mut cells = pool.autoscaling.as_ref().map_or_else(
        || vec!["-".to_owned(); 5],
        |it| {
            let numbers = [it.min_size, it.max_size, it.desired_size, it.waiting];
            let timeout = human::timeout(it.idle_timeout_s.unwrap_or(0));
            numbers.iter().map(u32::to_string).chain([timeout]).collect()
        },
    );
    cells.push(if pool.labels.is_empty() { "-".to_owned() } else { pool.labels.join(", ") });
    cells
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
