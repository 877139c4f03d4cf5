//! Obtains a secret's value from a prompt, standard input, a file or a command.
//!
//! No error quotes the value, the file's name or the command, any of which may be the secret.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use rustix::termios::{QueueSelector, tcflush};
use towline_policy::{SECRET_VALUE_MAX, check_secret_value};
use towline_workspace::input;
use towline_workspace::signal::Termination;

use crate::error::{Exit, Failure};
use crate::tunnel::terminal::RawMode;

const INTERRUPT: u8 = 0x03;
const END_OF_FILE: u8 = 0x04;
const KILL_LINE: u8 = 0x15;
const ERASE: [u8; 2] = [0x08, 0x7f];
/// The bytes of a UTF-8 character after its first.
const CONTINUATION: std::ops::Range<u8> = 0x80..0xc0;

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
    let spawned = Command::new("/bin/sh").arg("-c").arg(command).stdout(Stdio::piped()).spawn();
    let mut child = spawned.context("could not run `--from-command`")?;
    let stdout = child.stdout.take().context("`--from-command` has no output")?;
    let text = input::read_from(stdout, SECRET_VALUE_MAX);
    if text.is_err() {
        // It may have exited already.
        let _ = child.kill();
    }
    let status = child.wait()?;
    let text = text.map_err(unreadable)?;
    match status.success() {
        true => Ok(text),
        false => Err(Failure::new(format!("`--from-command` failed ({status})")).into()),
    }
}

/// Reads a line without echo. Raw mode avoids the terminal's own limit on the length of a line.
async fn prompt(name: &str) -> anyhow::Result<String> {
    let mut signals = Termination::listen()?;
    let raw = RawMode::enter()?;
    write!(io::stderr(), "Value of {name}: ")?;
    let typed = signals.or(tokio::task::spawn_blocking(|| read_line(io::stdin().lock()))).await;
    // The rest of a paste would otherwise reach the shell.
    let _ = tcflush(io::stdin(), QueueSelector::IFlush);
    drop(raw);
    writeln!(io::stderr())?;
    let cancelled = |signal| Failure::new("the secret was not set").code(Exit::of_signal(signal).0);
    let line = typed.map_err(cancelled)??.map_err(unreadable)?;
    let line = line.ok_or_else(|| cancelled(libc::SIGINT))?;
    Ok(input::read_from(&line[..], SECRET_VALUE_MAX).map_err(unreadable)?)
}

/// Reads until Enter, and returns `None` for ctrl-c. Text that arrives together with the Enter is
/// kept, so that a paste of several lines is refused instead of being cut.
fn read_line(mut terminal: impl Read) -> io::Result<Option<Vec<u8>>> {
    let (mut line, mut chunk, mut is_done) = (Vec::new(), vec![0; SECRET_VALUE_MAX], false);
    while !is_done {
        let length = terminal.read(&mut chunk)?;
        is_done = length == 0;
        for &byte in &chunk[..length] {
            match byte {
                INTERRUPT => return Ok(None),
                END_OF_FILE => is_done = true,
                KILL_LINE => line.clear(),
                _ if ERASE.contains(&byte) => {
                    let start = line.iter().rposition(|it| !CONTINUATION.contains(it));
                    line.truncate(start.unwrap_or(0));
                }
                b'\r' | b'\n' => {
                    line.push(b'\n');
                    is_done = true;
                }
                _ if line.len() <= SECRET_VALUE_MAX => line.push(byte),
                _ => {}
            }
        }
    }
    Ok(Some(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prompt_handles_editing_keys_and_keeps_a_whole_paste() {
        let line = |typed: &str| read_line(typed.as_bytes()).unwrap();
        assert_eq!(line("x\x15abé\x7fc\r").unwrap(), b"abc\n");
        assert_eq!(line("a\rb\r").unwrap(), b"a\nb\n");
        assert_eq!(line("abc\x03"), None);
        assert_eq!(line(&"a".repeat(3 * SECRET_VALUE_MAX)).unwrap().len(), SECRET_VALUE_MAX + 1);
    }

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
