//! Asks the user for confirmation, which `--yes` skips, or for a secret.

use std::io::{self, IsTerminal as _, Read, Write as _};

use rustix::termios::{QueueSelector, tcflush};
use towline_policy::SECRET_VALUE_MAX;
use towline_workspace::signal::Termination;

use crate::error::{Exit, Failure};
use crate::tunnel::terminal::RawMode;

const INTERRUPT: u8 = 0x03;
const END_OF_FILE: u8 = 0x04;
const KILL_LINE: u8 = 0x15;
const ERASE: [u8; 2] = [0x08, 0x7f];
/// The bytes of a UTF-8 character after its first.
const CONTINUATION: std::ops::Range<u8> = 0x80..0xc0;

/// Returns whether a user can read a question and answer it.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question whose default answer is no.
pub(crate) fn ask(question: &str) -> io::Result<bool> {
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Fails if a user at a terminal declines. A script is not asked.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    if can_ask() && !ask(question)? {
        return Err(Failure::new("nothing was changed"));
    }
    Ok(())
}

/// Reads a line without echo. Raw mode avoids the terminal's own limit on the length of a line.
/// If the user cancels, the error is `unchanged`.
pub(crate) async fn hidden(label: &str, unchanged: &str) -> anyhow::Result<Vec<u8>> {
    let mut signals = Termination::listen()?;
    let raw = RawMode::enter()?;
    write!(io::stderr(), "{label}: ")?;
    let typed = signals.or(tokio::task::spawn_blocking(|| read_line(io::stdin().lock()))).await;

    // Discard unread input, because the rest of a paste would otherwise reach the shell.
    let _ = tcflush(io::stdin(), QueueSelector::IFlush);
    drop(raw);
    writeln!(io::stderr())?;

    let signal = match typed {
        Ok(line) => match line?? {
            Some(line) => return Ok(line),
            None => towline_proto::signal::INT,
        },
        Err(signal) => signal,
    };
    Err(Failure::new(unchanged).code(Exit::of_signal(signal).0).into())
}

/// Reads until Enter, and returns `None` for ctrl-c. Text that arrives together with the Enter is
/// kept, so that a paste of several lines is refused instead of being cut.
fn read_line(mut terminal: impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    let mut chunk = vec![0; SECRET_VALUE_MAX];
    let mut is_done = false;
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
}
