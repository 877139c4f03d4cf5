//! Signal handlers that are installed only while something listens.
//!
//! tokio never removes a handler, so every wait after the last listener would swallow the signal.
//! Dropping the last [`Listener`] of a signal restores the action that the process started with.
//!
//! This is the only module of the client that sees the host's signal numbers. Every number that it
//! takes or returns is the wire's, except where a function says otherwise.
#![expect(unsafe_code, reason = "tokio has no way to uninstall a signal handler")]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::{io, mem, ptr};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{self, SignalKind};
use towline_proto::signal::{self as wire, Numbering};
use towline_proto::v1::exit_status::How;

/// The signals that both Linux and macOS have.
#[rustfmt::skip]
const HOST: Numbering = Numbering(&[
    ("HUP", libc::SIGHUP), ("INT", libc::SIGINT), ("QUIT", libc::SIGQUIT), ("ILL", libc::SIGILL),
    ("TRAP", libc::SIGTRAP), ("ABRT", libc::SIGABRT), ("BUS", libc::SIGBUS), ("FPE", libc::SIGFPE),
    ("KILL", libc::SIGKILL), ("USR1", libc::SIGUSR1), ("SEGV", libc::SIGSEGV),
    ("USR2", libc::SIGUSR2), ("PIPE", libc::SIGPIPE), ("ALRM", libc::SIGALRM),
    ("TERM", libc::SIGTERM), ("CHLD", libc::SIGCHLD), ("CONT", libc::SIGCONT),
    ("STOP", libc::SIGSTOP), ("TSTP", libc::SIGTSTP), ("TTIN", libc::SIGTTIN),
    ("TTOU", libc::SIGTTOU), ("URG", libc::SIGURG), ("XCPU", libc::SIGXCPU),
    ("XFSZ", libc::SIGXFSZ), ("VTALRM", libc::SIGVTALRM), ("PROF", libc::SIGPROF),
    ("WINCH", libc::SIGWINCH), ("IO", libc::SIGIO), ("SYS", libc::SIGSYS),
]);

/// Returns the number by which this machine's shells know a signal. One that the host lacks keeps
/// its number.
pub(crate) fn host_number(signal: i32) -> i32 {
    HOST.to_host(signal).unwrap_or(signal)
}

/// Sends a signal to a process on this machine.
pub fn send(pid: Pid, signal: i32) -> io::Result<()> {
    let signal = HOST.to_host(signal).and_then(Signal::from_named_raw);
    Ok(rustix::process::kill_process(pid, signal.ok_or(io::ErrorKind::Unsupported)?)?)
}

/// Converts the exit status of a process on this machine. A signal that the wire lacks becomes the
/// code that a shell would report.
pub fn how_it_ended(status: ExitStatus) -> How {
    match status.signal() {
        Some(host) => HOST.to_wire(host).map_or(How::Code(128 + host), How::Signal),
        None => How::Code(status.code().unwrap_or(1)),
    }
}

/// The two actions of one signal.
struct Actions {
    listeners: usize,
    original: libc::sigaction,
    tokio: libc::sigaction,
}

fn actions() -> MutexGuard<'static, BTreeMap<i32, Actions>> {
    static ACTIONS: Mutex<BTreeMap<i32, Actions>> = Mutex::new(BTreeMap::new());
    ACTIONS.lock()
}

/// Returns the current action of a signal and installs `new`, which must have no handler or be
/// an action that this function returned for the same signal.
fn sigaction(number: i32, new: Option<&libc::sigaction>) -> io::Result<libc::sigaction> {
    let new = new.map_or(ptr::null(), ptr::from_ref);
    // SAFETY: all zeros is a valid `sigaction`. Both pointers are valid during the call, and `new`
    // is null, has no handler, or was installed for this signal before.
    unsafe {
        let mut old = mem::zeroed();
        match libc::sigaction(number, new, &raw mut old) {
            0 => Ok(old),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Stops this process as ctrl-z does, optionally with its process group, and returns once it is
/// continued. Returns at once if no shell could continue it.
pub fn suspend(with_group: bool) {
    let number = Signal::TSTP.as_raw();
    let _listeners = actions();
    let Ok(before) = sigaction(number, None) else { return };

    // Only `raise` is sure to stop this thread before it returns. This process therefore ignores
    // the signal that it sends to its group, and then raises one for itself.
    let ignore = libc::sigaction { sa_sigaction: libc::SIG_IGN, ..before };
    if with_group && sigaction(number, Some(&ignore)).is_ok() {
        let _ = rustix::process::kill_current_process_group(Signal::TSTP);
    }

    let stop = libc::sigaction { sa_sigaction: libc::SIG_DFL, ..before };
    if sigaction(number, Some(&stop)).is_ok() {
        // SAFETY: raise has no memory effects.
        unsafe { libc::raise(number) };
    }

    let _ = sigaction(number, Some(&before));
}

/// Blocks a signal in the calling thread.
pub fn block(signal: Signal) {
    // SAFETY: plain calls on a local set, for which all zeros is valid.
    unsafe {
        let mut set = mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, signal.as_raw());
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, ptr::null_mut());
    }
}

/// A listener that receives one signal until it is dropped.
#[derive(Debug)]
pub struct Listener {
    /// The host's number.
    number: i32,
    on_wire: i32,
    stream: unix::Signal,
}

impl Listener {
    /// Installs the handler of a signal.
    pub fn new(signal: Signal) -> io::Result<Self> {
        let number = signal.as_raw();
        let on_wire = HOST.to_wire(number).ok_or(io::ErrorKind::Unsupported)?;

        // tokio installs its handler only the first time. Remember it, so that a later listener can
        // put it back after the original action was restored.
        let mut all = actions();
        let original = sigaction(number, None)?;
        let stream = unix::signal(SignalKind::from_raw(number))?;
        let actions = match all.entry(number) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(Actions { listeners: 0, original, tokio: sigaction(number, None)? })
            }
        };

        sigaction(number, Some(&actions.tokio))?;
        actions.listeners += 1;
        Ok(Self { number, on_wire, stream })
    }

    /// Waits for the signal and returns its number. Cancel-safe.
    pub async fn recv(&mut self) -> i32 {
        self.stream.recv().await;
        self.on_wire
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(actions) = actions().get_mut(&self.number) {
            actions.listeners -= 1;
            if actions.listeners == 0 {
                // It fails only for an invalid signal number.
                let _ = sigaction(self.number, Some(&actions.original));
            }
        }
    }
}

/// A listener for the termination signals SIGINT, SIGTERM and SIGHUP.
#[derive(Debug)]
pub struct Termination {
    interrupt: Listener,
    terminate: Listener,
    hangup: Listener,
}

impl Termination {
    /// Installs the handlers.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: Listener::new(Signal::INT)?,
            terminate: Listener::new(Signal::TERM)?,
            hangup: Listener::new(Signal::HUP)?,
        })
    }

    /// Whether `number` is a termination signal.
    pub fn includes(number: i32) -> bool {
        [wire::INT, wire::TERM, wire::HUP].contains(&number)
    }

    /// Waits for the next signal and returns its number. Cancel-safe.
    pub async fn next(&mut self) -> i32 {
        tokio::select! {
            number = self.interrupt.recv() => number,
            number = self.terminate.recv() => number,
            number = self.hangup.recv() => number,
        }
    }

    /// Runs `work` to completion, or returns the number of the signal that interrupted it.
    pub async fn or<T>(&mut self, work: impl Future<Output = T>) -> Result<T, i32> {
        tokio::select! {
            done = work => Ok(done),
            number = self.next() => Err(number),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn on_linux_the_translation_changes_no_number() {
        assert!(HOST.0.iter().all(|&(_, number)| HOST.to_wire(number) == Some(number)));
        assert!((1..=64).all(|number| host_number(number) == number));
    }

    #[tokio::test]
    async fn the_handler_is_installed_only_while_a_listener_lives() {
        // No other test uses this signal, and its default action is to ignore it.
        let signal = Signal::URG;
        let is_handled = || sigaction(signal.as_raw(), None).unwrap().sa_sigaction != libc::SIG_DFL;
        for _ in 0..2 {
            let first = Listener::new(signal).unwrap();
            let mut second = Listener::new(signal).unwrap();
            drop(first);
            assert!(is_handled());
            rustix::process::kill_process(rustix::process::getpid(), signal).unwrap();
            assert_eq!(wire::name(second.recv().await), Some("URG"));
            drop(second);
            assert!(!is_handled());
        }
    }
}
