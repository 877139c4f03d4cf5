//! Supervises the daemon that serves the Docker API: starts it at boot and after each exit, delays
//! commands until it answers, and explains its faults to the commands that fail.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Gid, Uid};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use towline_proto::v1::{ExecStart, StreamErrorCode, User, exit_status::How};

use super::log::{self, Log};
use super::{FOLDER, Prepared, Program, SOCKET, config, disk};
use crate::configure::blocking;
use crate::exec::{Daemon, ExecTable};
use crate::refusal::Refusal;
use crate::root::proc_fd_path;

/// The name of the engine's cgroup, in the workload's.
pub(crate) const CGROUP: &str = "engine";
const SOCKET_NAME: &str = "docker.sock";
/// Time for which commands wait for the engine.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// Polling interval until the socket exists. From then on, a request waits for the engine.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Bounds of the delay before a restart, which doubles while the engine fails to start.
const RESTART_DELAY_MIN: Duration = Duration::from_millis(500);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
/// A start that fails after this long may only have been too slow: on a busy machine, dockerd gives
/// up on containerd. Commands then wait for a few more attempts, which are faster because the programs
/// are in the page cache.
const SLOW_START: Duration = Duration::from_secs(10);
const SLOW_RETRIES: u32 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Starting,
    Ready,
    /// The last start failed for this reason. Commands do not wait for further attempts.
    Down(String),
}

/// The container engine of a sandbox.
#[derive(Debug)]
pub(crate) struct Engine {
    program: Program,
    path: String,
    socket_folder: Arc<OwnedFd>,
    /// The sandbox's user, who owns the socket.
    owner: (Uid, Gid),
    log: Log,
    state: watch::Sender<State>,
    stopping: watch::Sender<bool>,
    /// The time and the description of the last unexpected exit.
    last_exit: Mutex<Option<(Instant, String)>>,
}

impl Engine {
    /// Starts the engine in the workload, and its supervision.
    pub(crate) fn start(
        prepared: Prepared,
        owner: &User,
        execs: &Arc<ExecTable>,
    ) -> io::Result<()> {
        let engine = Arc::new(Self {
            program: prepared.program,
            path: prepared.path,
            socket_folder: Arc::new(prepared.socket_folder),
            owner: (Uid::from_raw(owner.uid), Gid::from_raw(owner.gid)),
            log: Log::new(prepared.log)?,
            state: watch::Sender::new(State::Starting),
            stopping: watch::Sender::new(false),
            last_exit: Mutex::default(),
        });

        execs.workload().set_engine(Arc::clone(&engine));
        let execs = Arc::clone(execs);
        tokio::spawn(async move { tokio::join!(engine.log.pump(), engine.supervise(&execs)) });
        Ok(())
    }

    /// Waits until the engine answers. Fails if it could not start.
    pub(crate) async fn ready(&self) -> Result<(), Refusal> {
        let mut state = self.state.subscribe();
        if timeout(READY_TIMEOUT, state.wait_for(|it| *it != State::Starting)).await.is_err() {
            let name = self.program.name();
            let seconds = READY_TIMEOUT.as_secs();
            self.state.send_replace(State::Down(format!("{name} did not answer in {seconds} s")));
        }

        let now = state.borrow().clone();
        match now {
            State::Down(cause) => Err(Refusal::new(StreamErrorCode::NotRunning, with_log(&cause))),
            State::Starting | State::Ready => Ok(()),
        }
    }

    /// Returns the variable that makes a user's `podman` use the engine, which runs as root.
    pub(crate) fn variable_for(&self, user: &User) -> Option<(&'static str, String)> {
        let is_needed = self.program == Program::Podman && user.uid != 0;
        is_needed.then(|| ("CONTAINER_HOST", format!("unix://{SOCKET}")))
    }

    /// Describes a fault that may have made a command fail, which began at `since`.
    pub(crate) fn fault_since(&self, since: Instant) -> Option<String> {
        if disk::check_space() || self.log.no_space().is_some_and(|at| at >= since) {
            let client = if self.program == Program::Podman { "podman" } else { "docker" };
            return Some(format!(
                "the sandbox's Docker disk is full: free space with `{client} system prune`, or \
                 create a sandbox with a larger `--disk-size`"
            ));
        }

        if let State::Down(cause) = &*self.state.borrow() {
            return Some(with_log(cause));
        }

        let last_exit = self.last_exit.lock();
        let (_, cause) = last_exit.as_ref().filter(|(at, _)| *at >= since)?;
        Some(with_log(&format!("{cause}, and was started again: repeat the command")))
    }

    /// Asks the engine to stop its containers and to exit for good.
    pub(crate) fn stop(&self) {
        self.stopping.send_replace(true);
    }

    async fn supervise(&self, execs: &ExecTable) {
        let mut delay = RESTART_DELAY_MIN;
        let mut slow_retries = 0..SLOW_RETRIES;
        while !*self.stopping.borrow() {
            let began = Instant::now();
            let name = self.program.name();
            let cause = match self.run(execs).await {
                Ok(How::Signal(signal)) => format!("{name} was killed by signal {signal}"),
                Ok(How::Code(0)) => format!("{name} exited"),
                Ok(How::Code(code)) => {
                    format!("{name} exited with code {code} ({})", self.log.last_words())
                }
                Err(refusal) => format!("cannot start {name}: {refusal}"),
            };
            self.log.note(&cause);

            // Retry a slow start at once. The state stays `Starting`, so commands keep waiting.
            let is_awaited = *self.state.borrow() == State::Starting;
            if is_awaited && began.elapsed() >= SLOW_START && slow_retries.next().is_some() {
                continue;
            }

            // Commands wait for an engine that has worked before, but not for one that failed to start.
            let exit = Some((Instant::now(), cause.clone()));
            *self.last_exit.lock() = exit;
            let was_ready = *self.state.borrow() == State::Ready;
            self.state.send_replace(if was_ready { State::Starting } else { State::Down(cause) });
            delay = if was_ready { RESTART_DELAY_MIN } else { RESTART_DELAY_MAX.min(2 * delay) };
            sleep(delay).await;
        }
    }

    /// Runs the daemon once, until it exits.
    async fn run(&self, execs: &ExecTable) -> Result<How, Refusal> {
        let program = self.program;
        let settings = execs.settings();
        let socket_folder = Arc::clone(&self.socket_folder);
        let arguments = blocking(move || {
            disk::check_space();
            let _ = rustix::fs::unlinkat(&socket_folder, SOCKET_NAME, AtFlags::empty());
            Ok(match program {
                Program::Dockerd => {
                    format!("--config-file {}", config::write_for_dockerd(&settings.files)?)
                }
                Program::Podman => format!("system service --time=0 unix://{SOCKET}"),
            })
        });
        let arguments =
            arguments.await.map_err(|error| Refusal::io("cannot write its settings", &error))?;
        let daemon = self.spawn(execs, &arguments).await?;

        // Neither of these two futures completes, so only the daemon's exit ends the run.
        let serve = async {
            while self.answers().await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
            self.state.send_replace(State::Ready);
            // Podman leaves restart policies to a systemd unit, which runs this.
            self.for_podman(execs, "start --all --filter restart-policy=always").await;
            std::future::pending::<()>().await;
        };

        let stop = async {
            let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
            self.for_podman(execs, "stop --all").await;
            daemon.terminate();
            std::future::pending::<()>().await;
        };

        tokio::select! {
            how = daemon.exit() => how.map_err(|error| Refusal::io("cannot wait for it", &error)),
            _ = async { tokio::join!(serve, stop) } => Ok(How::Code(0)),
        }
    }

    /// Starts a Podman command in the background, for work that dockerd does by itself.
    async fn for_podman(&self, execs: &ExecTable, arguments: &str) {
        if self.program == Program::Podman
            && let Ok(command) = self.spawn(execs, arguments).await
        {
            tokio::spawn(async move { command.exit().await });
        }
    }

    async fn spawn(&self, execs: &ExecTable, arguments: &str) -> Result<Daemon, Refusal> {
        let start = ExecStart {
            argv: [self.program.name()]
                .into_iter()
                .chain(arguments.split(' '))
                .map(Vec::from)
                .collect(),
            env: vec![format!("PATH={}", self.path).into()],
            cwd: "/".into(),
            user_spec: "0:0".into(),
            no_entrypoint: true,
            ..ExecStart::default()
        };
        Daemon::spawn(execs, start, CGROUP, self.log.writer.as_fd()).await
    }

    /// Pings the engine, and gives its socket to the sandbox's user.
    async fn answers(&self) -> io::Result<()> {
        let path = proc_fd_path(self.socket_folder.as_fd()).join(SOCKET_NAME);
        // The lookup may block on a remote image.
        let socket = blocking(move || std::os::unix::net::UnixStream::connect(path)).await?;
        socket.set_nonblocking(true)?;
        let mut socket = UnixStream::from_std(socket)?;

        socket.write_all(b"GET /_ping HTTP/1.0\r\n\r\n").await?;
        let mut status = [0; 12];
        socket.read_exact(&mut status).await?;
        if !status.ends_with(b" 200") {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let folder = Arc::clone(&self.socket_folder);
        let (uid, gid) = self.owner;
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        blocking(move || Ok(rustix::fs::chownat(folder, SOCKET_NAME, Some(uid), Some(gid), flags)?))
            .await
    }
}

fn with_log(cause: &str) -> String {
    format!("{cause}; its log is {FOLDER}/{} in the sandbox", log::NAME)
}
