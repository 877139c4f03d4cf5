//! Small command trees for `tow exec` and `tow run`, which scripts and coding agents call all the time.
//!
//! Building the tree of all commands takes longer than a short command's other work. A small tree has
//! only the global options and one command. It is used only for a line that it accepts: help and
//! errors come from the whole tree.

use clap::{Args, Command};

use super::conventions;
use crate::args::{AddedFlags, RunArgs};
use crate::commands::exec::ExecArgs;

/// The global options of `Cli`, whose own definition includes all commands.
#[derive(Args)]
struct GlobalOptions {
    #[arg(short, long, global = true)]
    verbose: bool,
    #[arg(short, long, global = true)]
    quiet: bool,
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
}

/// Returns the small tree of a command, if it has one.
pub(super) fn tree(name: &str) -> Option<Command> {
    let command = match name {
        "exec" => ExecArgs::augment_args(Command::new("exec")),
        "run" => RunArgs::augment_args(Command::new("run")).arg(AddedFlags::job()),
        _ => return None,
    };

    let root = Command::new("tow").version(env!("CARGO_PKG_VERSION")).propagate_version(true);
    let root = GlobalOptions::augment_args(root.disable_help_subcommand(true));
    Some(conventions::apply(root.subcommand(command)))
}

#[cfg(test)]
mod tests;
