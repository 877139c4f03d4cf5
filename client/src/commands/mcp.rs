//! `tow mcp`: the Model Context Protocol, by which coding agents use sandboxes and tools.

pub mod catalog;
pub mod gateway;
pub mod install;
#[doc(hidden)] // internal
pub mod login;
mod reaper;
pub mod serve;

use clap::{Args, Subcommand};

use crate::args::CheckWords;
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
    /// Offer tools with which an agent finds and calls the servers of the catalog
    Gateway(Box<gateway::GatewayArgs>),
    /// Manage the gateway's catalog of servers and services
    Catalog(catalog::CatalogArgs),
    /// Sign in to a remote server of the catalog with a browser, or list your sign-ins
    Login(login::LoginArgs),
    /// Sign out of a remote server, and revoke its tokens
    Logout(login::LogoutArgs),
    /// Dispose of the sandboxes on standard input once it ends; started by `tow mcp serve`
    #[command(hide = true)]
    Reap,
}

pub(super) async fn run(
    args: McpArgs,
    branch: Option<String>,
    check: CheckWords,
    env: &Env,
) -> Outcome {
    match args.verb {
        McpVerb::Serve(args) => serve::run(*args, branch, env).await,
        McpVerb::Gateway(args) => gateway::run(*args, env).await,
        McpVerb::Catalog(args) => catalog::run(args, env).await,
        McpVerb::Login(args) => login::run(args, env).await,
        McpVerb::Logout(args) => login::logout(args, env).await,
        McpVerb::Reap => reaper::run(env).await,
        McpVerb::Install(args) => install::run(&args, check, env),
    }
}
