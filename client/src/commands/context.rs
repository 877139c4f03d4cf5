//! `tow context`: the clusters that this machine knows, and which one is meant.

use clap::{Args, Subcommand};
use serde_json::json;
use towline_sdk::config::{self, Config, EMBEDDED};
use towline_sdk::human;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Verbs of `tow context`.
#[derive(Debug, Subcommand)]
pub enum ContextVerb {
    /// List the clusters; the current one has a `*`
    Ls(ContextLsArgs),
    /// Use this cluster from now on
    Use(ContextNameArgs),
    /// Forget a cluster and this machine's key for it; its sandboxes stay there
    Rm(ContextNameArgs),
}

/// Arguments of `tow context ls`.
#[derive(Debug, Args)]
pub struct ContextLsArgs {
    /// Print an object per cluster
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow context use` and `tow context rm`.
#[derive(Debug, Args)]
pub struct ContextNameArgs {
    /// What the cluster is called here
    #[arg(value_name = "NAME")]
    pub name: String,
}

impl ContextVerb {
    pub(crate) fn json(&self) -> bool {
        matches!(self, Self::Ls(ContextLsArgs { json: true }))
    }
}

pub(super) fn run(verb: ContextVerb, env: &Env) -> Outcome {
    let mut config = Config::load()?;
    match verb {
        ContextVerb::Ls(_) => return list(&config, env),
        ContextVerb::Use(args) => {
            config.selected(Some(&args.name))?;
            config.current = Some(args.name);
        }
        ContextVerb::Rm(args) => {
            config.selected(Some(&args.name))?;
            if args.name == EMBEDDED {
                return Err(Failure::new("the embedded cluster's context goes with its data")
                    .hint("`tow down` stops it")
                    .into());
            }
            config.context.remove(&args.name);
            config.current = config.current.filter(|current| *current != args.name);
            // The configuration first: it never names files that are gone.
            config.store()?;
            let dir = config::login_dir(&args.name)?;
            return match std::fs::remove_dir_all(&dir) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    let text = format!("could not remove `{}`", dir.display());
                    Err(Failure::new(text).because(error).into())
                }
                _ => Ok(Exit::OK),
            };
        }
    }
    config.store()?;
    Ok(Exit::OK)
}

fn list(config: &Config, env: &Env) -> Outcome {
    let is_current = |name: &str| config.current.as_deref() == Some(name);
    if env.printer.json() {
        for (name, context) in &config.context {
            env.printer.object(&json!({
                "schema": "towline.context/1",
                "name": name,
                "current": is_current(name),
                "endpoint": context.endpoint,
                "cluster_id": context.cluster_id,
            }))?;
        }
        return Ok(Exit::OK);
    }
    let mut rows = vec![["", "NAME", "ENDPOINT", "CLUSTER"].map(str::to_owned).to_vec()];
    rows.extend(config.context.iter().map(|(name, context)| {
        let mark = if is_current(name) { "*" } else { "" };
        vec![mark.into(), name.clone(), context.endpoint.clone(), context.cluster_id.clone()]
    }));
    human::table(&rows).iter().try_for_each(|line| env.printer.answer(line))?;
    Ok(Exit::OK)
}
