//! `tow daemon`: the background process that owns the connections to nodes. `tow` starts it on demand.

use clap::Args;

use crate::env::Env;
use crate::error::{Exit, Outcome};

/// Arguments of `tow daemon`.
#[derive(Debug, Args)]
pub struct DaemonArgs {}

pub(super) async fn run(_: DaemonArgs, _: &Env) -> Outcome {
    towline_daemon::run().await?;
    Ok(Exit::OK)
}
