//! The commands that `tow --help` lists, and the headings of `tow help --all`.
//!
//! clap has no headings for subcommands, so the list is rendered into a help template. The
//! summaries come from clap's command tree; this module only assigns each command to a group.

use clap::Command;

/// The commands of `tow --help`, which must fit on one screen.
const DAILY: &[&str] = &[
    "init", "run", "shell", "agent", "ls", "logs", "ports", "cp", "stop", "rm", "save", "why",
    "doctor",
];

/// The width of the column of names, in a group that has no longer one.
const NAME_WIDTH: usize = 11;

/// Each heading with its commands, in display order.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Common commands",
        &["init", "run", "agent", "exec", "shell", "create", "ls", "ps", "logs", "rm"],
    ),
    (
        "Sandbox commands",
        &[
            "attach", "wait", "start", "stop", "restart", "kill", "pause", "resume", "sleep",
            "fork", "fan", "resize", "timeout", "inspect", "stats", "usage", "top", "events",
            "trace", "why", "prune",
        ],
    ),
    (
        "File and port commands",
        &["sync", "cp", "diff", "apply", "ports", "share", "docker", "ssh-config", "service"],
    ),
    ("Disk commands", &["checkpoint", "restore", "move", "disk"]),
    ("Image commands", &["image", "images", "rmi", "pull", "push", "build", "save", "key"]),
    ("Policy commands", &["policy", "approve", "secret"]),
    ("Agent commands", &["mcp", "e2b"]),
    ("Cluster commands", &["up", "down", "login", "context", "status", "df", "console", "offer"]),
    (
        "Administration commands",
        &["node", "pool", "project", "quota", "member", "ca", "token", "access", "audit"],
    ),
    ("Other commands", &["doctor", "support-bundle", "completions", "version", "help"]),
];

/// Returns each heading with the subcommands of `root` that it lists.
pub(super) fn of(root: &Command) -> impl Iterator<Item = (&'static str, Vec<&Command>)> {
    GROUPS.iter().map(|(heading, names)| {
        (*heading, names.iter().filter_map(|name| root.find_subcommand(name)).collect())
    })
}

/// Returns a help template for `root` that lists the daily commands.
pub(super) fn short_help(root: &Command) -> String {
    let daily = DAILY.iter().filter_map(|name| root.find_subcommand(name)).collect();
    list(root, [("Daily commands", daily)].into_iter())
        + "\n`tow help --all` lists every command and the global options.\n\
           `tow COMMAND --help` describes one command, with examples."
}

/// Returns a help template for `root` that lists all of its subcommands by group.
pub(super) fn full_help(root: &Command) -> String {
    let header = root.get_styles().get_header();
    list(root, of(root))
        + &format!("\n{header}Options:{header:#}\n{{options}}\n\n")
        + "Commands that destroy nothing use this folder's sandbox if you name none.\n\
           An ID can be shortened to any start of it that is unique.\n\
           Run `tow COMMAND --help` for more information on a command."
}

fn list<'a>(
    root: &Command,
    groups: impl Iterator<Item = (&'static str, Vec<&'a Command>)>,
) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, commands) in groups {
        let width =
            commands.iter().map(|command| command.get_name().len()).fold(NAME_WIDTH, usize::max);
        text.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for command in commands {
            let name = command.get_name();
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = crate::cli::command();
        let mut visible: Vec<&str> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> =
            GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn the_short_help_fits_on_one_screen() {
        let help = crate::cli::command().term_width(80).render_long_help().to_string();
        assert!(help.lines().count() < 24, "{help}");
        assert!(DAILY.iter().all(|name| help.contains(&format!("\n  {name} "))), "{help}");
    }

    /// clap does not wrap the text of a template.
    #[test]
    fn the_command_list_fits_in_80_columns() {
        let help = crate::cli::command_with_all_help().term_width(80).render_help().to_string();
        for line in help.lines() {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }
}
