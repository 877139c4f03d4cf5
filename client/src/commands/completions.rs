//! `tow completions`: prints a script that makes a shell ask `tow` for completions.

use std::io::Write as _;

use anyhow::Context as _;
use clap::Args;
use clap_complete::Shell;
use clap_complete::env::Shells;

use crate::args::COMPLETE_VARIABLE;
use crate::error::{Exit, Outcome};

/// Arguments of `tow completions`.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: Shell,
}

pub(super) fn run(args: &CompletionsArgs) -> Outcome {
    let shells = Shells::builtins();
    let shell = shells.completer(&args.shell.to_string()).context("this shell is not supported")?;
    let mut script = Vec::new();
    shell.write_registration(COMPLETE_VARIABLE, "tow", "tow", "tow", &mut script)?;
    if args.shell == Shell::Zsh {
        // zsh runs a file from `fpath` as the first completion, which would otherwise offer nothing.
        script.extend(b"[[ $funcstack[1] != _tow ]] || _clap_dynamic_completer_tow\n");
    }
    std::io::stdout().lock().write_all(&script)?;
    Ok(Exit::OK)
}
