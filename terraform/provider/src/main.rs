//! The Towline provider for OpenTofu and Terraform, on plugin protocol 6.
//!
//! `protocol` carries Terraform's calls to `provider`. Validation and planning are pure functions of
//! a `schema`, and only `removals` asks the cluster about a plan. `resources`, `data_sources` and
//! `join_token` call the cluster through an `operation`, which retries them until its timeout.

mod connection;
mod data_sources;
mod diagnostic;
mod join_token;
mod lifecycle;
mod lifted_limits;
mod login;
mod logout;
mod operation;
mod protocol;
mod provider;
#[cfg(test)]
mod reference;
mod removals;
mod resources;
mod schema;
mod value;

use std::io::{self, Write as _};
use std::process::ExitCode;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    if std::env::args_os().nth(1).is_some_and(|argument| argument == "--version") {
        let name = env!("CARGO_PKG_NAME");
        let version = env!("CARGO_PKG_VERSION");
        return Ok(writeln!(io::stdout(), "{name} {version}")?);
    }
    // Terraform starts the provider several times per command, so one thread keeps that cheap.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let served = runtime.block_on(protocol::serve(&provider::Provider::new()));
    // An interrupted image import may still be blocked in a read.
    runtime.shutdown_background();
    served
}
