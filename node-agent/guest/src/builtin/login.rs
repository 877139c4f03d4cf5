//! The `login` program, which starts `SHELL [ARG]...` as sshd does.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

pub(super) fn run(arguments: &[OsString]) -> io::Result<()> {
    let [shell, arguments @ ..] = arguments else {
        return Err(io::Error::other("expected a shell"));
    };
    let shell = Path::new(shell);
    let has_terminal = io::stdin().is_terminal();

    // A person at a terminal stays in the workspace folder. A home directory may be missing.
    let is_interactive = arguments.is_empty() && has_terminal;
    if !is_interactive && let Some(home) = std::env::var_os("HOME") {
        let _ = std::env::set_current_dir(home);
    }

    // A leading hyphen makes any shell a login shell.
    let mut name = OsString::from(if arguments.is_empty() { "-" } else { "" });
    name.push(shell.file_name().unwrap_or_default());
    let mut command = Command::new(shell);
    if has_terminal {
        let number = rustix::fs::minor(rustix::fs::fstat(io::stdin())?.st_rdev);
        command.env("SSH_TTY", format!("/dev/pts/{number}"));
    }

    let error = command.arg0(name).args(arguments).exec();
    Err(io::Error::new(error.kind(), format!("{}: {error}", shell.display())))
}
