//! The transport of the MCP server and the gateway: standard input and output, or HTTP.
//! `import` has the steps that add servers to the catalog.

pub(crate) mod import;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use tokio::net::TcpListener;
use towline_mcp::CancellationToken;
use towline_mcp::handler::Handler;
use towline_mcp::transport::{self, Token};
use towline_sdk::{config, env_vars, small_file};
use towline_workspace::signal::Termination;

use crate::env::Env;
use crate::error::Failure;

/// Flags that select the transport.
#[derive(Debug, Clone, Args)]
pub struct ListenArgs {
    /// Serve HTTP on this loopback port instead of standard input and output; 0 selects a free one
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = loopback)]
    pub listen: Option<SocketAddr>,
    /// File with the bearer token for --listen, created if missing [default: mcp-token in the state
    /// directory]
    #[arg(long, value_name = "FILE", requires = "listen")]
    pub token_file: Option<PathBuf>,
}

/// The error for a value of `--listen`.
#[derive(Debug, thiserror::Error)]
#[error("expected PORT, 127.0.0.1:PORT or [::1]:PORT; the server listens only on loopback")]
struct NotLoopback;

fn loopback(text: &str) -> Result<SocketAddr, NotLoopback> {
    let port = text.strip_prefix("localhost:").unwrap_or(text).parse::<u16>();
    let address: Result<SocketAddr, _> =
        port.map(|port| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| text.parse());
    match address {
        Ok(address)
            if address.ip() == Ipv4Addr::LOCALHOST || address.ip() == Ipv6Addr::LOCALHOST =>
        {
            Ok(address)
        }
        _ => Err(NotLoopback),
    }
}

/// Serves `handler` until its client leaves or a signal arrives, and runs `answers` to its end.
pub(crate) async fn serve<T>(
    args: &ListenArgs,
    handler: Handler,
    answers: impl Future<Output = T>,
    env: &Env,
) -> anyhow::Result<T> {
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let stop = CancellationToken::new();
    let transport = Box::pin(async {
        let Some(address) = args.listen else {
            env.printer.hint("serving MCP on standard input; `tow mcp install` sets up a client");
            return Ok(transport::stdio(handler, stop.clone()).await?);
        };

        let file = match &args.token_file {
            Some(file) => std::path::absolute(file)?,
            None => env_vars::state_dir()?.join("mcp-token"),
        };
        let token = token(&file)
            .with_context(|| format!("could not use the token file `{}`", file.display()))?;

        let listener = TcpListener::bind(address).await.map_err(|error| {
            let failure = Failure::new(format!("could not listen on {address}"));
            failure.hint("`--listen 0` selects a free port").because(error)
        })?;
        env.printer.answer(format!("http://{}{}", listener.local_addr()?, transport::PATH))?;
        env.printer.note(format!("the bearer token is in `{}`", file.display()));
        let listener = transport::without_delay(listener);
        anyhow::Ok(transport::http(listener, handler, Some(token), stop.clone()).await?)
    });

    let mut both = Box::pin(async { tokio::join!(transport, answers) });
    // The first signal stops the transport, and starts the clean-up. MCP clients send several signals
    // in a row, so only a further ctrl-c abandons it.
    let (served, answered) = loop {
        match signals.or(&mut both).await {
            Ok(done) => break done,
            Err(towline_proto::signal::INT) if stop.is_cancelled() => {
                let failure = Failure::new("interrupted while cleaning up");
                return Err(failure.hint("`tow ls` lists what remains").into());
            }
            Err(_) => stop.cancel(),
        }
    };
    served.map(|()| answered)
}

/// Reads the token, or stores a new one if the file is missing.
fn token(file: &Path) -> anyhow::Result<Token> {
    match small_file::read_config(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let token = Token::generate();
            config::write_private(file, format!("{}\n", token.expose()).as_bytes())?;
            Ok(token)
        }
        text => Ok(Token::parse(&text?)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_is_accepted() {
        for text in ["80", "localhost:80", "127.0.0.1:80", "[::1]:80"] {
            assert_eq!(loopback(text).unwrap().port(), 80);
        }
        for text in ["", ":80", "0.0.0.0:80", "[::]:80", "192.0.2.1:80", "host.example:80"] {
            assert!(loopback(text).is_err(), "{text}");
        }
    }
}
