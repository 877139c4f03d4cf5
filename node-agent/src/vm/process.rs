//! The `process` driver: a sandbox is a group of host processes in namespaces, cgroups and a
//! seccomp filter. The same guest agent runs as its first process and listens on a Unix socket.
//!
//! The kernel is shared, so this is weaker than a VM: the sandbox must request it and the node must
//! allow it. The guest agent builds the sandbox from inside (`node-agent/guest/src/process.rs`).
//! This module does the setup before it starts and the cleanup after it exits.

mod connections;
mod filter;
mod flush;
mod spawn;

use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use prost::Message;
use sha2::{Digest, Sha256};
use towline_node_helper::cgroups::{Cgroup, DeviceRule, Limits, Parent, Tree};
use towline_proto::process::{IDS, PROCESS_NAME, ProcessSetup};
use towline_proto::v1::Isolation;

use super::procfs::of_program;
use super::{
    Accel, Capabilities, GpuDevices, Hypervisor, HypervisorError, LINK_SOCKET, Vm, VmSpec,
};
use spawn::Stdio;

pub(super) use flush::{flush_mounts, has_read_only_disk, trim_mounts};

/// The executable of a sandbox's first process as /proc shows it: the guest agent, from a memfd.
pub(super) const PROGRAM: &str = "/memfd:towline-guest-agent";
/// Allowance for the guest agent's own processes and threads, on top of the workload's.
const AGENTS_PROCESSES: u64 = 64;
/// Parent of all sandboxes' cgroups, in each hierarchy.
const CGROUPS: &str = "towline";
/// Maximum size of the guest agent's log.
const LOG_MAX: u64 = 64 << 10;
/// The user id range that systemd reserves for containers: its first id, and the number of
/// sandboxes that it can hold.
const IDS_FIRST: u32 = 0x0008_0000;
const IDS_SANDBOXES: u32 = (0x7000_0000 - IDS_FIRST) / IDS;

/// The `process` driver.
#[derive(Debug)]
pub struct Process {
    program: File,
    filter: Vec<u8>,
    cgroups: Arc<Tree>,
    capabilities: Capabilities,
}

impl Process {
    /// Creates the driver. Copies the static guest agent into a sealed memfd, which no sandbox can
    /// modify.
    pub fn new(guest_agent: &Path) -> Result<Self, HypervisorError> {
        Self::below(None, guest_agent)
    }

    /// Like [`Self::new`], for sandboxes below this cgroup.
    pub(crate) fn below(
        parent: Option<&Parent>,
        guest_agent: &Path,
    ) -> Result<Self, HypervisorError> {
        let io = HypervisorError::io;
        if !rustix::process::geteuid().is_root() {
            return Err(HypervisorError::NoPrivileges);
        }

        let content = fs::read(guest_agent).map_err(io("read", guest_agent))?;
        let program = spawn::sealed(c"towline-guest-agent", &content, true)
            .map_err(io("copy to memory", guest_agent))?;

        let cgroups = Tree::find_below(parent, CGROUPS).map_err(|error| match error.kind() {
            io::ErrorKind::Unsupported => {
                HypervisorError::Spec(format!("the `process` driver needs cgroups: {error}"))
            }
            _ => io("look for cgroups in", Path::new("/proc/self/mountinfo"))(error),
        });
        let cgroups = Arc::new(cgroups?);
        cgroups.sweep();

        let capabilities = Capabilities {
            driver: "process",
            version: env!("CARGO_PKG_VERSION").into(),
            isolation: Isolation::Process,
            accel: Accel::None,
            accel_reason: String::new(),
            snapshot: false,
            hotplug: false,
            gpu: true,
            landlock: false,
            own_kernel: false,
            disk_limit: true,
            memory_limit: cgroups.limits("memory"),
            memory_limit_ends_commands: cgroups.can_limit_commands(),
            process_limit: cgroups.limits("pids"),
            missing: cgroups.missing(),
        };
        Ok(Self { program, filter: filter::program()?, cgroups, capabilities })
    }

    fn spawn(
        &self,
        spec: &VmSpec,
        gpus: Option<&GpuDevices>,
        repair_disk: bool,
    ) -> Result<Vm, HypervisorError> {
        spec.check()?;
        let io = HypervisorError::io;
        let dir = fs::canonicalize(&spec.dir).map_err(io("find", &spec.dir))?;
        let Some(upper) = &spec.upper else {
            return Err(HypervisorError::Spec("a process sandbox needs a writable disk".into()));
        };

        let first_id = first_id(&dir);
        let setup = ProcessSetup {
            place: dir.as_os_str().as_bytes().to_vec(),
            layers: spec
                .layers
                .iter()
                .map(|path| canonical_bytes(path))
                .collect::<Result<_, _>>()?,
            upper: canonical_bytes(upper)?,
            first_id: Some(first_id),
            filter: self.filter.clone(),
            devices: gpus.map(|gpus| gpus.nodes.clone()).unwrap_or_default(),
            driver_files: gpus.map(|gpus| gpus.files.clone()).unwrap_or_default(),
            repair_disk,
        };

        // The cgroup is named after the directory, so an earlier run may have left it behind.
        let cgroup = self.cgroups.of(&dir);
        let limits = Limits {
            memory_bytes: spec.memory_mib << 20,
            processes: u64::from(spec.processes_max) + AGENTS_PROCESSES,
            cpus: spec.cpus,
        };
        remove(&cgroup).map_err(io("clean the cgroup of", &dir))?;
        cgroup.make(&limits, first_id).map_err(io("create the cgroup of", &dir))?;

        let restricted = gpus.map_or(Ok(()), |gpus| cgroup.allow_only(&device_rules(gpus)));
        let restricted = restricted.map_err(io("restrict the devices of", &dir));
        let started = restricted.and_then(|()| self.start(&setup, &dir, &cgroup));
        if started.is_err() {
            let _ = cgroup.remove();
        }
        started
    }

    /// Starts the first process, and releases it only after its identity is recorded.
    fn start(
        &self,
        setup: &ProcessSetup,
        dir: &Path,
        cgroup: &Cgroup,
    ) -> Result<Vm, HypervisorError> {
        let io = HypervisorError::io;
        let link = listen(dir).map_err(io("listen in", dir))?;
        let setup = spawn::sealed(c"towline-setup", &setup.encode_to_vec(), false);
        let setup = setup.map_err(io("prepare", dir))?;
        let log = spawn::bounded(c"towline-log", LOG_MAX).map_err(io("prepare", dir))?;
        let null = File::open("/dev/null").map_err(io("open", Path::new("/dev/null")))?;
        let (gate, gate_writer) = io::pipe().map_err(io("prepare", dir))?;
        let stdio = Stdio {
            null: null.as_fd(),
            log: log.as_fd(),
            setup: setup.as_fd(),
            link: link.as_fd(),
            gate: gate.as_fd(),
        };

        let name = CString::new(PROCESS_NAME).expect("a name without NUL");
        let place = CString::new(dir.as_os_str().as_bytes()).expect("a path without NUL");
        let namespaces = libc::CLONE_NEWNS | libc::CLONE_NEWPID;
        let spawned = spawn::spawn(self.program.as_fd(), [&name, &place], &stdio, namespaces);
        let mut spawned = spawned.map_err(|source| spawn_failed(dir, source))?;
        let runs = spawned.runs();
        let vm = Vm::sandbox(spawned.pid, dir, log, cgroup.clone())?;
        runs.map_err(|source| spawn_failed(dir, source))?;

        // The process waits at the gate, so it starts nothing outside its cgroup or unrecorded.
        cgroup.enter(spawned.pid).map_err(io("fill the cgroup of", dir))?;
        vm.record()?;
        // If the node agent dies before this write, the closed pipe makes the sandbox exit.
        (&gate_writer).write_all(b"g").map_err(io("release the first process in", dir))?;
        Ok(vm)
    }
}

impl Hypervisor for Process {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn boot<'a>(&'a self, spec: &'a VmSpec) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move { self.spawn(spec, None, false) })
    }

    fn boot_for_repair<'a>(
        &'a self,
        spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move { self.spawn(spec, None, true) })
    }

    fn boot_with_gpus<'a>(
        &'a self,
        spec: &'a VmSpec,
        gpus: &'a GpuDevices,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move { self.spawn(spec, Some(gpus), false) })
    }

    fn adopt(&self, dir: &Path) -> Result<Option<Vm>, HypervisorError> {
        // A deleted directory has no VM, but may have left a cgroup named after its path.
        let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
        let cgroup = self.cgroups.of(&dir);
        match Vm::find_sandbox(&dir, cgroup.clone()) {
            Some(vm) => Ok(Some(vm)),
            None => {
                remove(&cgroup).map_err(HypervisorError::io("clean the cgroup of", &dir))?;
                Ok(None)
            }
        }
    }

    fn strays(&self, folder: &Path) -> Vec<Vm> {
        let folder = fs::canonicalize(folder).unwrap_or_else(|_| folder.to_owned());
        let mut strays = Vec::new();
        for pid in of_program(Path::new(PROGRAM)) {
            let Some(place) = Self::place_of(pid) else { continue };
            if place.starts_with(&folder) && !place.exists() {
                strays.extend(Vm::stray(pid, &place, self.cgroups.of(&place)));
            }
        }
        strays
    }
}

impl Process {
    /// Returns the sandbox directory from a process's arguments, if it is a sandbox's first
    /// process.
    fn place_of(pid: i32) -> Option<PathBuf> {
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let mut arguments = arguments.split(|&byte| byte == 0);
        if arguments.next()? != PROCESS_NAME.as_bytes() {
            return None;
        }
        Some(PathBuf::from(OsStr::from_bytes(arguments.next()?)))
    }
}

fn canonical_bytes(path: &Path) -> Result<Vec<u8>, HypervisorError> {
    Ok(super::canonical(path)?.into_os_string().into_encoded_bytes())
}

fn spawn_failed(dir: &Path, source: io::Error) -> HypervisorError {
    HypervisorError::Spawn { program: PROCESS_NAME.into(), dir: dir.to_owned(), source }
}

/// Returns the devices that a sandbox with these GPUs may open.
fn device_rules(gpus: &GpuDevices) -> Vec<DeviceRule> {
    // null, zero, full, random, urandom, tty, ptmx, tun, fuse and loop-control.
    const STANDARD: [(u32, u32); 10] =
        [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2), (10, 200), (10, 229), (10, 237)];
    const TERMINALS: DeviceRule = DeviceRule { is_block: false, major: 136, minor: None };
    // The first process mounts the disks before it leaves the host's /dev.
    const LOOPS: DeviceRule = DeviceRule { is_block: true, major: 7, minor: None };
    let numbers = STANDARD.into_iter().chain(gpus.nodes.iter().map(|it| (it.major, it.minor)));
    let rules =
        numbers.map(|(major, minor)| DeviceRule { is_block: false, major, minor: Some(minor) });
    rules.chain([TERMINALS, LOOPS]).collect()
}

/// Kills all remaining processes of a sandbox, including those blocked on an unanswered FUSE
/// request.
pub(super) fn kill(cgroup: &Cgroup) {
    // The cgroup may not exist.
    let _ = cgroup.kill();
    if let Err(error) = connections::abort(&cgroup.processes()) {
        tracing::warn!(%error, "could not abort the FUSE connections of a killed sandbox");
    }
}

/// Kills the processes in a cgroup and removes it.
fn remove(cgroup: &Cgroup) -> io::Result<()> {
    kill(cgroup);
    cgroup.remove()
}

/// Binds the guest link's socket before the sandbox starts. The directory's path may have any
/// length.
fn listen(dir: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(dir.join(LINK_SOCKET)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let folder = File::open(dir)?;
    let path = format!("/proc/self/fd/{}/{LINK_SOCKET}", folder.as_raw_fd());
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Returns the first id of the sandbox's user id range. Collisions are rare, and ids are not the
/// only isolation.
fn first_id(dir: &Path) -> u32 {
    let digest = Sha256::digest(OsStr::as_bytes(dir.as_os_str()));
    let number = u32::from_le_bytes([digest[28], digest[29], digest[30], digest[31]]);
    IDS_FIRST + number % IDS_SANDBOXES * IDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_ids_are_in_the_container_range() {
        for dir in ["/a", "/b", "/home/ann/.local/share/towline/node/sandboxes/x/vm"] {
            let first = first_id(Path::new(dir));
            assert!(first >= 524_288 && first.is_multiple_of(IDS), "{first}");
            assert!(u64::from(first) + u64::from(IDS) <= 0x7000_0000);
        }
    }
}
