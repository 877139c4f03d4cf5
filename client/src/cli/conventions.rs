//! The conventions of all commands: the way to name a sandbox or a project, and the spellings of
//! `ls` and `rm`. `rules.rs` tests these over the whole tree.
//!
//! A command takes its sandbox as its first argument, `NAME`, or as `--sandbox NAME`. The flag is
//! rewritten to the argument, so a command sees only one form.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command};
use towline_workspace::select::CURRENT;

use crate::args::UNNAMED;

/// The meaning of a command line that names no sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Omitted {
    /// The command uses the folder's sandbox.
    Current,
    /// The command decides, and its help says how.
    Own,
    /// It is an error, because the command destroys the sandbox.
    Refused,
}

/// The commands whose first argument is a sandbox.
pub(super) const SANDBOX_COMMANDS: &[(&str, Omitted)] = &[
    ("apply", Omitted::Current),
    ("approve", Omitted::Current),
    ("attach", Omitted::Own),
    ("checkpoint", Omitted::Current),
    ("checkpoint ls", Omitted::Own),
    ("diff", Omitted::Current),
    ("docker", Omitted::Own),
    ("events", Omitted::Own),
    ("exec", Omitted::Own),
    ("fan", Omitted::Current),
    ("fork", Omitted::Current),
    ("inspect", Omitted::Current),
    ("kill", Omitted::Current),
    ("logs", Omitted::Current),
    ("move", Omitted::Current),
    ("pause", Omitted::Current),
    ("policy allow", Omitted::Current),
    ("policy log", Omitted::Own),
    ("policy revoke", Omitted::Current),
    ("policy suggest", Omitted::Own),
    ("ports", Omitted::Own),
    ("resize", Omitted::Current),
    ("restart", Omitted::Current),
    ("resume", Omitted::Current),
    ("rm", Omitted::Refused),
    ("save", Omitted::Current),
    ("share", Omitted::Current),
    ("share ls", Omitted::Own),
    ("shell", Omitted::Own),
    ("sleep", Omitted::Current),
    ("start", Omitted::Current),
    ("stats", Omitted::Own),
    ("stop", Omitted::Current),
    ("timeout", Omitted::Current),
    ("top", Omitted::Own),
    ("trace", Omitted::Own),
    ("wait", Omitted::Current),
    ("why", Omitted::Own),
];

/// The commands in which a required argument follows the optional sandbox, with that argument's name.
const FOLLOWED: &[(&str, &str)] =
    &[("policy allow", "HOST"), ("policy revoke", "HOST"), ("save", "REF"), ("share", "PORT")];

/// The commands that take either a sandbox or a subcommand, whose name a sandbox may have too.
const WITH_SUBCOMMANDS: &[&str] = &["checkpoint", "fan"];

/// Other names of commands. The aliases of `rm` apply at every level.
const ALIASES: &[(&str, &str)] = &[
    ("commit", "save"),
    ("port", "ports"),
    ("ttl", "timeout"),
    ("unpause", "resume"),
    ("remove", "rm"),
    ("delete", "rm"),
];

/// The commands whose first argument is a project, which `--project` can name too.
const PROJECT_COMMANDS: &[&str] = &["project add-user", "project set", "quota set"];

/// The id of `--sandbox` or `--project`, where it stands for the first argument.
const AS_FLAG: &str = "first-argument";

/// Calls `change` for each command below `root`, with its words after `tow`.
pub(super) fn for_each(root: Command, change: &dyn Fn(&str, Command) -> Command) -> Command {
    fn visit(path: &str, parent: Command, change: &dyn Fn(&str, Command) -> Command) -> Command {
        parent.mut_subcommands(|command| {
            let path = format!("{path} {}", command.get_name());
            visit(&path, change(path.trim_start(), command), change)
        })
    }
    visit("", root, change)
}

/// Adds the conventions to the derived tree.
pub(super) fn apply(root: Command) -> Command {
    for_each(root, &|path, mut command| {
        if let Some(omitted) = omitted(path) {
            command = name_sandbox(path, command, omitted);
        }
        if PROJECT_COMMANDS.contains(&path) {
            command = command.arg(as_flag("project", "PROJECT"));
        }
        command = super::projects::add_flag(path, command);
        command = super::spellings::rename_flags(path, command);

        if path == "ls" {
            // Docker needs this flag to list stopped containers.
            command = command
                .arg(Arg::new("all").short('a').long("all").action(ArgAction::SetTrue).hide(true));
        }

        let name = command.get_name().to_owned();
        let aliases = ALIASES.iter().filter(|(_, of)| *of == path || *of == "rm" && name == "rm");
        for (alias, _) in aliases {
            if !command.get_all_aliases().any(|derived| derived == *alias) {
                command = command.alias(alias);
            }
        }
        if name == "ls" { command.alias("list") } else { command }
    })
}

fn omitted(path: &str) -> Option<Omitted> {
    SANDBOX_COMMANDS.iter().find(|(command, _)| *command == path).map(|(_, omitted)| *omitted)
}

fn as_flag(long: &'static str, value: &'static str) -> Arg {
    Arg::new(AS_FLAG).long(long).value_name(value).help(format!("Same as the argument {value}"))
}

fn name_sandbox(path: &str, command: Command, omitted: Omitted) -> Command {
    let first = command.get_positionals().next().map(|first| first.get_id().clone());
    let next = FOLLOWED.iter().find(|(command, _)| *command == path);
    let usage = next.map(|(_, next)| format!("tow {path} [OPTIONS] [NAME] <{next}>"));

    let command = command.mut_args(|argument| match omitted {
        _ if Some(argument.get_id()) != first.as_ref() => argument,
        // clap cannot omit an argument before a required one without misreading `NAME --flag NEXT`.
        // `CommandLine::rewrite` adds it instead.
        Omitted::Current if usage.is_some() => with_sandbox_help(path, argument.value_name("NAME")),
        Omitted::Current => with_sandbox_help(path, argument.value_name("NAME"))
            .required(false)
            .default_value(CURRENT)
            .hide_default_value(true),
        Omitted::Own | Omitted::Refused => argument.value_name("NAME"),
    });

    let command = command.arg(as_flag("sandbox", "NAME"));
    match usage {
        Some(usage) => command.override_usage(usage),
        None => command,
    }
}

/// Gives the sandbox argument of the command at `path` its help, which names the default.
fn with_sandbox_help(path: &str, argument: Arg) -> Arg {
    let what = match argument.get_action() {
        ArgAction::Append => "Names or IDs of the sandboxes",
        _ => "Name or ID of the sandbox",
    };
    let default = match path {
        "apply" => "this folder's only private copy",
        "diff" => "this folder's; with --folder, its only private copy",
        "wait" => "this folder's unfinished job, or its sandbox",
        _ => "this folder's",
    };
    argument.help(format!("{what} [default: {default}]"))
}

/// A command line, with the position of its command.
#[derive(Debug)]
pub(super) struct CommandLine<'a> {
    words: &'a [OsString],
    /// The positions of the first two words that are neither flags nor a context or project.
    commands: Vec<usize>,
}

impl<'a> CommandLine<'a> {
    pub(super) fn new(words: &'a [OsString]) -> Self {
        let commands = (1..words.len()).filter(|&at| {
            let is_flag = words[at].as_encoded_bytes().starts_with(b"-");
            let is_value = matches!(words[at - 1].to_str(), Some("--context" | "--project"));
            !is_flag && !is_value
        });
        Self { words, commands: commands.take(2).collect() }
    }

    /// Returns the command at `depth` as it was typed, or an empty string.
    pub(super) fn command(&self, depth: usize) -> &str {
        self.commands.get(depth).and_then(|&at| self.words[at].to_str()).unwrap_or_default()
    }

    /// Returns the words after the top-level command.
    pub(super) fn rest(&self) -> &[OsString] {
        self.commands.first().map_or(&[], |at| &self.words[at + 1..])
    }

    /// Returns whether `-q` follows the command. Before the command, it only hides progress and hints.
    pub(super) fn has_own_quiet(&self) -> bool {
        self.rest()
            .iter()
            .any(|word| matches!(word.to_str(), Some("-q" | "--quiet" | "-aq" | "-qa")))
    }

    /// Converts an alternative form of the line to the form that the commands read. `parsed` is the
    /// result of parsing the line as it is. Returns `None` if the line needs no change.
    pub(super) fn rewrite(
        &self,
        parsed: Result<&ArgMatches, &clap::Error>,
    ) -> Option<Vec<OsString>> {
        let innermost = parsed.ok().and_then(|root| {
            std::iter::successors(Some(root), |matches| Some(matches.subcommand()?.1)).last()
        });
        let lacks_argument =
            parsed.is_err_and(|error| error.kind() == ErrorKind::MissingRequiredArgument);
        let has_flag = innermost.is_some_and(|matches| matches.ids().any(|id| id == AS_FLAG));
        let is_nested = parsed.is_ok_and(|root| {
            root.subcommand().is_some_and(|(_, command)| command.subcommand().is_some())
        });

        // `--sandbox NAME` and `--project NAME` stand for the first argument.
        if (has_flag || lacks_argument)
            && let Some(words) = self.with_flag_as_argument(is_nested)
        {
            return Some(words);
        }

        // In `tow save REF`, the sandbox is omitted before a required argument. The word `CURRENT`
        // takes its place, and stands for the folder's sandbox.
        if lacks_argument
            && let Some((path, start)) = self.known_command(false)
            && omitted(&path) == Some(Omitted::Current)
        {
            let is_followed = FOLLOWED.iter().any(|(command, _)| *command == path);
            return if is_followed { Some(self.with_word_at(start, CURRENT)) } else { None };
        }

        // In `tow exec -- CMD`, clap takes the command's first word for the sandbox. The command then
        // has fewer words than follow the separator, or is missing. The word `UNNAMED` fills the
        // sandbox's place, so that the command gets all of its words.
        if self.command(0) != "exec" {
            return None;
        }
        let separator = self.words.iter().position(|word| word == "--")?;
        let words_after = self.words.len() - separator - 1;
        let is_unnamed = match innermost.and_then(|matches| matches.get_raw("command")) {
            Some(command) => command.len() < words_after,
            None => lacks_argument && words_after == 1,
        };
        if is_unnamed { Some(self.with_word_at(separator, UNNAMED)) } else { None }
    }

    fn with_word_at(&self, position: usize, word: &str) -> Vec<OsString> {
        let mut words = self.words.to_vec();
        words.insert(position, word.into());
        words
    }

    /// Returns the command if one of the tables has it, and the position of the word after it. With
    /// `is_nested`, it is known to be a subcommand.
    fn known_command(&self, is_nested: bool) -> Option<(String, usize)> {
        let typed = self.command(0);
        let alias = ALIASES.iter().find(|(alias, _)| *alias == typed);
        let name = alias.map_or(typed, |(_, name)| name);
        let nested = if self.command(1) == "list" { "ls" } else { self.command(1) };
        let paths = [name.to_owned(), format!("{name} {nested}")];

        let mut candidates = paths.into_iter().zip(&self.commands).skip(is_nested.into());
        let (path, at) = candidates.find(|(path, _)| {
            omitted(path).is_some() || PROJECT_COMMANDS.contains(&path.as_str())
        })?;
        Some((path, at + 1))
    }

    /// Moves the value of `--sandbox` or `--project` to the place of the first argument.
    fn with_flag_as_argument(&self, is_nested: bool) -> Option<Vec<OsString>> {
        let (path, start) = self.known_command(is_nested)?;
        let flag = if omitted(&path).is_some() { "--sandbox" } else { "--project" };
        let mut words = self.words.to_vec();
        let mut own = words.iter().skip(start).take_while(|word| *word != "--");
        let at = start + own.position(|word| word == flag || joined_value(word, flag).is_some())?;

        let value = match joined_value(&words.remove(at), flag) {
            Some(value) => value,
            None if at < words.len() => words.remove(at),
            None => return None,
        };

        // After `--`, clap cannot mistake a sandbox such as `ls` for the subcommand of that name.
        if WITH_SUBCOMMANDS.contains(&path.as_str()) {
            words.extend(["--".into(), value]);
        } else {
            words.insert(start, value);
        }
        Some(words)
    }
}

/// Returns the value of a word of the form `FLAG=VALUE`.
fn joined_value(word: &OsString, flag: &str) -> Option<OsString> {
    Some(word.to_str()?.strip_prefix(flag)?.strip_prefix('=')?.into())
}
