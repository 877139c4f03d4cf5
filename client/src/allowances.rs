//! Adds an allowance to a sandbox, and prints a change of its allowances.

use towline_policy::Pattern;
use towline_proto::v1;
use towline_sdk::human;
use towline_workspace::cluster::Cluster;
use towline_workspace::{access, sandbox};

use crate::env::Env;
use crate::output::json;

/// Adds an allowance and prints it. A `ttl_s` of 0 means permanent.
pub(crate) async fn grant(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    pattern: &Pattern,
    ttl_s: u64,
    env: &Env,
) -> anyhow::Result<()> {
    let changed = access::allow(cluster, sandbox, pattern, ttl_s, &env.printer).await?;
    let until = match ttl_s {
        0 => "until it is revoked".into(),
        seconds => format!("for {}", human::timeout(seconds)),
    };
    print(&changed, &format!("allowed {pattern} {until}"), env)
}

pub(crate) fn print(changed: &v1::Sandbox, change: &str, env: &Env) -> anyhow::Result<()> {
    env.printer.result(&json::sandbox(changed), format!("{}: {change}", sandbox::name(changed)))?;
    Ok(())
}
