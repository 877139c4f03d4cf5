//! `tow console`: opens the web console, or prints a credential for the HTTP API.

use clap::Args;
use serde::Serialize;
use towline_proto::limits::{LINK_LIFE, SESSION_LIFE};
use towline_sdk::{human, sessions};
use towline_workspace::cluster::{Cluster, Start};

use crate::browser;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Print the one-time link instead of opening it
    #[arg(long)]
    print_url: bool,
    /// Print a bearer token for the HTTP API, valid for 12 hours
    #[arg(long, conflicts_with = "print_url")]
    print_token: bool,
    /// Print the link or the token as JSON, and open nothing
    #[arg(long)]
    pub json: bool,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.console/1")]
struct ConsoleView<'a> {
    /// The base URL of the console and the API.
    url: &'a str,
    link: Option<&'a str>,
    token: Option<&'a str>,
    expires_in_s: u64,
}

pub(super) async fn run(args: ConsoleArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let url = cluster.http_url().await?.ok_or_else(|| {
        Failure::new("the cluster does not serve the console")
            .hint("an operator enables it with `[http] listen = …` in a member's configuration")
    })?;
    let url = human::printable(&url);

    let (secret, life) = if args.print_token {
        (cluster.create_session(None).await?, SESSION_LIFE)
    } else {
        (sessions::link(&url, &cluster.create_link().await?), LINK_LIFE)
    };

    if args.json {
        let link = if args.print_token { None } else { Some(secret.as_str()) };
        let token = if args.print_token { Some(secret.as_str()) } else { None };
        env.printer.view(&ConsoleView { url: &url, link, token, expires_in_s: life.as_secs() })?;
    } else if args.print_url || args.print_token {
        env.printer.answer(&secret)?;
    } else if let Err(error) = browser::open(&secret).await {
        env.printer.note(format!("{error:#}; open this link, which works once:"));
        env.printer.answer(&secret)?;
    } else {
        env.printer.note(format!("opening {url} in your browser"));
        env.printer.hint("if no page appears, `tow console --print-url` prints a link");
    }
    Ok(Exit::OK)
}
