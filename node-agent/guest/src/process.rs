//! Startup as PID 1 of a sandbox on the node's kernel (`--isolation process`). Creates the
//! sandbox's namespaces and a small root with its disks, and drops unneeded privileges. The rest of
//! the guest agent then sees much the same environment as in a VM.
//!
//! This runs before any thread exists, and releases the node's mounts, ids and descriptors. The
//! root and rootless paths differ in which process creates the user namespace, and only root can
//! mount disk images.
#![expect(unsafe_code, reason = "inherited descriptors, prctl and ids have no safe form")]

mod gpus;
mod ids;
pub(crate) mod loops;
mod sources;

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use prost::Message;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::{CapabilitySet, UnshareFlags};
use towline_proto::process::{GATE_FD, LINK_FD, ProcessSetup, SETUP_FD};

use crate::boot::mount;
use sources::Sources;

/// The directory in which the layers and the writable disk are mounted.
pub(crate) const PREPARED: &str = "/prepared";
/// Device nodes to provide, with their major and minor numbers.
const DEVICES: [(&str, u32, u32); 8] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
    ("fuse", 10, 229),
    ("net/tun", 10, 200),
];
/// Capabilities to drop. Most have no effect in a user namespace anyway.
const DROPPED_CAPABILITIES: [CapabilitySet; 14] = [
    CapabilitySet::SYS_MODULE,
    CapabilitySet::SYS_RAWIO,
    CapabilitySet::SYS_PACCT,
    CapabilitySet::SYS_TIME,
    CapabilitySet::SYS_TTY_CONFIG,
    CapabilitySet::SYSLOG,
    CapabilitySet::WAKE_ALARM,
    CapabilitySet::BLOCK_SUSPEND,
    CapabilitySet::MAC_OVERRIDE,
    CapabilitySet::MAC_ADMIN,
    CapabilitySet::AUDIT_CONTROL,
    CapabilitySet::AUDIT_READ,
    CapabilitySet::PERFMON,
    CapabilitySet::BPF,
];

/// Sets up the sandbox and returns the guest link's listening socket.
pub fn prepare() -> io::Result<UnixListener> {
    let setup = receive()?;
    let link: UnixListener = inherited(LINK_FD)?.into();
    let root_dir = Path::new(std::ffi::OsStr::from_bytes(&setup.place));

    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .map_err(context("cannot make mounts private"))?;
    let sources = Sources::open(&setup)?;
    let by_root = setup.first_id.is_some();
    if !by_root {
        // The node agent has created the user namespace and mapped its ids.
        ids::become_root()?;
        own_namespaces(UnshareFlags::empty())?;
    }

    // Build the new root while the node's files are still reachable.
    make_root(root_dir, by_root)?;
    gpus::add(root_dir, &setup)
        .map_err(|error| io::Error::other(format!("cannot add the GPUs: {error}")))?;
    let users =
        setup.first_id.map(|first| ids::namespace(&root_dir.join("proc"), first)).transpose()?;
    sources.mount(&root_dir.join(&PREPARED[1..]), users.as_ref())?;

    leave_host(root_dir)?;
    protect_from_oom();

    // A node agent that runs as root has kept its privileges for the mounts above. Give them up now.
    if let Some(users) = users {
        ids::enter(&users)?;
        own_namespaces(UnshareFlags::NEWNS)?;
        ids::become_root()?;
    }

    mount_own()?;
    take_standard_descriptors()?;
    drop_capabilities()?;
    filter_system_calls(&setup.filter)?;
    Ok(link)
}

/// Creates the namespaces, other than the pid namespace, that the user namespace must own.
fn own_namespaces(more: UnshareFlags) -> io::Result<()> {
    let own = UnshareFlags::NEWNET
        | UnshareFlags::NEWUTS
        | UnshareFlags::NEWIPC
        | UnshareFlags::NEWCGROUP;
    // SAFETY: no descriptor table is unshared.
    unsafe { rustix::thread::unshare_unsafe(own | more) }
        .map_err(context("cannot create namespaces"))
}

/// Reads the setup and waits until the node agent has recorded this process.
fn receive() -> io::Result<ProcessSetup> {
    let mut bytes = Vec::new();
    File::from(inherited(SETUP_FD)?).read_to_end(&mut bytes)?;
    let mut go = [0];
    File::from(inherited(GATE_FD)?).read_exact(&mut go).map_err(|error| {
        io::Error::new(
            error.kind(),
            "the node agent exited before the sandbox was allowed to start",
        )
    })?;
    ProcessSetup::decode(bytes.as_slice()).map_err(io::Error::other)
}

fn inherited(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: the node agent passed this descriptor, and this function is called once per number.
    let fd = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&fd, rustix::io::FdFlags::CLOEXEC)?;
    Ok(fd)
}

/// Creates the tmpfs that becomes the guest agent's root. The node's root owns it, so the sandbox
/// cannot modify it from its user namespace.
fn make_root(root_dir: &Path, by_root: bool) -> io::Result<()> {
    let quiet = MountFlags::NOSUID | MountFlags::NOATIME;
    mount("tmpfs", root_dir, "tmpfs", quiet, "mode=755,size=1m,nr_inodes=256")?;
    for folder in ["proc", "sys", "dev", "dev/net", "run", "tmp", &PREPARED[1..]] {
        std::fs::create_dir(root_dir.join(folder))?;
    }

    let hard = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("proc", &root_dir.join("proc"), "proc", hard, "")?;
    // In a user namespace, sysfs can be mounted only if an instance is already visible.
    mount("sysfs", &root_dir.join("sys"), "sysfs", hard, "")?;
    for device in &DEVICES {
        make_device(&root_dir.join("dev"), device, by_root)
            .map_err(|error| io::Error::new(error.kind(), format!("/dev/{}: {error}", device.0)))?;
    }
    Ok(())
}

fn make_device(folder: &Path, device: &(&str, u32, u32), by_root: bool) -> io::Result<()> {
    let (name, major, minor) = *device;
    let path = folder.join(name);

    if by_root {
        let mode = Mode::from_raw_mode(0o666);
        let number = rustix::fs::makedev(major, minor);
        rustix::fs::mknodat(rustix::fs::CWD, &path, FileType::CharacterDevice, mode, number)?;
        Ok(rustix::fs::chmod(&path, mode)?)
    } else {
        let hosts = Path::new("/dev").join(name);
        // Without FUSE, local images are unavailable. Without TUN, the guest agent later exits with
        // an error.
        if !hosts.exists() {
            return Ok(());
        }
        File::create(&path)?;
        Ok(rustix::mount::mount_bind(&hosts, &path)?)
    }
}

/// Pivots into the new root and detaches all of the node's mounts.
fn leave_host(root_dir: &Path) -> io::Result<()> {
    rustix::process::chdir(root_dir).map_err(context("cannot enter the sandbox's root"))?;
    rustix::process::pivot_root(".", ".")
        .map_err(context("cannot change to the sandbox's root"))?;
    rustix::mount::unmount(".", UnmountFlags::DETACH)
        .map_err(context("cannot detach the node's root"))?;
    rustix::process::chdir("/").map_err(context("cannot enter the sandbox's root"))
}

/// Exempts the guest agent, but not its commands, from the OOM killer. Best effort, as it needs
/// root.
fn protect_from_oom() {
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
}

/// Mounts the file systems that must be mounted from inside the new namespaces.
fn mount_own() -> io::Result<()> {
    let hard = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("sysfs", Path::new("/sys"), "sysfs", hard, "")?;
    mount("cgroup2", Path::new("/sys/fs/cgroup"), "cgroup2", hard, "")?;
    for folder in ["/run", "/tmp"] {
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        mount("tmpfs", Path::new(folder), "tmpfs", flags, "mode=755,size=16m")?;
    }
    Ok(())
}

/// Redirects stdin and stdout to the sandbox's /dev/null. Stderr stays the log, whose size the node
/// agent has fixed.
fn take_standard_descriptors() -> io::Result<()> {
    let null = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty())?;
    rustix::stdio::dup2_stdin(null.as_fd())?;
    rustix::stdio::dup2_stdout(null.as_fd())?;
    Ok(())
}

fn drop_capabilities() -> io::Result<()> {
    let mut dropped = CapabilitySet::empty();
    for capability in DROPPED_CAPABILITIES {
        dropped |= capability;
        match rustix::thread::remove_capability_from_bounding_set(capability) {
            // An older kernel does not have this capability.
            Ok(()) | Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(context("cannot drop capabilities")(error)),
        }
    }

    let mut sets = rustix::thread::capabilities(None)?;
    sets.effective -= dropped;
    sets.permitted -= dropped;
    sets.inheritable = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, sets).map_err(context("cannot drop capabilities"))
}

fn filter_system_calls(filter: &[u8]) -> io::Result<()> {
    let (encoded, _) = filter.as_chunks::<{ size_of::<libc::sock_filter>() }>();
    let mut instructions: Vec<libc::sock_filter> = encoded
        .iter()
        .map(|bytes| libc::sock_filter {
            code: u16::from_ne_bytes([bytes[0], bytes[1]]),
            jt: bytes[2],
            jf: bytes[3],
            k: u32::from_ne_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
        })
        .collect();

    let program = libc::sock_fprog {
        len: u16::try_from(instructions.len()).map_err(io::Error::other)?,
        filter: instructions.as_mut_ptr(),
    };
    // SAFETY: the program points to that many instructions, and the kernel copies them.
    let result = unsafe {
        libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program, 0, 0)
    };

    if result == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    Err(io::Error::new(error.kind(), format!("cannot filter system calls: {error}")))
}

/// Returns a function that prefixes an error with context.
fn context<E: std::fmt::Display>(what: &'static str) -> impl Fn(E) -> io::Error {
    move |error| io::Error::other(format!("{what}: {error}"))
}
