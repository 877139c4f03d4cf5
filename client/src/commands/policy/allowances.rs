//! `tow policy allow` and `revoke`: change the destinations of one sandbox.

use clap::Args;
use towline_policy::Pattern;
use towline_sdk::human;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{access, parse, sandbox, select};

use crate::allowances::{grant, print};
use crate::env::Env;
use crate::error::Failure;

#[derive(Debug, Args)]
pub(super) struct AllowArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "SANDBOX")]
    sandbox: String,
    /// Host, `*.domain`, address or range, with an optional port
    #[arg(value_name = "HOST", value_parser = Pattern::parse)]
    host: Pattern,
    /// End the allowance after this long, for example 1h
    #[arg(long = "for", value_name = "DURATION", value_parser = parse::timeout_s)]
    ttl: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct RevokeArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "SANDBOX")]
    sandbox: String,
    /// The destination as `tow why` lists it
    #[arg(value_name = "HOST", value_parser = Pattern::parse)]
    host: Pattern,
}

pub(super) async fn allow(args: AllowArgs, env: &Env) -> anyhow::Result<()> {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let host = args.host.to_string();
    if args.sandbox == select::CURRENT && select::is_sandbox(&cluster, &host).await? {
        let failure =
            Failure::usage(format!("`{host}` is a sandbox, and the destination is missing"));
        return Err(failure.hint(format!("`tow policy allow {host} HOST`")).into());
    }

    let sandbox = sandbox::find(&cluster, &args.sandbox).await?;
    grant(&cluster, &sandbox, &args.host, args.ttl.unwrap_or(0), env).await
}

pub(super) async fn revoke(args: RevokeArgs, env: &Env) -> anyhow::Result<()> {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = sandbox::find(&cluster, &args.sandbox).await?;
    let pattern = args.host.to_string();
    let current: Vec<String> = access::allowances(&sandbox).map(|it| it.pattern).collect();
    if !current.contains(&pattern) {
        let hint = if current.is_empty() {
            "it has none; `tow policy apply` changes its policy".into()
        } else {
            format!("it has {}", human::excerpt(&current.join(", ")))
        };
        let text = format!("sandbox {} has no allowance for {pattern}", sandbox::name(&sandbox));
        return Err(Failure::new(text).hint(hint).into());
    }

    print(&cluster.remove_allowance(&sandbox, &pattern).await?, &format!("revoked {pattern}"), env)
}
