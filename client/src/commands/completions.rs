//! `tow completions`: prints a shell completion script.

use std::io::Write as _;

use clap::Args;
use clap_complete::Shell;

use crate::error::{Exit, Outcome};

/// Arguments of `tow completions`.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: Shell,
}

pub(super) fn run(args: &CompletionsArgs, mut command: clap::Command) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "tow", &mut script);
    std::io::stdout().lock().write_all(&script)?;
    Ok(Exit::OK)
}
