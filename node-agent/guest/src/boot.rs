//! Early boot: standard descriptors, initial mounts, kernel modules and OOM protection, followed by
//! the sandbox-specific steps that wait for the configuration.
//!
//! A guest may be snapshotted after its hello and restored many times (a warm start). `prepare`
//! therefore does all that it can without touching a disk, the network or any secret that the
//! kernel generates only once. Errors name the failed step, because the node shows the end of the guest's console.
#![expect(
    unsafe_code,
    reason = "finit_module, SIOCSIFFLAGS and the entropy calls have no safe form"
)]

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;

#[doc(hidden)]
pub use crate::compat::boot_names::*;
use crate::configure::CGROUPS;

/// The initramfs directory with the modules and their load order.
const MODULES: &str = "/modules";
/// The disk driver, which must not bind to the disks before they are the sandbox's.
const DISK_MODULE: &str = "virtio_blk";
/// Modules for the PCI bus. Skipped on a VMM without one, to save boot time.
const PCI_MODULES: [&str; 6] = [
    "virtio_pci_modern_dev",
    "virtio_pci_legacy_dev",
    "virtio_pci",
    "vsock",
    "vmw_vsock_virtio_transport_common",
    "vmw_vsock_virtio_transport",
];
/// Modules for the MMIO bus and the devices that appear only on it.
const MMIO_MODULES: [&str; 2] = ["virtio_mmio", "virtio_console"];
/// The directory in which each CPU has a subdirectory, from `cpu0` on.
const CPUS: &str = "/sys/devices/system/cpu";
const PCI_DEVICES: &str = "/sys/bus/pci/devices";
pub(crate) const VIRTIO_VENDOR: &str = "0x1af4";
/// Controls whether virtio drivers bind to devices automatically.
const AUTOPROBE: &str = "/sys/bus/virtio/drivers_autoprobe";
/// The guest agent's descriptor limit, which covers client streams and exec pipes.
const FILES_MAX: u64 = 65_536;
/// The inotify watch limit. The kernel's default scales with memory (about 15,000 for 2 GiB) and is
/// too low for a large folder. Unused watches cost nothing.
const WATCHES_MAX: &str = "1048576";
/// The most written data that the kernel keeps in memory. Its default is a fifth of the memory, which a
/// large guest could not write out in the time that a stop, a sleep or a checkpoint allows.
const UNWRITTEN_BYTES_MAX: u64 = 1 << 30;

/// The kernel that the guest runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// A dedicated kernel in a VM.
    Own,
    /// The node's kernel (`--isolation process`). The node manages the clock, entropy and power,
    /// disks are already mounted, and device nodes cannot be created.
    Shared,
}

/// Performs the boot steps that also apply on a shared kernel.
pub fn prepare_shared_kernel() -> io::Result<()> {
    // The limit cannot be raised above the node agent's own.
    if let Err(error) = raise_files_limit()
        && error.kind() != io::ErrorKind::PermissionDenied
    {
        return Err(error);
    }
    bring_loopback_up()
}

/// Performs the boot steps that precede the hello.
pub fn prepare() -> io::Result<()> {
    for (what, target, kind, flags) in [
        ("proc", "/proc", "proc", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC),
        ("sysfs", "/sys", "sysfs", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC),
        ("devtmpfs", "/dev", "devtmpfs", MountFlags::NOSUID),
        ("tmpfs", "/run", "tmpfs", MountFlags::NOSUID | MountFlags::NODEV),
        ("tmpfs", "/tmp", "tmpfs", MountFlags::NOSUID | MountFlags::NODEV),
    ] {
        mount(what, Path::new(target), kind, flags, "")?;
    }
    open_standard_descriptors()?;
    start_offline_cpus(Path::new(CPUS))?;

    let cgroup = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("cgroup2", Path::new(CGROUPS), "cgroup2", cgroup, "")?;

    // There is no modprobe, and each attempt by the kernel to run one costs a process.
    fs::write("/proc/sys/kernel/modprobe", "\n")?;
    // A kernel without inotify has no such file.
    let _ = fs::write("/proc/sys/fs/inotify/max_user_watches", WATCHES_MAX);
    limit_unwritten_data()?;

    // With a GPU, QEMU has a PCI bus too, but its virtio devices stay on the MMIO bus.
    let has_pci = fs::read_dir(PCI_DEVICES).into_iter().flatten().flatten().any(|device| {
        fs::read_to_string(device.path().join("vendor")).is_ok_and(|it| it.trim() == VIRTIO_VENDOR)
    });
    let other_bus: &[&str] = if has_pci { &MMIO_MODULES } else { &PCI_MODULES };
    load_modules(|name| name != DISK_MODULE && !other_bus.contains(&name))?;

    // The VM has more disk slots than a sandbox uses; `disks` binds only the used ones.
    fs::write(AUTOPROBE, "0")?;
    load_modules(|name| name == DISK_MODULE)?;

    fs::write("/proc/self/oom_score_adj", "-1000")?;
    raise_files_limit()?;
    bring_loopback_up()?;
    crate::workload::prepare(Path::new(CGROUPS), Path::new(crate::root::ROOT))?;
    randomise_addresses(true)
}

/// Starts the CPUs that the kernel has left offline. Under emulation, it boots on only the first.
fn start_offline_cpus(cpus: &Path) -> io::Result<()> {
    for number in 1_u32.. {
        let online = cpus.join(format!("cpu{number}/online"));
        let state = match fs::read_to_string(&online) {
            Ok(state) => state,
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) => return Err(error),
        };

        if state.trim() == "0" {
            fs::write(&online, "1").map_err(|error| {
                io::Error::new(error.kind(), format!("cannot start CPU {number}: {error}"))
            })?;
        }
    }
    Ok(())
}

/// Applies [`UNWRITTEN_BYTES_MAX`] if the kernel's own limit is higher.
fn limit_unwritten_data() -> io::Result<()> {
    let memory = rustix::system::sysinfo();
    if memory.totalram * u64::from(memory.mem_unit) / 5 <= UNWRITTEN_BYTES_MAX {
        return Ok(());
    }

    // As by default, the kernel begins to write at half of the limit.
    fs::write("/proc/sys/vm/dirty_background_bytes", (UNWRITTEN_BYTES_MAX / 2).to_string())?;
    fs::write("/proc/sys/vm/dirty_bytes", UNWRITTEN_BYTES_MAX.to_string())
}

/// Sets whether programs that start from now on get random addresses. Under emulation, the kernel
/// boots with this turned off.
pub(crate) fn randomise_addresses(is_on: bool) -> io::Result<()> {
    fs::write("/proc/sys/kernel/randomize_va_space", if is_on { "2" } else { "0" })
}

/// Completes the boot: devices that appear later get their drivers. Call it after the root's disks
/// are bound. Otherwise the kernel may bind a hot-plugged disk out of order, which changes its name.
pub fn finish() -> io::Result<()> {
    fs::write(AUTOPROBE, "1")
}

/// Creates the mount point and mounts, adding context to errors.
pub(crate) fn mount(
    source: &str,
    target: &Path,
    kind: &str,
    flags: MountFlags,
    options: &str,
) -> io::Result<()> {
    let options = CString::new(options)?;
    fs::create_dir_all(target)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", target.display())))?;
    rustix::mount::mount(source, target, kind, flags, options.as_c_str()).map_err(|error| {
        io::Error::new(
            io::Error::from(error).kind(),
            format!("cannot mount {kind} at {}: {error}", target.display()),
        )
    })
}

/// Opens /dev/null on any closed stdio descriptor, so that no pipe gets those numbers. Without a
/// console, the kernel starts PID 1 with none.
fn open_standard_descriptors() -> io::Result<()> {
    loop {
        let null: OwnedFd = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty())?;
        if null.as_raw_fd() > 2 {
            return Ok(());
        }
        std::mem::forget(null);
    }
}

/// Loads the wanted modules in the order of the `order` file, which lists one per line.
fn load_modules(wanted: impl Fn(&str) -> bool) -> io::Result<()> {
    let folder = Path::new(MODULES);
    let order = match fs::read_to_string(folder.join("order")) {
        Ok(order) => order,
        // The kernel has all required drivers built in.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    for name in order.lines().map(str::trim).filter(|name| !name.is_empty()) {
        if !wanted(&name.trim_end_matches(".ko").replace('-', "_")) {
            continue;
        }
        load_module(&folder.join(name), c"")
            .map_err(|error| io::Error::new(error.kind(), format!("module {name}: {error}")))?;
    }
    Ok(())
}

pub(crate) fn load_module(path: &Path, parameters: &CStr) -> io::Result<()> {
    let file = File::open(path)?;
    // SAFETY: an open descriptor and a C string.
    let result =
        unsafe { libc::syscall(libc::SYS_finit_module, file.as_raw_fd(), parameters.as_ptr(), 0) };
    let error = io::Error::last_os_error();

    // EEXIST means that the module is loaded already.
    if result == 0 || error.raw_os_error() == Some(libc::EEXIST) { Ok(()) } else { Err(error) }
}

fn raise_files_limit() -> io::Result<()> {
    let limit = rustix::process::Rlimit { current: Some(FILES_MAX), maximum: Some(1 << 20) };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit)?;
    Ok(())
}

/// Brings up loopback, which programs expect even without a network.
fn bring_loopback_up() -> io::Result<()> {
    let socket = rustix::net::socket(
        rustix::net::AddressFamily::INET,
        rustix::net::SocketType::DGRAM,
        None,
    )?;

    // SAFETY: all-zero is a valid ifreq, whose name keeps its final NUL; the kernel only reads it.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (to, from) in request.ifr_name.iter_mut().zip(c"lo".to_bytes()) {
            *to = from.cast_signed();
        }
        request.ifr_ifru.ifru_flags = i16::try_from(libc::IFF_UP).unwrap_or_default();
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Credits bytes to the kernel's random pool and reseeds from it at once.
pub(crate) fn add_entropy(bytes: &[u8]) -> io::Result<()> {
    const RNDADDENTROPY: libc::Ioctl = 0x4008_5203;
    const RNDRESEEDCRNG: libc::Ioctl = 0x5207;
    let random = rustix::fs::open("/dev/urandom", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;

    // `struct rand_pool_info`: bits, size, words.
    let len = bytes.len().min(512);
    let mut info = [0u32; 2 + 128];
    info[0] = u32::try_from(len * 8).unwrap_or(0);
    info[1] = u32::try_from(len).unwrap_or(0);
    for (word, piece) in info[2..].iter_mut().zip(bytes[..len].chunks(4)) {
        let mut four = [0; 4];
        four[..piece.len()].copy_from_slice(piece);
        *word = u32::from_ne_bytes(four);
    }

    let fd = random.as_fd().as_raw_fd();
    // SAFETY: the buffer has at least as many bytes as its size field states.
    let added = unsafe { libc::ioctl(fd, RNDADDENTROPY, info.as_ptr()) };
    // SAFETY: takes no argument.
    if added != 0 || unsafe { libc::ioctl(fd, RNDRESEEDCRNG, 0) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
