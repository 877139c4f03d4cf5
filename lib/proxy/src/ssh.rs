//! Connections through the user's own `ssh`, for servers whose ports are closed to the client.
//!
//! Each connection is one `ssh -W`. All of them to one destination share one login, which outlives
//! the process that made it. Later commands therefore skip the SSH handshake, and a process without
//! a terminal can use a login that needed one.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::fallback::race;

/// Maximum length of a destination.
const DESTINATION_MAX: usize = 255;
/// Maximum length of the directory of shared logins. A socket's path has 103 bytes on macOS, and its
/// name takes 67 while `ssh` creates it.
const DIRECTORY_MAX: usize = 36;
/// Options for every login. A dead connection ends after 15 seconds, and an unused one after ten
/// minutes.
const OPTIONS: [&str; 6] = [
    "ConnectTimeout=20",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "ControlPersist=600",
];
/// Time for which the direct route is tried alone, and the time that it has in all if `ssh` fails.
const DIRECT_HEAD_START: Duration = Duration::from_millis(1500);
const DIRECT_TIMEOUT: Duration = Duration::from_secs(7);
/// Time that `ssh` keeps once its caller has given up. A slow login then serves the next attempt.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for the message of an `ssh` whose connection has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between failed attempts. Servers ban clients that fail to log in too often.
const FAILURE_INTERVAL: Duration = Duration::from_secs(4);
/// Maximum number of bytes kept of the messages of `ssh`.
const MESSAGE_MAX: u64 = 4096;

/// The time and message of recent failures, by destination and target.
static FAILURES: Mutex<BTreeMap<(String, String), (Instant, String)>> = Mutex::new(BTreeMap::new());

/// The variable with the socket of the SSH agent, and a value that replaces this process's own.
const AGENT_VARIABLE: &str = "SSH_AUTH_SOCK";
static INHERITED_AGENT: Mutex<Option<String>> = Mutex::new(None);

/// Returns this process's SSH agent as `NAME=VALUE`, for [`inherit_ssh_agent`].
pub fn ssh_agent_variable() -> Option<String> {
    let socket = std::env::var(AGENT_VARIABLE).ok().filter(|socket| !socket.is_empty())?;
    Some(format!("{AGENT_VARIABLE}={socket}"))
}

/// Takes another process's SSH agent out of `variables`, and uses it for new logins. For a background
/// process that outlives the shell that started it.
pub fn inherit_ssh_agent(variables: &mut Vec<String>) {
    variables.retain(|variable| {
        let Some((AGENT_VARIABLE, socket)) = variable.split_once('=') else { return true };
        *INHERITED_AGENT.lock() = Some(socket.to_owned());
        false
    });
}

/// A machine as `ssh` names it: `[USER@]HOST`, an alias or `ssh://[USER@]HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshDestination(String);

/// The text is not an [`SshDestination`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected USER@MACHINE, ssh://USER@MACHINE:PORT or a host of your SSH configuration, of at \
     most {DESTINATION_MAX} characters"
)]
pub struct InvalidDestination;

impl FromStr for SshDestination {
    type Err = InvalidDestination;

    /// Accepts no text that `ssh`, or a shell that runs a `ProxyCommand`, could take for more than a
    /// name.
    fn from_str(text: &str) -> Result<Self, InvalidDestination> {
        let (name, is_url) = text.strip_prefix("ssh://").map_or((text, false), |name| (name, true));
        let is_plain = name.split('@').all(|part| is_plain_part(part, is_url));

        // Without `ssh://`, only an IPv6 address has a colon.
        let host = name.rsplit('@').next().unwrap_or(name);
        let has_port = !is_url && host.matches(':').count() == 1;

        if text.len() > DESTINATION_MAX || !is_plain || has_port {
            return Err(InvalidDestination);
        }
        Ok(Self(text.to_owned()))
    }
}

/// Returns whether a user or host has only harmless characters, and cannot be taken for an option.
fn is_plain_part(part: &str, is_url: bool) -> bool {
    !part.is_empty()
        && !part.starts_with('-')
        && part.bytes().all(|byte| {
            byte.is_ascii_alphanumeric()
                || b"._-:%+".contains(&byte)
                || is_url && b"[]".contains(&byte)
        })
}

impl fmt::Display for SshDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl SshDestination {
    /// Returns an `ssh` command that shares its login with all others to this destination. `options`
    /// take precedence. Further arguments are the remote command.
    pub fn command(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        command.args(options).args(OPTIONS.map(|option| format!("-o{option}")));
        if let Some(directory) = login_directory() {
            // `%C` alone is the same for equal addresses behind different jump hosts.
            let mut hasher = DefaultHasher::new();
            self.0.hash(&mut hasher);
            let path = format!("{}/{:08x}-%C", directory.display(), hasher.finish() >> 32);
            command.arg("-oControlMaster=auto").arg(format!("-oControlPath={path}"));
        }
        command.arg("--").arg(&self.0);
        command
    }

    /// Like [`Self::command`], for a caller that cannot answer a prompt.
    pub fn batch_command(&self, options: &[&str]) -> Command {
        let mut command = self.command(&[options, &["-oBatchMode=yes"]].concat());
        // The `ssh` of a jump host inherits these variables, but no option.
        command.env("SSH_ASKPASS", "false").env("SSH_ASKPASS_REQUIRE", "force");
        command.envs(INHERITED_AGENT.lock().as_ref().map(|socket| (AGENT_VARIABLE, socket)));
        // Keys such as ctrl-c are meant for the caller.
        command.process_group(0);
        command
    }
}

/// Returns a directory that only this user can access, or `None` if logins cannot be shared.
fn login_directory() -> Option<PathBuf> {
    let runtime_dir = std::env::var("XDG_RUNTIME_DIR").ok();
    runtime_dir
        .and_then(|parent| login_directory_in(&parent))
        .or_else(|| login_directory_in("/tmp"))
}

/// Creates this user's directory in `parent`, and returns it if it is safe to use.
fn login_directory_in(parent: &str) -> Option<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let path = format!("{parent}/tow-{uid}");

    // `ssh` splits and expands the value of an option.
    let is_plain = path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
    if !parent.starts_with('/') || path.len() > DIRECTORY_MAX || !is_plain {
        return None;
    }

    // Another user may have created the directory first, so check what is really there.
    let _ = DirBuilder::new().mode(0o700).create(&path);
    let meta = fs::symlink_metadata(&path).ok()?;
    let is_private = meta.is_dir() && meta.uid() == uid && meta.mode() & 0o077 == 0;
    is_private.then(|| Path::new(&path).to_owned())
}

/// The way to a server that may be reachable only through SSH.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshRoute {
    /// The machine to log in to.
    pub destination: SshDestination,
    /// The server's `host:port`, as that machine dials it.
    pub target: String,
    /// A `host:port` at which the client may reach the server without SSH. It is preferred.
    pub direct: Option<String>,
}

impl SshRoute {
    /// Runs `direct` with the direct address. If there is none, or it fails or stalls, opens a
    /// connection through SSH and runs `handshake` on it. Returns the first success.
    pub async fn connect<'a, T, D, H>(
        &'a self,
        direct: impl FnOnce(&'a str) -> D,
        handshake: impl FnOnce(TcpStream) -> H,
    ) -> io::Result<T>
    where
        D: Future<Output = io::Result<T>>,
        H: Future<Output = io::Result<T>>,
    {
        let tunnel = Box::pin(self.tunnel(handshake));
        match &self.direct {
            Some(address) => {
                let direct = Box::pin(direct(address));
                race("SSH", DIRECT_HEAD_START, DIRECT_TIMEOUT, direct, tunnel).await
            }
            None => tunnel.await,
        }
    }

    async fn tunnel<T, H>(&self, handshake: impl FnOnce(TcpStream) -> H) -> io::Result<T>
    where
        H: Future<Output = io::Result<T>>,
    {
        let Self { destination, target, .. } = self;

        // After a recent failure, repeat its message instead of trying to log in again.
        let key = (destination.0.clone(), target.clone());
        FAILURES.lock().retain(|_, (at, _)| at.elapsed() < FAILURE_INTERVAL);
        if let Some((_, message)) = FAILURES.lock().get(&key) {
            return Err(self.error(message));
        }

        let (ours, theirs) = socket_pair().await?;
        let child = destination
            .batch_command(&["-W", target])
            .stdin(theirs.try_clone()?)
            .stdout(theirs)
            .stderr(Stdio::piped())
            .current_dir("/")
            .spawn()
            .map_err(|error| self.error(&format!("could not run `ssh`: {error}")))?;
        let (established, outcome) = oneshot::channel();
        let exit = tokio::spawn(supervise(child, outcome));

        let error = match handshake(ours).await {
            Ok(connection) => {
                let _ = established.send(());
                return Ok(connection);
            }
            Err(error) => error,
        };

        // If `ssh` itself has failed, its message explains more than the broken handshake does.
        let Ok(Ok(Some(message))) = timeout(EXIT_TIMEOUT, exit).await else {
            return Err(self.error(&error.to_string()));
        };
        FAILURES.lock().insert(key, (Instant::now(), message.clone()));
        Err(self.error(&message))
    }

    fn error(&self, cause: &str) -> io::Error {
        let Self { destination, target, .. } = self;
        io::Error::other(format!("`ssh -W {target} {destination}`: {cause}"))
    }
}

/// Returns both ends of a TCP connection over loopback, so that callers need no other type of stream.
async fn socket_pair() -> io::Result<(TcpStream, OwnedFd)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let ours = TcpStream::connect(listener.local_addr()?).await?;
    // Any local process can connect to the listener, so accept only our own connection.
    loop {
        let (theirs, peer) = listener.accept().await?;
        if peer == ours.local_addr()? {
            theirs.set_nodelay(true)?;
            return Ok((ours, theirs.into_std()?.into()));
        }
    }
}

/// Waits for `ssh`, which exits when its connection is closed. Returns its last message if it failed.
async fn supervise(mut child: Child, established: oneshot::Receiver<()>) -> Option<String> {
    let mut stderr = child.stderr.take()?;
    let mut messages = Vec::new();
    let exit = async {
        let _ = (&mut stderr).take(MESSAGE_MAX).read_to_end(&mut messages).await;
        let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
        child.wait().await
    };

    // A caller that gives up before the connection is established drops the sender.
    let abandoned = async {
        match established.await {
            Ok(()) => std::future::pending().await,
            Err(_) => sleep(ABANDONED_TIMEOUT).await,
        }
    };
    let status = tokio::select! {
        status = exit => status.ok()?,
        () = abandoned => {
            let _ = child.kill().await;
            return None;
        }
    };

    if status.success() {
        return None;
    }

    let messages = String::from_utf8_lossy(&messages);
    let lines: Vec<&str> =
        messages.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let last = lines[lines.len().saturating_sub(2)..].join("; ").replace(char::is_control, " ");
    Some(if last.is_empty() { status.to_string() } else { last })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_never_an_option_or_a_command() {
        for text in ["gpu", "a@b.example", "a@corp@b", "a@fd00::1", "ssh://a@[fd00::1]:2222"] {
            assert_eq!(text.parse::<SshDestination>().unwrap().to_string(), text);
        }
        let long = "a".repeat(DESTINATION_MAX + 1);
        for text in ["", "-v", "a@-v", "ssh://-v", "ssh://", "a@", "@b", "a@b:22", &long] {
            assert_eq!(text.parse::<SshDestination>(), Err(InvalidDestination), "{text}");
        }
        for special in " \t\n\0'\"`$;&|<>(){}*?!#~\\/=,é".chars() {
            assert!(format!("a{special}b").parse::<SshDestination>().is_err(), "{special}");
        }
    }

    #[test]
    fn the_destination_follows_all_options_and_has_a_login_of_its_own() {
        let arguments = |text: &str| -> Vec<String> {
            let command = text.parse::<SshDestination>().unwrap().batch_command(&["-T"]);
            command.as_std().get_args().map(|word| word.to_str().unwrap().to_owned()).collect()
        };
        let first = arguments("a");
        let second = arguments("b");
        assert_eq!(first[0], "-T");
        assert_eq!(first[first.len() - 2..], ["--", "a"]);
        let path = |words: &[String]| words.iter().find(|word| word.contains("Path=")).cloned();
        assert_ne!(path(&first), path(&second));
    }
}
