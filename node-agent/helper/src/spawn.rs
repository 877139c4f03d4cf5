//! Starts a VMM: forks a child that enters its jail, drops privileges and execs the program.
#![expect(unsafe_code, reason = "fork and dropping privileges")]

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Gid, PidfdFlags, Resource, Rlimit, Uid, pidfd_open, setrlimit};

use crate::cgroups::Cgroup;
use crate::confine::{self, Files, Limits};
use crate::jail;
use crate::pci::Address;
use crate::protocol::{Access, Spawn};

/// Time allowed from fork to exec.
const START_TIMEOUT: Timespec = Timespec { tv_sec: 20, tv_nsec: 0 };
/// Maximum length of the child's error message.
const PROBLEM_MAX: u64 = 4096;

/// A spawn request with its descriptors and assigned user.
#[derive(Debug)]
pub(crate) struct Launch {
    pub(crate) spawn: Spawn,
    /// One descriptor for each of `spawn.files`.
    pub(crate) files: Vec<OwnedFd>,
    pub(crate) log: OwnedFd,
    pub(crate) inherited: Option<OwnedFd>,
    /// The node agent's user and group, which own the passed files.
    pub(crate) agent: (u32, u32),
    pub(crate) uid: u32,
    /// An empty directory on which to mount the root.
    pub(crate) root_dir: PathBuf,
    /// The assigned PCI devices and their IOMMU groups.
    pub(crate) devices: Vec<(Address, u32)>,
}

/// Starts the VMM in its cgroup. Returns its pid and pidfd once it has exec'd.
pub(crate) fn start(launch: &Launch, cgroup: &Cgroup) -> io::Result<(i32, OwnedFd)> {
    let users = jail::map_users(launch.agent, (launch.uid, launch.uid))?;
    let (failure, error_pipe) = io::pipe()?;

    // SAFETY: this process is single-threaded, so the child is not limited to async-signal-safe
    // calls.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        drop(failure);
        let mut error_pipe = error_pipe;
        let Err(error) = exec_vmm(launch, cgroup, &users, &mut error_pipe);
        let _ = error_pipe.write_all(error.to_string().as_bytes());
        // SAFETY: exits the child without running the parent's exit handlers.
        unsafe { libc::_exit(127) };
    }

    drop(error_pipe);
    let child = jail::forked_child(pid)?;
    let watched = pidfd_open(child, PidfdFlags::NONBLOCK).map_err(io::Error::from);
    match watched.and_then(|pidfd| wait_for_exec(failure).map(|()| pidfd)) {
        Ok(pidfd) => Ok((pid, pidfd)),
        Err(error) => {
            let _ = rustix::process::kill_process(child, rustix::process::Signal::KILL);
            let _ = rustix::process::waitpid(Some(child), rustix::process::WaitOptions::empty());
            Err(error)
        }
    }
}

/// Waits for the child's exec, which closes the error pipe with nothing written.
fn wait_for_exec(failure: PipeReader) -> io::Result<()> {
    let mut ready = [PollFd::new(&failure, PollFlags::IN)];
    if poll(&mut ready, Some(&START_TIMEOUT))? == 0 {
        return Err(io::Error::other(format!(
            "it did not start within {} s",
            START_TIMEOUT.tv_sec
        )));
    }
    let mut problem = String::new();
    failure.take(PROBLEM_MAX).read_to_string(&mut problem)?;
    if problem.is_empty() { Ok(()) } else { Err(io::Error::other(problem)) }
}

/// Runs in the child. Returns only on failure.
fn exec_vmm(
    launch: &Launch,
    cgroup: &Cgroup,
    users: &File,
    error_pipe: &mut PipeWriter,
) -> io::Result<!> {
    let pid = i32::try_from(std::process::id()).map_err(io::Error::other)?;
    cgroup.enter(pid)?;
    rustix::process::setsid()?;
    default_signals();

    let Launch { spawn, files, .. } = launch;
    let program = Path::new(&spawn.program);
    let mut contents = jail::collect(&spawn.files, files, program, users.as_fd())?;
    let mut allowed = allowed(spawn);
    if !launch.devices.is_empty() {
        contents.add_vfio(&launch.devices)?;
        allowed.devices.push(jail::VFIO_NODES.into());
        allowed.read.push(jail::PCI_DEVICES.into());
        // VFIO pins all of the guest's memory.
        let most = Some(spawn.bounds.memory_bytes);
        setrlimit(Resource::Memlock, Rlimit { current: most, maximum: most }).map_err(|error| {
            io::Error::other(format!("could not raise the locked-memory limit: {error}"))
        })?;
    }

    let uid = Uid::from_raw(launch.uid);
    let gid = Gid::from_raw(launch.uid);
    contents.enter(&launch.root_dir, (uid, gid))?;

    // Landlock's rules refer to the files of the jail, so they are built after entering it.
    if spawn.background {
        confine::background_self()?;
    }
    let rules = if confine::is_available() { Some(confine::prepare(&allowed)?) } else { None };
    drop_privileges(uid, gid)?;

    let limits =
        Limits { data_bytes: spawn.bounds.data_bytes, file_bytes: spawn.bounds.file_bytes };
    rustix::process::chdir(&spawn.dir)?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    rustix::stdio::dup2_stdout(&launch.log)?;
    rustix::stdio::dup2_stderr(&launch.log)?;
    confine::confine_self(rules, limits)?;

    if let (Some(fd), Some(number)) = (&launch.inherited, spawn.inherit) {
        // The inherited descriptor would replace the error pipe, so move that out of the way.
        if error_pipe.as_raw_fd() == number {
            *error_pipe = error_pipe.try_clone()?;
        }
        inherit_as(fd, number)?;
    }

    Err(Command::new(program).args(&spawn.args).env_clear().exec())
}

/// Returns the paths that Landlock allows inside the jail.
fn allowed(spawn: &Spawn) -> Files {
    Files {
        program: spawn.program.clone().into(),
        read: paths_with(spawn, Access::Read),
        write: paths_with(spawn, Access::Write),
        own: paths_with(spawn, Access::Own),
        devices: vec!["/dev/kvm".into(), "/dev/userfaultfd".into()],
    }
}

fn paths_with(spawn: &Spawn, access: Access) -> Vec<PathBuf> {
    let mounts = spawn.files.iter().filter(|mount| mount.access == access);
    mounts.map(|mount| PathBuf::from(&mount.path)).collect()
}

/// Permanently drops root: supplementary groups, ids and, with them, all capabilities.
fn drop_privileges(uid: Uid, gid: Gid) -> io::Result<()> {
    // SAFETY: plain system calls in a single-threaded process.
    unsafe {
        let uid = uid.as_raw();
        let gid = gid.as_raw();
        let done = libc::setgroups(0, std::ptr::null()) == 0
            && libc::setresgid(gid, gid, gid) == 0
            && libc::setresuid(uid, uid, uid) == 0;
        if !done {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// Makes `fd` survive exec as descriptor `number`.
fn inherit_as(fd: &OwnedFd, number: i32) -> io::Result<()> {
    if fd.as_raw_fd() == number {
        return Ok(rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::empty())?);
    }
    // SAFETY: the arguments are plain integers. Any descriptor that this replaces is close-on-exec.
    if unsafe { libc::dup2(fd.as_raw_fd(), number) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Resets all signal dispositions and the signal mask.
fn default_signals() {
    // SAFETY: plain system calls on a local value.
    unsafe {
        for signal in 1..=64 {
            libc::signal(signal, libc::SIG_DFL);
        }
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
    }
}
