//! `tow logs`: prints the output of one of a sandbox's commands, and its blocked connections.

use crate::env::Env;
use crate::error::Outcome;
pub use crate::logs::LogsArgs;

pub(super) async fn run(args: LogsArgs, env: &Env) -> Outcome {
    crate::logs::print(args, env).await
}
