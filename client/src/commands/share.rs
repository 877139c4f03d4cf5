//! `tow share`: creates, lists and revokes previews of sandboxes' ports.

use std::time::Duration;

use clap::{Args, Subcommand};
use towline_proto::ids::ShareId;
use towline_proto::v1;
use towline_sdk::views::ShareView;
use towline_sdk::{human, ids, shares};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{parse, sandbox, select};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow share`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct ShareArgs {
    #[command(subcommand)]
    verb: Option<ShareVerb>,
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME", required = true)]
    sandbox: Option<String>,
    /// Port of an HTTP server in the sandbox
    #[arg(value_name = "PORT", required = true, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Time after which the URL stops working, at most 30 days [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    ttl: Option<u64>,
    /// Let anybody open the URL without a token, if the operator allows that
    #[arg(long)]
    public: bool,
    /// Send the preview's host name in `Host`, for a server that builds absolute URLs
    #[arg(long)]
    keep_host: bool,
    /// Print one JSON object per preview
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
enum ShareVerb {
    /// List previews, without their tokens
    Ls {
        /// Name or ID of a sandbox [default: all sandboxes]
        #[arg(value_name = "NAME")]
        sandbox: Option<String>,
    },
    /// Revoke previews, and close their connections
    Rm {
        /// IDs of previews, or ports whose previews to revoke
        #[arg(value_name = "ID|PORT", value_parser = parse_selector)]
        previews: Vec<Selector>,
        /// The sandbox that the ports belong to [default: this folder's]
        #[arg(long, value_name = "NAME")]
        sandbox: Option<String>,
    },
}

#[derive(Debug, Clone)]
enum Selector {
    /// An id, or its start.
    Id(String),
    Port(u16),
}

fn parse_selector(text: &str) -> Result<Selector, String> {
    if text.parse::<ShareId>().is_ok() || ids::is_shortened(text, ShareId::PREFIX) {
        return Ok(Selector::Id(text.to_owned()));
    }
    match text.parse() {
        Ok(port) if port != 0 => Ok(Selector::Port(port)),
        _ => Err("expected a port, or an ID from `tow share ls`".into()),
    }
}

pub(super) async fn run(args: ShareArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    match &args.verb {
        None => create(&cluster, &args, env).await?,
        Some(ShareVerb::Ls { sandbox }) => {
            list(&cluster, sandbox.as_deref(), env).await?;
        }
        Some(ShareVerb::Rm { previews, sandbox }) => {
            remove(&cluster, previews, sandbox.as_deref(), env).await?;
        }
    }
    Ok(Exit::OK)
}

async fn create(cluster: &Cluster, args: &ShareArgs, env: &Env) -> anyhow::Result<()> {
    let sandbox =
        sandbox::find(cluster, args.sandbox.as_deref().unwrap_or(select::CURRENT)).await?;
    let ingress = cluster.ingress().await?;
    let port = args.port.unwrap_or_default();
    let ttl = args.ttl.map(Duration::from_secs);
    let options = shares::ShareOptions { public: args.public, ttl, keep_host: args.keep_host };
    let share = cluster.create_share_with(&sandbox, port, options).await?;
    let view = ShareView::created(&sandbox, share, &ingress);
    env.printer.result(&view, view.url.as_deref().unwrap_or_default())?;

    let who = if ingress.api_url.starts_with("http:") {
        "the URL works only on the machine that runs the cluster"
    } else if view.public {
        "anybody can open the URL"
    } else {
        "anybody who has the URL can open it"
    };
    let expires = view.expires_ms.map(human::until).unwrap_or_default();
    env.printer.hint(format!("{who}; it expires {expires}, or with `tow share rm {}`", view.id));
    Ok(())
}

/// Returns the sandbox with this name, or all of the caller's.
async fn sandboxes(cluster: &Cluster, name: Option<&str>) -> anyhow::Result<Vec<v1::Sandbox>> {
    Ok(match name {
        Some(name) => vec![sandbox::find(cluster, name).await?],
        None => cluster.list_sandboxes(None).await?,
    })
}

async fn list(cluster: &Cluster, name: Option<&str>, env: &Env) -> anyhow::Result<()> {
    let all = sandboxes(cluster, name).await?;
    let ingress = cluster.find_ingress().await?;
    let mut views = all.iter().flat_map(|sandbox| ShareView::all(sandbox, ingress.as_ref()));
    if env.printer.json() {
        return Ok(views.try_for_each(|view| env.printer.view(&view))?);
    }

    let heading = ["ID", "SANDBOX", "PORT", "ACCESS", "EXPIRES", "URL"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(views.map(|view| {
        vec![
            view.id,
            view.sandbox,
            view.port.map_or("E2B API".into(), |port| port.to_string()),
            if view.public { "public" } else { "token" }.into(),
            view.expires_ms.map_or("-".into(), human::until),
            view.url.unwrap_or("-".into()),
        ]
    }));
    Ok(env.printer.answer_lines(&human::table(&rows))?)
}

async fn remove(
    cluster: &Cluster,
    selectors: &[Selector],
    name: Option<&str>,
    env: &Env,
) -> anyhow::Result<()> {
    const HINT: &str = "`tow share ls` lists the previews";
    if selectors.is_empty() {
        return Err(Failure::usage("name a preview by its ID or its port").hint(HINT).into());
    }

    // Nothing is revoked if any of the arguments is wrong.
    let mut chosen: Vec<(v1::Sandbox, v1::Share)> = Vec::new();
    for selector in selectors {
        let (name, description) = match selector {
            Selector::Id(id) => (name, format!("`{}`", human::printable(id))),
            Selector::Port(port) => (name.or(Some(select::CURRENT)), format!("of port {port}")),
        };

        let mut previews = Vec::new();
        for sandbox in sandboxes(cluster, name).await? {
            previews.extend(shares::unexpired(&sandbox).map(|it| (sandbox.clone(), it.clone())));
        }
        match selector {
            Selector::Id(start) => {
                let only =
                    ids::complete(start, previews, |(_, it)| ids::id_text::<ShareId>(&it.id))?;
                previews = Vec::from_iter(only);
            }
            Selector::Port(port) => previews.retain(|(_, share)| share.port == u32::from(*port)),
        }

        if previews.is_empty() {
            return Err(Failure::new(format!("there is no preview {description}"))
                .hint(HINT)
                .into());
        }
        for (sandbox, share) in previews {
            if !chosen.iter().any(|(_, other)| other.id == share.id) {
                chosen.push((sandbox, share));
            }
        }
    }

    for (sandbox, share) in &chosen {
        cluster.delete_share(sandbox, &share.id).await?;
        let view = ShareView::new(sandbox, share, None);
        env.printer.result(&view, format!("revoked {}", view.id))?;
    }
    Ok(())
}
