//! The container of the workload's processes: namespaces under a small init that outlives each
//! exec, and a cgroup whose limits stop fork bombs and memory hogs from killing the guest agent.
//!
//! This protects against accidents, not attacks: root in the sandbox controls its kernel. Host
//! tests use [`Workload::host`], which has no namespaces or limits.

mod cgroup;
mod init;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustix::fs::{Mode, OFlags};
use rustix::process::Pid;
use tokio::sync::Mutex;
use towline_proto::v1::StreamErrorCode;

pub use cgroup::{Cgroups, Limits};
pub(crate) use cgroup::{ExecCgroup, FreezeReason};
pub use init::{INIT_NAME, run_init};

use crate::containers::Engine;
use crate::exec::{ExecKey, Spawner};
use crate::log::Logs;
use crate::refusal::Refusal;
use init::Init;

/// The environment in which commands are started.
#[derive(Debug)]
pub struct Workload {
    spool: PathBuf,
    logs: Logs,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Host { spawner: Arc<Spawner> },
    Sandbox(Box<Sandbox>),
}

#[derive(Debug)]
struct Sandbox {
    root: PathBuf,
    /// The workload's instance of devpts.
    terminals: OwnedFd,
    cgroups: Cgroups,
    /// Restarted if it exits, which `reboot` in a pid namespace causes.
    init: Mutex<Option<(Init, Entry)>>,
    engine: OnceLock<Arc<Engine>>,
}

/// The handles needed to start a process in the workload.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) spawner: Arc<Spawner>,
    pub(crate) init: Option<Arc<OwnedFd>>,
}

impl Workload {
    /// Creates a workload of plain host processes, for tests.
    pub fn host(spool: &Path) -> io::Result<Self> {
        let spawner = Arc::new(Spawner::start(None)?);
        Ok(Self { spool: spool.to_owned(), logs: Logs::default(), kind: Kind::Host { spawner } })
    }

    /// Creates the workload of a sandbox whose root is mounted at `root`.
    pub async fn sandbox(root: &Path, spool: &Path, cgroups: Cgroups) -> Result<Self, Refusal> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let terminals = rustix::fs::open(root.join("dev/pts"), flags, Mode::empty())
            .map_err(|error| Refusal::io("cannot open the sandbox's terminals", &error.into()))?;

        let sandbox = Sandbox {
            root: root.to_owned(),
            terminals,
            cgroups,
            init: Mutex::default(),
            engine: OnceLock::new(),
        };
        let workload = Self {
            spool: spool.to_owned(),
            logs: Logs::default(),
            kind: Kind::Sandbox(Box::new(sandbox)),
        };
        workload.enter().await?;
        Ok(workload)
    }

    /// Returns the spool directory, which is hidden from the workload.
    pub(crate) fn spool(&self) -> &Path {
        &self.spool
    }

    /// Returns the logs of the commands.
    pub(crate) fn logs(&self) -> &Logs {
        &self.logs
    }

    /// Returns the cgroups. A host workload has none.
    pub(crate) fn cgroups(&self) -> Option<&Cgroups> {
        match &self.kind {
            Kind::Host { .. } => None,
            Kind::Sandbox(sandbox) => Some(&sandbox.cgroups),
        }
    }

    /// Returns the container engine of a sandbox with `--docker`.
    pub(crate) fn engine(&self) -> Option<&Arc<Engine>> {
        match &self.kind {
            Kind::Host { .. } => None,
            Kind::Sandbox(sandbox) => sandbox.engine.get(),
        }
    }

    /// Sets the container engine, once.
    pub(crate) fn set_engine(&self, engine: Arc<Engine>) {
        if let Kind::Sandbox(sandbox) = &self.kind {
            let _ = sandbox.engine.set(engine);
        }
    }

    /// Returns whether commands switch to their user.
    pub(crate) fn becomes_users(&self) -> bool {
        matches!(self.kind, Kind::Sandbox(_))
    }

    /// Returns the handles for starting a process, first starting the workload's init if needed.
    pub(crate) async fn enter(&self) -> Result<Entry, Refusal> {
        let sandbox = match &self.kind {
            Kind::Host { spawner } => {
                return Ok(Entry { spawner: Arc::clone(spawner), init: None });
            }
            Kind::Sandbox(sandbox) => sandbox,
        };

        let mut init = sandbox.init.lock().await;
        if let Some((alive, entry)) = &*init
            && alive.is_alive()
        {
            return Ok(entry.clone());
        }

        let new = Init::start(&sandbox.root, sandbox.cgroups.of_init())
            .await
            .map_err(|error| no_namespaces(&error))?;
        let pidfd = new.pidfd();
        let spawner =
            Spawner::start(Some(Arc::clone(&pidfd))).map_err(|error| no_namespaces(&error))?;
        let spawner = Arc::new(spawner);
        let entry = Entry { spawner, init: Some(pidfd) };
        *init = Some((new, entry.clone()));
        Ok(entry)
    }

    /// Creates a cgroup for one exec.
    pub(crate) fn exec_cgroup(&self, key: &ExecKey) -> Result<Option<ExecCgroup>, Refusal> {
        match &self.kind {
            Kind::Host { .. } => Ok(None),
            Kind::Sandbox(sandbox) => sandbox
                .cgroups
                .make(key)
                .map(Some)
                .map_err(|error| Refusal::io("cannot create the command's cgroup", &error)),
        }
    }

    /// Opens a pseudoterminal in the workload's devpts and returns its master and slave.
    pub(crate) fn open_terminal(&self) -> io::Result<(OwnedFd, OwnedFd)> {
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let master = match &self.kind {
            Kind::Host { .. } => rustix::fs::open("/dev/ptmx", flags, Mode::empty())?,
            Kind::Sandbox(sandbox) => {
                rustix::fs::openat(&sandbox.terminals, "ptmx", flags, Mode::empty())?
            }
        };
        rustix::pty::unlockpt(&master)?;
        let open = rustix::pty::OpenptFlags::RDWR
            | rustix::pty::OpenptFlags::NOCTTY
            | rustix::pty::OpenptFlags::CLOEXEC;
        let slave = rustix::pty::ioctl_tiocgptpeer(&master, open)?;
        Ok((master, slave))
    }

    /// Freezes all processes of the workload.
    pub(crate) async fn freeze(&self, reason: FreezeReason) -> io::Result<()> {
        match &self.kind {
            Kind::Host { .. } => Err(io::Error::other("a host workload has no cgroup to freeze")),
            Kind::Sandbox(sandbox) => sandbox.cgroups.freeze(reason).await,
        }
    }

    /// Thaws the workload, unless it is also frozen for another reason.
    pub(crate) fn thaw(&self, reason: FreezeReason) -> io::Result<()> {
        match &self.kind {
            Kind::Host { .. } => Ok(()),
            Kind::Sandbox(sandbox) => sandbox.cgroups.thaw(reason),
        }
    }

    /// Sets the hostname in both the guest agent's and the workload's UTS namespace.
    pub(crate) async fn set_hostname(&self, name: &str) -> io::Result<()> {
        rustix::system::sethostname(name.as_bytes())?;
        let Kind::Sandbox(sandbox) = &self.kind else { return Ok(()) };
        let init = sandbox.init.lock().await.as_ref().map(|(init, _)| init.pidfd());
        let Some(init) = init else { return Ok(()) };

        let name = name.to_owned();
        // Use a throwaway thread, because it stays in the namespace that it joins.
        let renamed = std::thread::spawn(move || {
            let kinds = rustix::thread::ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME;
            rustix::thread::move_into_thread_name_spaces(init.as_fd(), kinds)?;
            rustix::system::sethostname(name.as_bytes())
        });
        renamed.join().map_err(|_| io::Error::other("the renaming thread died"))??;
        Ok(())
    }

    /// Stops all processes of the workload: SIGTERM, then SIGKILL after the grace period.
    pub async fn end(&self, grace: std::time::Duration) {
        if let Kind::Sandbox(sandbox) = &self.kind {
            if let Some(engine) = sandbox.engine.get() {
                engine.stop();
            }
            sandbox.cgroups.end_all(grace).await;
            if let Some((init, _)) = sandbox.init.lock().await.take() {
                init.kill().await;
            }
        }
    }
}

fn no_namespaces(error: &io::Error) -> Refusal {
    let message = format!("cannot create the workload's namespaces: {error}");
    Refusal::new(StreamErrorCode::NotRunning, message)
}

/// Creates the cgroups and the init of a workload whose root is not mounted yet, so that a template
/// includes them.
pub(crate) fn prepare(cgroups: &Path, root: &Path) -> io::Result<()> {
    init::start_spare(root, &Cgroups::make_for_init(cgroups)?)
}

/// Sends a signal to a process group, ignoring one that no longer exists.
#[expect(unsafe_code, reason = "rustix has no type for real-time signals")]
pub(crate) fn signal_group(group: Pid, number: i32) {
    // SAFETY: kill has no memory effects; a group's number is over 0, so never "all processes".
    unsafe { libc::kill(-group.as_raw_nonzero().get(), number) };
}

/// Sends a signal to a process, ignoring one that no longer exists.
#[expect(unsafe_code, reason = "rustix has no type for real-time signals")]
pub(crate) fn signal_process(process: Pid, number: i32) {
    // SAFETY: kill has no memory effects.
    unsafe { libc::kill(process.as_raw_nonzero().get(), number) };
}
