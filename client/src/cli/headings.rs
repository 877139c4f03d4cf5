//! Groups the flags of a command with a long help under headings.
//!
//! A flag has the same heading in every command, so one table serves all of them. The most common
//! flags come first, under clap's own heading, and are followed by the flags that the table lacks.

use clap::{Arg, Command, Id};

use super::{conventions, projects};

/// The heading of the flags that nearly all commands have.
pub(super) const GLOBAL: &str = "Global options";

/// The greatest number of flags that stand under one heading.
pub(super) const GROUP_MAX: usize = 14;

/// A heading, and the long names of its flags in their order.
type Group = (&'static str, &'static [&'static str]);

/// The flags that come first.
const COMMON: &[&str] = &["image", "name", "rm", "detach", "env", "publish", "gpus", "job"];

const GROUPS: &[Group] = &[
    ("Agent options", &["update", "no-install", "no-settings", "no-mcp", "trace", "show"]),
    ("Resource options", &["cpus", "memory", "disk-size", "gpu-idle"]),
    (
        "Command options",
        &[
            "env-file",
            "dotenv",
            "user",
            "workdir",
            "entrypoint",
            "tty",
            "no-tty",
            "detach-keys",
            "restart",
        ],
    ),
    ("File options", &["private", "branch", "volume", "disk-mount", "no-dependencies", "no-sync"]),
    (
        "Network options",
        &["policy", "allow", "secret", "no-auto-publish", "reverse", "forward", "mcp"],
    ),
    (
        "Lifecycle options",
        &["new", "timeout", "idle", "from", "checkpoint-every", "on-node-loss", "metadata"],
    ),
    ("Container options", &["docker", "devcontainer", "local-env"]),
    ("Placement options", &["pool", "node-label", "priority", "isolation", "wait"]),
];

/// The flags that describe the sandbox in which an image is built or tested.
const WORK_SANDBOX: Group = (
    "Sandbox options",
    &["cpus", "memory", "disk-size", "policy", "allow", "pool", "isolation", "wait"],
);
const IMAGE_TEST: Group = ("Test options", &["test", "serve", "test-files", "timeout"]);

/// The flags that describe the sandbox about which `tow offer` and `tow why` ask.
const NEW_SANDBOX: Group = (
    "New sandbox options",
    &[
        "image",
        "cpus",
        "memory",
        "disk-size",
        "gpus",
        "from",
        "disk-mount",
        "docker",
        "pool",
        "node-label",
        "isolation",
    ],
);

/// The commands that use some of the names above with another meaning, and so have their own groups.
const OWN_GROUPS: &[(&str, &[Group])] = &[
    ("build", &[WORK_SANDBOX]),
    (
        "fan",
        &[
            ("Limit options", &["parallel", "timeout", "stop-on", "wait"]),
            ("Environment options", &["env", "env-file", "dotenv", "allow-secret"]),
        ],
    ),
    ("image build-base", &[WORK_SANDBOX]),
    ("image harden", &[IMAGE_TEST, WORK_SANDBOX]),
    ("image migrate", &[IMAGE_TEST, WORK_SANDBOX]),
    ("image rebase", &[IMAGE_TEST, WORK_SANDBOX]),
    ("offer", &[NEW_SANDBOX]),
    (
        "save",
        &[
            ("Content options", &["with-folder", "squash", "allow-secret", "reason"]),
            (
                "Image configuration options",
                &["cmd", "entrypoint", "env", "workdir", "user", "label", "message"],
            ),
            ("Layer options", &["compression", "timestamp", "keep-times"]),
        ],
    ),
    // Its derived definition has a heading already.
    ("token create", &[]),
    ("why", &[NEW_SANDBOX]),
];

/// Adds the headings to all commands below `root`.
pub(super) fn apply(root: Command) -> Command {
    conventions::for_each(root, &|path, command| {
        let command = match OWN_GROUPS.iter().find(|(own, _)| *own == path) {
            Some((_, groups)) => group_flags(command, &[], groups),
            None if visible_flags(&command).count() > GROUP_MAX => {
                group_flags(command, COMMON, GROUPS)
            }
            None => command,
        };

        if command.get_arguments().any(|flag| flag.get_id() == projects::FLAG) {
            command.mut_arg(projects::FLAG, |flag| flag.help_heading(GLOBAL).display_order(0))
        } else {
            command
        }
    })
}

/// Iterates over the flags that the help of a command shows.
pub(super) fn visible_flags(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|flag| !flag.is_positional() && !flag.is_hide_set())
}

fn group_flags(command: Command, common: &[&str], groups: &[Group]) -> Command {
    let mut command = command.mut_args(|flag| {
        let position = common.iter().position(|long| flag.get_long() == Some(long));
        let order = position.unwrap_or(common.len() + flag.get_display_order());
        flag.display_order(order)
    });

    // clap prints the headings in the order of their first flags. `mut_arg` moves a flag to the end,
    // so the headings end up in the order of the table.
    for (heading, longs) in groups {
        for (order, long) in longs.iter().enumerate() {
            let Some(id) = id_of(&command, long) else { continue };
            command = command.mut_arg(id, |flag| flag.help_heading(heading).display_order(order));
        }
    }
    command
}

fn id_of(command: &Command, long: &str) -> Option<Id> {
    let flag = visible_flags(command).find(|flag| flag.get_long() == Some(long))?;
    Some(flag.get_id().clone())
}
