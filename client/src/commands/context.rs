//! `tow context`: lists, selects and removes the configured clusters.

use clap::{Args, Subcommand};
use serde::Serialize;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::{human, login};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Subcommands of `tow context`.
#[derive(Debug, Subcommand)]
pub enum ContextVerb {
    /// List contexts; `*` marks the current one
    Ls(ContextLsArgs),
    /// Set the current context
    Use(ContextNameArgs),
    /// Remove a context and its local credentials; its sandboxes are not affected
    Rm(ContextNameArgs),
}

/// Arguments of `tow context ls`.
#[derive(Debug, Args)]
pub struct ContextLsArgs {
    /// Print one JSON object per context
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow context use` and `tow context rm`.
#[derive(Debug, Args)]
pub struct ContextNameArgs {
    /// Name of the context
    #[arg(value_name = "NAME")]
    pub name: String,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.context/1")]
struct ContextView<'a> {
    name: &'a str,
    current: bool,
    endpoint: &'a str,
    cluster_id: &'a str,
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
                return Err(Failure::new(
                    "the embedded cluster's context is removed only with its data",
                )
                .hint("`tow down` stops it")
                .into());
            }
            login::logout(&args.name)?;
            return Ok(Exit::OK);
        }
    }
    config.store()?;
    Ok(Exit::OK)
}

fn list(config: &Config, env: &Env) -> Outcome {
    let current = config.current.as_ref();
    if env.printer.json() {
        for (name, context) in &config.context {
            env.printer.view(&ContextView {
                name,
                current: current == Some(name),
                endpoint: &context.endpoint,
                cluster_id: &context.cluster_id,
            })?;
        }
        return Ok(Exit::OK);
    }

    let mut rows = vec![["", "NAME", "ENDPOINT", "CLUSTER"].map(str::to_owned).to_vec()];
    rows.extend(config.context.iter().map(|(name, context)| {
        let mark = if current == Some(name) { "*" } else { "" };
        vec![mark.into(), name.clone(), context.endpoint.clone(), context.cluster_id.clone()]
    }));
    env.printer.answer_lines(&human::table(&rows))?;
    Ok(Exit::OK)
}
