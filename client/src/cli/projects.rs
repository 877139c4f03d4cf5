//! The flag `--project`, with which an operator runs a command in another project.
//!
//! A command does not read the flag. `Cluster::open` selects the project, and the SDK's handle then
//! acts only there. `rules.rs` lists the commands that do not get the flag, each with its reason.

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgMatches, Command};

use super::conventions::SANDBOX_COMMANDS;

/// The id of the flag.
pub(super) const FLAG: &str = "selected-project";

/// The commands that get the flag, besides those whose first argument is a sandbox.
pub(super) const SCOPED_COMMANDS: &[&str] = &[
    "access ls",
    "agent",
    "audit ls",
    "build",
    "checkpoint rm",
    "cp",
    "create",
    "disk ls",
    "disk put",
    "disk rm",
    "fan apply",
    "fan cancel",
    "fan diff",
    "fan logs",
    "fan ls",
    "fan rm",
    "fan show",
    "image attest",
    "image build-base",
    "image check",
    "image export",
    "image harden",
    "image import",
    "image ls",
    "image migrate",
    "image provenance",
    "image pull",
    "image push",
    "image rebase",
    "image sbom",
    "image scan",
    "image tag",
    "image verify",
    "images",
    "ls",
    "offer",
    "policy apply",
    "policy check",
    "policy ls",
    "policy rm",
    "policy show",
    "prune",
    "ps",
    "pull",
    "push",
    "quota ls",
    "restore",
    "run",
    "secret ls",
    "secret rm",
    "secret set",
    "service add",
    "service ls",
    "service rm",
    "share rm",
    "sync",
    "sync accept",
    "sync conflicts",
    "sync flush",
    "sync pause",
    "sync resolve",
    "sync resume",
    "sync status",
    "sync why",
    "token ls",
];

/// The flags that conflict with `--project`. `--stale` must work without a leader, but only the leader
/// can check a project.
const CONFLICTS: &[&str] = &["all_projects", "shared", "stale"];

/// Adds the flag to the command at `path`, if that acts in a project.
pub(super) fn add_flag(path: &str, command: Command) -> Command {
    let names_sandbox = SANDBOX_COMMANDS.iter().any(|(listed, _)| *listed == path);
    if !names_sandbox && !SCOPED_COMMANDS.contains(&path) {
        return command;
    }

    let help = match path {
        "prune" => "Prune only this project, including other users' sandboxes (operators)",
        _ => "Act in this project; only operators may name another than their own",
    };
    let ids = command.get_arguments().map(Arg::get_id);
    let flag = Arg::new(FLAG)
        .long("project")
        .value_name("PROJECT")
        .value_parser(NonEmptyStringValueParser::new())
        .conflicts_with_all(ids.filter(|id| CONFLICTS.contains(&id.as_str())))
        .help_heading(None)
        .help(help);
    command.arg(flag)
}

/// Returns the value of the flag.
pub(super) fn selected(matches: &ArgMatches) -> Option<String> {
    let nested = matches.subcommand().and_then(|(_, nested)| selected(nested));
    nested.or_else(|| matches.try_get_one::<String>(FLAG).ok()?.cloned())
}
