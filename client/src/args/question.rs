//! Adapts the flags that describe a sandbox to the commands that only ask whether one would fit.

use clap::{Arg, Args as _, Command};

use super::SpecArgs;

/// The flags that decide where a sandbox fits, with their help.
const DECIDING_FLAGS: &[(&str, &str)] = &[
    ("image", "Image of the sandbox; `local` means this machine's own system"),
    ("cpus", "Number of virtual CPUs"),
    ("memory", "Memory size, for example 512m or 2g"),
    ("disk", "Disk size, for example 20g"),
    ("gpus", "GPUs, as for `tow run --gpus`"),
    ("from", "Assume the image and disks of this checkpoint"),
    ("disk_mount", "Assume this named disk or directory of a node (repeatable)"),
    ("docker", "Assume that the sandbox runs Docker"),
    ("pool", "Consider only the nodes of this pool"),
    ("node_label", "Consider only the nodes with this label, for example zone=a (repeatable)"),
    ("isolation", "Isolation: `vm` or `process`"),
];

/// Rewords a flag of [`SpecArgs`] for a command that creates nothing. The other flags of a creation are
/// hidden, but still accepted, so that a user can paste those of `tow create`.
pub(crate) fn for_question(flag: Arg) -> Arg {
    if let Some((_, help)) = DECIDING_FLAGS.iter().find(|(id, _)| flag.get_id() == id) {
        return flag.help(help);
    }

    static SPEC: std::sync::LazyLock<Command> =
        std::sync::LazyLock::new(|| SpecArgs::augment_args(Command::new("spec")));
    let describes_sandbox = SPEC.get_arguments().any(|other| other.get_id() == flag.get_id());
    if describes_sandbox { flag.hide(true) } else { flag }
}
