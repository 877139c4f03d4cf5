//! Obtains a secret's value from a prompt, standard input, a file or a command.
//!
//! No error quotes the value, the file's name or the command, any of which may be the secret.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use towline_policy::{SECRET_VALUE_MAX, check_secret_value};
use towline_workspace::input;

use crate::error::Failure;

/// Returns the value of the secret `name`, without trailing newlines.
pub(super) async fn read(
    name: &str,
    file: Option<&Path>,
    command: Option<&OsStr>,
) -> anyhow::Result<Vec<u8>> {
    let stdin = Path::new("-");
    let text = match (file.unwrap_or(stdin), command) {
        (_, Some(command)) => output_of(command)?,
        (path, None) if path == stdin && io::stdin().is_terminal() => prompt(name).await?,
        (path, None) => input::read(path, SECRET_VALUE_MAX).map_err(unreadable)?,
    };
    let value = text.trim_end_matches('\n').as_bytes();
    check_secret_value(value).map_err(|error| Failure::usage(error.to_string()))?;
    Ok(value.to_vec())
}

fn unreadable(error: io::Error) -> Failure {
    Failure::usage("could not read the secret's value").because(error)
}

/// Runs a shell command, which keeps the terminal because a password manager may prompt.
fn output_of(command: &OsStr) -> anyhow::Result<String> {
    let child = Command::new("/bin/sh").arg("-c").arg(command).stdout(Stdio::piped()).spawn();
    let mut child = child.context("could not run `--from-command`")?;
    let stdout = child.stdout.take().context("`--from-command` has no output")?;

    let text = input::read_from(stdout, SECRET_VALUE_MAX);
    if text.is_err() {
        // Nobody reads its output any more. The kill fails only if it has already exited.
        let _ = child.kill();
    }

    let status = child.wait()?;
    let text = text.map_err(unreadable)?;
    if !status.success() {
        return Err(Failure::new(format!("`--from-command` failed ({status})")).into());
    }
    Ok(text)
}

async fn prompt(name: &str) -> anyhow::Result<String> {
    let line = crate::prompt::hidden(&format!("Value of {name}"), "the secret was not set").await?;
    Ok(input::read_from(&line[..], SECRET_VALUE_MAX).map_err(unreadable)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_gives_one_line_and_its_errors_omit_the_value() {
        let from = async |command: &str| read("A", None, Some(OsStr::new(command))).await;
        assert_eq!(from("printf ' hunter2\\r\\n'").await.unwrap(), b" hunter2");
        for (command, words) in [
            ("echo hunter2; exit 3", "exit status: 3"),
            ("echo hunter2; echo more", "one line"),
            ("exec yes hunter2", "larger than the limit"),
            ("true", "1 to 8192 bytes"),
        ] {
            let error = crate::error::render(&from(command).await.unwrap_err());
            assert!(error.contains(words) && !error.contains("hunter2"), "{error}");
        }
    }
}
