//! `tow version`: prints the client's version.

use clap::Args;
use serde::Serialize;

use crate::env::Env;
use crate::error::{Exit, Outcome};

/// Arguments of `tow version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.version/1")]
struct VersionView {
    tow: &'static str,
}

pub(super) fn run(_: &VersionArgs, env: &Env) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    env.printer.result(&VersionView { tow: version }, format!("tow {version}"))?;
    Ok(Exit::OK)
}
