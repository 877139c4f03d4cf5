//! The flags whose released names are no longer shown, because they were confused with other flags.
//!
//! Each idea has one visible spelling. `--timeout` limits how long something runs, `--ttl` how long a
//! grant of access lasts, and `--idle` always means sleep. The released names remain as hidden aliases.

use clap::{Arg, Command};

/// A flag that has a new name.
struct Renamed {
    /// The only commands in which it is renamed. If this is empty, it is renamed in all.
    commands: &'static [&'static str],
    released: &'static str,
    shown: &'static str,
}

const RENAMED: &[Renamed] = &[
    // The flag has nothing to do with the named disks of `tow disk`.
    Renamed { commands: &[], released: "disk", shown: "disk-size" },
    Renamed { commands: &[], released: "for", shown: "ttl" },
    Renamed { commands: &["mcp gateway"], released: "idle", shown: "remove-after" },
    Renamed { commands: &[], released: "idle-timeout", shown: "release-after" },
];

/// Gives the flags of the command at `path` their current names.
pub(super) fn rename_flags(path: &str, command: Command) -> Command {
    command.mut_args(|flag| match renaming_of(path, &flag) {
        Some(renamed) => flag.long(renamed.shown).alias(renamed.released),
        None => flag,
    })
}

fn renaming_of(path: &str, flag: &Arg) -> Option<&'static Renamed> {
    RENAMED.iter().find(|renamed| {
        let is_for_command = renamed.commands.is_empty() || renamed.commands.contains(&path);
        is_for_command && flag.get_long() == Some(renamed.released)
    })
}
