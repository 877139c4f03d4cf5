//! Explains a command line that Docker accepts and `tow` does not, with the equivalent command.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use towline_sdk::human;

use super::conventions::CommandLine;

/// Commands that take the same arguments under another name.
const RENAMED: &[(&str, &str)] = &[
    ("compose", "docker -- docker compose"),
    ("drain", "node drain"),
    ("info", "status"),
    ("tag", "image tag"),
];

/// Returns a more helpful error than `error`, if there is one.
pub(super) fn explain(line: &CommandLine<'_>, error: &clap::Error) -> Option<clap::Error> {
    let command = line.command(0);
    let rest: Vec<_> = line.rest().iter().map(|word| word.to_string_lossy()).collect();
    let rest: Vec<&str> = rest.iter().map(AsRef::as_ref).collect();
    let (problem, hint) = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::InvalidSubcommand, _) => {
            (format!("there is no command `tow {command}`"), other_command(command, &rest)?)
        }
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) => {
            let flag = flag.split('=').next().unwrap_or_default();
            (format!("`tow {command}` has no option `{flag}`"), other_flag(command, flag, &rest)?)
        }
        (ErrorKind::MissingRequiredArgument, _) if command == "build" => {
            let hint = format!("`{}`", typed("build -t app:latest", &rest));
            ("an image needs a name, which `-t` gives it".to_owned(), hint)
        }
        _ => return None,
    };
    Some(clap::Error::raw(
        error.kind(),
        format!("{}\nhint: {}\n", human::printable(&problem), human::printable(&hint)),
    ))
}

fn other_command(command: &str, rest: &[&str]) -> Option<String> {
    if let Some((_, renamed)) = RENAMED.iter().find(|(name, _)| *name == command) {
        return Some(format!("`{}`", typed(renamed, rest)));
    }
    Some(match (command, rest) {
        ("container", ["ls", rest @ ..]) => format!("`{}`", typed("ps", rest)),
        ("container", [command, rest @ ..]) => format!("`{}`", typed(command, rest)),
        ("system", ["prune", rest @ ..]) => format!("`{}`", typed("prune", rest)),
        ("wake", _) => format!("`{}`; any command in it does too", typed("start", rest)),
        ("load", _) => "`tow image import FILE NAME`".to_owned(),
        ("wait", _) => {
            "`tow attach NAME` waits for the main command, and exits with its code".to_owned()
        }
        _ => return None,
    })
}

fn other_flag(command: &str, flag: &str, rest: &[&str]) -> Option<String> {
    let at = rest.iter().position(|word| word.starts_with(flag))?;
    let joined = rest[at][flag.len()..].trim_start_matches('=');
    let (value, end) =
        if joined.is_empty() { (*rest.get(at + 1)?, at + 2) } else { (joined, at + 1) };
    let others = [&rest[..at], &rest[end..]].concat();
    Some(match (command, flag) {
        ("save", "-o") => format!("`{}`", typed("image export", &[&others[..], &[value]].concat())),
        ("stop", "-t" | "--time" | "--timeout") if value == "0" => {
            format!("`{}` stops without a grace period", typed("kill", &others))
        }
        ("stop" | "restart", "-t" | "--time" | "--timeout") => format!(
            "`{}` has a fixed grace period; `tow kill` has none, and `tow kill -s TERM` only sends the signal",
            typed(command, &others)
        ),
        ("ps" | "ls" | "images", "--format")
            if matches!(value, "{{.Names}}" | "{{.Name}}" | "{{.ID}}") =>
        {
            format!("`{} -q` prints only the names", typed(command, &others))
        }
        (
            "ps" | "ls" | "images" | "inspect" | "stats" | "version",
            "--format" | "--filter" | "-f",
        ) => {
            format!(
                "`{} --json` prints one object per line, for tools such as jq",
                typed(command, &others)
            )
        }
        _ => return None,
    })
}

/// Returns a command line that can be pasted into a shell.
fn typed(command: &str, words: &[&str]) -> String {
    let words = shlex::try_join(words.iter().copied()).unwrap_or_default();
    format!("tow {command} {words}").trim_end().to_owned()
}
