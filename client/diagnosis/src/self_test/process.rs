//! The checks of terminals, signals, descriptors and the user.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Signal;
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, OptionalActions, Winsize};
use tokio::runtime::Handle;
use towline_proto::signal as wire;
use towline_proto::v1::exit_status::How;
use towline_system::descriptors::{self, Operation};
use towline_workspace::error::Context as _;
use towline_workspace::signal::{Listener, how_it_ended};

use super::ProbeResult;

/// The number of descriptors to open at once, which is above the initial limit of macOS.
const DESCRIPTORS: usize = 300;

/// Passes keys through a pseudo-terminal in raw mode, with the waits of a running command.
pub(super) fn terminal(_: &Path) -> ProbeResult<String> {
    const KEYS: &[u8] = b"\x03\x1a\r";

    let keyboard = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).context("opening one")?;
    fcntl_setfd(&keyboard, FdFlags::CLOEXEC)?;
    pty::grantpt(&keyboard).and_then(|()| pty::unlockpt(&keyboard)).context("unlocking it")?;
    let name = pty::ptsname(&keyboard, Vec::new()).context("naming it")?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mut terminal = File::from(rustix::fs::open(&name, flags, Mode::empty())?);

    let mut mode = termios::tcgetattr(&terminal)?;
    mode.make_raw();
    termios::tcsetattr(&terminal, OptionalActions::Drain, &mode).context("entering raw mode")?;
    let size = Winsize { ws_row: 31, ws_col: 97, ws_xpixel: 0, ws_ypixel: 0 };
    termios::tcsetwinsize(&keyboard, size).context("resizing it")?;
    let size = termios::tcgetwinsize(&terminal)?;
    ensure!((size.ws_row, size.ws_col) == (31, 97), "its size is {size:?}");

    // Outside raw mode, the terminal would turn these keys into signals and a newline.
    let is_readable = descriptors::wait(&terminal, Operation::Read, Some(Duration::ZERO))?;
    ensure!(!is_readable, "it is readable without input");
    descriptors::wait(&terminal, Operation::Write, None)?;
    let mut keyboard = File::from(keyboard);
    keyboard.write_all(KEYS)?;
    descriptors::wait(&terminal, Operation::Read, None)?;
    let mut keys = [0; KEYS.len()];
    terminal.read_exact(&mut keys)?;
    ensure!(keys == KEYS, "raw mode changed the keys to {keys:?}");

    drop(keyboard);
    descriptors::wait(&terminal, Operation::Read, None)?;
    ensure!(!matches!(terminal.read(&mut keys), Ok(1..)), "it has input after it was closed");
    Ok("raw mode, the window size, waits and closing work".into())
}

/// Lets the system's shell send signals by name, and compares the names that the wire would carry.
pub(super) fn signals(_: &Path) -> ProbeResult<String> {
    let received = [("USR1", Signal::USR1), ("USR2", Signal::USR2), ("CONT", Signal::CONT)];
    for (name, signal) in received {
        let mut listener = Listener::new(signal)?;
        shell(&format!("kill -s {name} {}", std::process::id())).status()?;
        let wire_name = wire::name(Handle::current().block_on(listener.recv()));
        ensure!(wire_name == Some(name), "{name} would be forwarded as {wire_name:?}");
    }

    for name in ["USR1", "USR2", "TERM", "KILL"] {
        let how = how_it_ended(shell(&format!("kill -s {name} $$")).status()?);
        ensure!(Some(how) == wire::parse(name).map(How::Signal), "{name} is reported as {how:?}");
    }
    Ok("they keep their names".into())
}

/// Checks that a child, such as the daemon, does not get a descriptor that `tow` inherited.
pub(super) fn descriptor_list(_: &Path) -> ProbeResult<String> {
    let (_reader, writer) = io::pipe()?;
    fcntl_setfd(&writer, FdFlags::empty())?;
    let script = format!("echo >/dev/fd/{}", writer.as_raw_fd());
    ensure!(
        shell(&script).status()?.success(),
        "a child cannot use a descriptor that it should inherit"
    );

    descriptors::close_all_on_exec().context("listing them")?;
    ensure!(!shell(&script).status()?.success(), "a child still inherits a descriptor");
    Ok("children inherit none".into())
}

/// Raises the limit as the daemon does, and uses it.
pub(super) fn descriptor_limit(scratch: &Path) -> ProbeResult<String> {
    let limit = descriptors::raise_limit(u64::MAX).context("raising it")?;
    let files: io::Result<Vec<_>> = (0..DESCRIPTORS).map(|_| File::open(scratch)).collect();
    files.with_context(|| format!("opening {DESCRIPTORS} files with a limit of {limit}"))?;
    Ok(limit.to_string())
}

pub(super) fn user(_: &Path) -> ProbeResult<String> {
    let user = towline_workspace::user::current()?;
    let printed = shell("id -run").stdout(Stdio::piped()).output()?.stdout;
    let printed = String::from_utf8_lossy(printed.trim_ascii());
    ensure!(user.name == printed, "the name is `{}`, but `id` prints `{printed}`", user.name);
    let shell = String::from_utf8_lossy(&user.shell);
    Ok(format!("{} (uid {}, gid {}) with {shell}", user.name, user.uid, user.gid))
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
