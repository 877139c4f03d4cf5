//! `tow mcp`: the Model Context Protocol, by which coding agents use sandboxes and tools.

pub mod install;
pub mod serve;
mod workspace;

use clap::{Args, Subcommand};

use crate::env::Env;
use crate::error::Outcome;

/// Arguments of `tow mcp`.
#[derive(Debug, Args)]
pub struct McpArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub verb: McpVerb,
}

/// The subcommands of `tow mcp`.
#[derive(Debug, Subcommand)]
pub enum McpVerb {
    /// Offer tools with which an agent creates and drives sandboxes
    Serve(Box<serve::ServeArgs>),
    /// Add the server to the configuration of an MCP client
    Install(install::InstallArgs),
}

pub(super) async fn run(args: McpArgs, env: &Env) -> Outcome {
    match args.verb {
        McpVerb::Serve(args) => Box::pin(serve::run(*args, env)).await,
        McpVerb::Install(args) => install::run(&args, env),
    }
}
