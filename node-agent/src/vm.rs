//! Virtual machines: the hypervisor interface and its drivers, the handle of a running VM, the
//! guest link, and the kernel, initramfs and disks that a VM needs. The `process` driver implements
//! the same interface without a VM; there, "VM" means the sandbox's processes.
//!
//! A VM is one process in its own session, so it outlives the node agent. A restarted node agent
//! adopts it by (boot id, pid, start time, executable) or by its working directory.

mod boot_files;
pub mod cloud_hypervisor;
pub mod disks;
pub(crate) mod ext4;
pub mod guest_link;
mod handle;
pub mod initramfs;
pub mod kernel;
pub(crate) mod launch;
pub(crate) mod memory_images;
mod probe;
pub mod process;
mod procfs;
pub mod qemu;
mod qmp;
pub(crate) mod repair_tools;
pub mod seal;
mod template;
pub(crate) mod template_queue;
pub mod tsc;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use towline_proto::process::{DeviceNode, DriverFile};
use towline_proto::v1::Isolation;

pub use boot_files::BootFiles;
pub(crate) use handle::connect;
pub use handle::{Vm, VmExit, VmIdentity, Vmm};
pub use launch::Starter;
pub use towline_node_helper::confine;

/// Maximum layer disks per VM. The remaining layers of a longer image are squashed into one.
pub const LAYER_DISKS_MAX: usize = 16;

/// The largest memory that clones share. A fork of such a clone reads all of it, holes included.
const SHARED_BYTES_MAX: u64 = 16 << 30;
/// Maximum request queues of the writable disk under KVM. It has no more than the guest has CPUs.
const DISK_QUEUES_MAX: u32 = 4;
/// Minimum memory with which the guest kernel boots.
pub const MEMORY_MIN_MIB: u64 = 96;
/// File name of the guest link's socket in a VM's directory.
pub const LINK_SOCKET: &str = "link.sock";

/// A virtual machine monitor.
pub trait Hypervisor: Send + Sync + fmt::Debug {
    /// Returns the driver's features and missing protections on this host.
    fn capabilities(&self) -> &Capabilities;

    /// Boots a VM. Returns once it has started; the guest is ready only when it sends its hello.
    fn boot<'a>(&'a self, spec: &'a VmSpec) -> BoxFuture<'a, Result<Vm, HypervisorError>>;

    /// Like `boot`, with GPUs. PCI devices must have been bound through the helper.
    fn boot_with_gpus<'a>(
        &'a self,
        _spec: &'a VmSpec,
        _gpus: &'a GpuDevices,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async { Err(HypervisorError::Spec("this driver has no GPUs".into())) })
    }

    /// Like `boot`, for a guest that repairs its writable disk instead of mounting it.
    fn boot_for_repair<'a>(
        &'a self,
        spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        self.boot(spec)
    }

    /// Starts a VM from the template of its shape: a guest saved after its hello, before it had an
    /// image, identity or disks. Returns `None` if there is no template yet. It can fail like any
    /// start, and `boot` is always a valid fallback.
    fn restore<'a>(
        &'a self,
        _spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Option<Vm>, HypervisorError>> {
        Box::pin(async { Ok(None) })
    }

    /// Builds the template of a shape if it is missing. This takes longer than a boot and runs at
    /// the lowest priority. It leaves nothing behind on failure or cancellation.
    fn make_template(&self, _shape: VmShape) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// Discards a template from which a guest failed to start.
    fn drop_template(&self, _shape: VmShape) {}

    /// Writes the state of a paused VM, except its disks, to the new file or directory `to`. The VM
    /// stays paused and can be resumed. The caller limits the time; the VMM may continue to write
    /// after that.
    fn save<'a>(&'a self, _vm: &'a Vm, _to: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Err(io::Error::other("this driver cannot save memory")) })
    }

    /// Returns an upper bound on the bytes that `save` writes for a VM with `memory_mib` of memory.
    fn snapshot_bytes(&self, _vm: &Vm, memory_mib: u64) -> u64 {
        memory_mib << 20
    }

    /// Removes unused memory from a snapshot. The VM may run meanwhile.
    fn compact<'a>(&'a self, _saved: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Prepares a compacted snapshot so that its clones share its memory until they write to it, if
    /// the VMM can. After an error the snapshot is unchanged.
    fn share<'a>(&'a self, _saved: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns a key for everything that must be unchanged to restore a snapshot: kernel, VMM,
    /// processor and host boot. `None` if the driver cannot take snapshots.
    fn snapshot_compat_key(&self) -> Option<&str> {
        self.fits()
    }

    /// Like [`Hypervisor::snapshot_compat_key`], without the kernel: a key for a snapshot that is
    /// restored [with its own boot files](Hypervisor::with_boot_files).
    fn machine_compat_key(&self) -> Option<&str> {
        self.snapshot_compat_key()
    }

    /// Returns whether a snapshot that was saved with this [`Hypervisor::machine_compat_key`] can be
    /// restored.
    fn accepts_machine_key(&self, key: &str) -> bool {
        self.machine_compat_key() == Some(key)
    }

    /// The released name of [`Hypervisor::snapshot_compat_key`]. A trait method cannot be aliased
    /// from the compatibility module.
    #[doc(hidden)]
    fn fits(&self) -> Option<&str> {
        None
    }

    /// Starts a VM from a snapshot, with disks in the same state as when it was taken. The VM is
    /// running on return, and still has the source's identity.
    fn start_copy<'a>(
        &'a self,
        _spec: &'a VmSpec,
        _saved: &'a Path,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async { Err(HypervisorError::Spec("this driver cannot restore memory".into())) })
    }

    /// Returns `uname -r` of new VMs. `None` if they have no kernel of their own.
    fn kernel_release(&self) -> Option<&str> {
        None
    }

    /// Returns the kernel's files with which VMs start. `None` if they have no kernel of their own.
    fn boot_files(&self) -> Option<BootFiles> {
        None
    }

    /// Returns a driver for [`Hypervisor::start_copy`] of a VM that was started with these files.
    fn with_boot_files(&self, _files: &BootFiles) -> Option<Arc<dyn Hypervisor>> {
        None
    }

    /// Returns the VM that runs in this directory, whichever node agent started it.
    fn adopt(&self, dir: &Path) -> Result<Option<Vm>, HypervisorError>;

    /// Returns this driver's VMs whose directory under `folder` has been deleted.
    fn strays(&self, _folder: &Path) -> Vec<Vm> {
        Vec::new()
    }
}

/// Whether guests can run virtual machines of their own with the host's KVM. That exposes KVM's most
/// complex code, through which guests have escaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[doc(hidden)] // internal
pub enum Nesting {
    /// Guests see neither VMX nor SVM.
    #[default]
    Denied,
    /// Guests see them if the host's KVM offers them.
    Allowed,
}

/// A VM that is killed on drop.
#[derive(Debug)]
pub(crate) struct KillOnDrop(pub(crate) Option<Arc<Vm>>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(vm) = self.0.take()
            && let Err(error) = vm.kill()
        {
            tracing::error!(%error, dir = %vm.dir().display(), "vm could not be killed");
        }
    }
}

/// The size of a VM: the only part of its spec that a template depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VmShape {
    /// Virtual CPUs.
    pub cpus: u32,
    /// Memory of the guest.
    pub memory_mib: u64,
}

impl fmt::Display for VmShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} CPUs, {} MiB", self.cpus, self.memory_mib)
    }
}

/// The drivers of this node: at most one for each isolation.
#[derive(Debug, Clone)]
pub struct Hypervisors(Vec<Arc<dyn Hypervisor>>);

impl Hypervisors {
    /// Creates the set from drivers, the default one first.
    pub fn new(drivers: Vec<Arc<dyn Hypervisor>>) -> Self {
        Self(drivers)
    }

    /// Iterates over the drivers.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<dyn Hypervisor>> {
        self.0.iter()
    }

    /// Returns the driver for this isolation. There is no fallback to another.
    pub fn get(&self, isolation: Isolation) -> Option<&Arc<dyn Hypervisor>> {
        let wanted = match isolation {
            Isolation::Unspecified | Isolation::Vm => Isolation::Vm,
            Isolation::Process => Isolation::Process,
        };
        self.iter().find(|driver| driver.capabilities().isolation == wanted)
    }

    /// Returns the VM of any driver that runs in this directory.
    pub fn adopt(&self, dir: &Path) -> Result<Option<Vm>, HypervisorError> {
        for driver in self.iter() {
            if let Some(vm) = driver.adopt(dir)? {
                return Ok(Some(vm));
            }
        }
        Ok(None)
    }
}

/// The specification of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmSpec {
    /// Virtual CPUs, at least one.
    pub cpus: u32,
    /// Memory of the guest.
    pub memory_mib: u64,
    /// Maximum workload processes, for drivers that enforce the limit from outside.
    pub processes_max: u32,
    /// Read-only images, the lowest first: disks `layer0`, `layer1`…
    pub layers: Vec<PathBuf>,
    /// The writable disk: `upper`.
    pub upper: Option<PathBuf>,
    /// The VM's existing directory, for sockets and logs. Apart from `upper`, the VM can write
    /// nowhere else.
    pub dir: PathBuf,
    /// Whether to write the guest's console to `console.log` in `dir`. For debugging only: a guest
    /// can fill it.
    pub console: bool,
}

/// The GPUs of a sandbox, in the terms of its driver.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GpuDevices {
    /// For a VM: the PCI addresses.
    pub pci: Vec<String>,
    /// For a VM: the canonical path of the disk `gpu`.
    pub driver_disk: Option<PathBuf>,
    /// For a VM: the total size of the devices' memory regions (BARs), in MiB.
    pub bars_mib: u64,
    /// For a VM: the driver's options for the kernel command line, each as `MODULE.NAME=VALUE`.
    pub module_options: Vec<String>,
    /// For `process` isolation: the device nodes.
    pub nodes: Vec<DeviceNode>,
    /// For `process` isolation: the host's driver.
    pub files: Vec<DriverFile>,
}

/// Rate limits shared by all disks of one VM, for reads and writes together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskLimits {
    /// MiB per second.
    pub mib_s: Option<u32>,
    /// Requests per second.
    pub iops: Option<u32>,
}

impl DiskLimits {
    fn bytes_s(self) -> Option<u64> {
        self.mib_s.map(|mib| u64::from(mib) << 20)
    }
}

/// The execution mode of guest instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accel {
    /// Hardware virtualisation.
    Kvm,
    /// Emulation: works everywhere, is slow, and is not a security boundary.
    Tcg,
    /// No virtualisation: the sandbox shares the host's kernel.
    None,
}

impl Accel {
    /// Returns the value for `Driver.accel`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
            Self::None => "none",
        }
    }
}

/// The features of a hypervisor on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capabilities {
    /// The driver's name: `qemu`, `cloud-hypervisor` or `process`.
    pub driver: &'static str,
    /// The boundary between a sandbox and the host.
    pub isolation: Isolation,
    /// The program's version.
    pub version: String,
    /// The execution mode of guests.
    pub accel: Accel,
    /// The reason why KVM is not used; empty if it is.
    pub accel_reason: String,
    /// Whether memory snapshots are supported.
    pub snapshot: bool,
    /// Whether devices can be hot-plugged.
    pub hotplug: bool,
    /// Whether GPUs can be given to sandboxes.
    pub gpu: bool,
    /// Whether landlock confines the process to its own files.
    pub landlock: bool,
    /// Whether each sandbox has its own kernel, under its full control.
    pub own_kernel: bool,
    /// Whether a sandbox's disk size is limited.
    pub disk_limit: bool,
    /// Whether a sandbox's memory is limited.
    pub memory_limit: bool,
    /// Whether each command has a memory cgroup of its own. Running out of memory ends only one
    /// process in either case.
    pub memory_limit_ends_commands: bool,
    /// Whether a sandbox's process count is limited.
    pub process_limit: bool,
    /// Limits that this host does not enforce, for `tow doctor`.
    pub missing: Vec<String>,
}

impl Capabilities {
    /// Returns the value for `Observed.isolation`.
    pub fn isolation(&self) -> &'static str {
        match self.accel {
            Accel::Kvm => "vm (kvm)",
            Accel::Tcg => "vm (emulated: not a security boundary)",
            Accel::None => "process",
        }
    }
}

/// An error in starting or adopting a VM.
#[derive(Debug, thiserror::Error)]
pub enum HypervisorError {
    /// The VMM is not installed, or does not report its version.
    #[error("could not run `{program}`: {problem}; {hint}")]
    Missing {
        /// The program.
        program: String,
        /// The failure.
        problem: String,
        /// The suggested fix.
        hint: &'static str,
    },
    /// The VMM's version is not supported.
    #[error("`{program}` cannot be used: {problem}")]
    Version {
        /// The program.
        program: String,
        /// The version found and the version required.
        problem: String,
    },
    /// Sandboxes run under another VMM and would be lost.
    #[error(
        "sandboxes of this node run under {running}, and only that VMM can adopt them: stop them \
         first (tow stop), or set vmm = \"{running}\""
    )]
    InUse {
        /// The VMM that they run under.
        running: &'static str,
    },
    /// A VMM rejected a command.
    #[error("the VMM in `{dir}` refused {order}: {problem}")]
    Refused {
        /// The VM's directory.
        dir: PathBuf,
        /// The command.
        order: &'static str,
        /// The VMM's response.
        problem: String,
    },
    /// The driver needs root, and the node agent runs as an ordinary user without a helper.
    #[error(
        "the `process` driver needs root or the node helper: set `helper` and add \
         `[isolation_process]` to the helper's configuration, run the node agent as root, or remove \
         `isolation_process` from its configuration"
    )]
    NoPrivileges,
    /// The configuration requires landlock, and the kernel's support is missing or too old.
    #[error(
        "landlock = \"required\" is configured, but {0}; run a kernel of 6.2 or newer with `landlock` \
         in its `lsm=`, or set landlock = \"auto\" to run VMs without"
    )]
    NoLandlock(String),
    /// The helper refused the request or is unreachable.
    #[error(transparent)]
    Helper(#[from] towline_node_helper::client::HelperError),
    /// KVM is required but does not work.
    #[error(
        "accel = \"kvm\" is configured, but {0}; use accel = \"auto\" to fall back to emulation"
    )]
    NoKvm(String),
    /// The VM's shape or paths are invalid.
    #[error("this VM cannot be started: {0}")]
    Spec(String),
    /// The process could not be started.
    #[error("could not start `{program}` in `{dir}`")]
    Spawn {
        /// The program.
        program: String,
        /// The VM's directory.
        dir: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A template could not be built.
    #[error("could not build the template for {shape}: {problem}")]
    Template {
        /// The template's shape.
        shape: VmShape,
        /// The failure.
        problem: String,
    },
    /// Any other error from a file or process operation.
    #[error("could not {action} `{path}`")]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The helper's configuration does not allow `process` sandboxes.
    #[error(
        "the node helper does not allow process isolation: add `[isolation_process]` to its \
         configuration (/etc/towline/node-helper.toml) and restart it, or remove \
         `isolation_process` from the node agent's"
    )]
    HelperForbidsProcesses,
    /// The helper is from a release that cannot start `process` sandboxes.
    #[error(
        "the node helper is too old for process isolation: upgrade towline-node-helper to the node \
         agent's version, and restart it"
    )]
    HelperTooOld,
}

impl HypervisorError {
    fn io<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Self + use<'a> {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

/// Returns a path as text for a VMM's arguments or API.
fn utf8(path: &Path) -> Result<String, HypervisorError> {
    let text = path.to_str().map(str::to_owned);
    text.ok_or_else(|| HypervisorError::Spec(format!("the path `{}` is not UTF-8", path.display())))
}

fn canonical(path: &Path) -> Result<PathBuf, HypervisorError> {
    std::fs::canonicalize(path).map_err(HypervisorError::io("find", path))
}

impl VmSpec {
    /// Returns the VM's shape.
    pub fn shape(&self) -> VmShape {
        VmShape { cpus: self.cpus, memory_mib: self.memory_mib }
    }

    /// Returns the spec with canonical disk paths, independent of symlinks and of the VMM's working
    /// directory.
    fn absolute(&self) -> Result<Self, HypervisorError> {
        Ok(Self {
            layers: self.layers.iter().map(|path| canonical(path)).collect::<Result<_, _>>()?,
            upper: self.upper.as_deref().map(canonical).transpose()?,
            ..self.clone()
        })
    }

    /// Rejects a spec that no driver can start.
    pub fn check(&self) -> Result<(), HypervisorError> {
        if self.cpus == 0 {
            return Err(HypervisorError::Spec("it needs at least one CPU".into()));
        }
        if self.memory_mib < MEMORY_MIN_MIB {
            return Err(HypervisorError::Spec(format!(
                "{} MiB of memory is not enough; the guest kernel needs {MEMORY_MIN_MIB} MiB",
                self.memory_mib
            )));
        }

        if self.layers.len() > LAYER_DISKS_MAX {
            return Err(HypervisorError::Spec(format!(
                "it has {} layer disks; at most {LAYER_DISKS_MAX} can be attached",
                self.layers.len()
            )));
        }
        for path in self.layers.iter().chain(&self.upper) {
            if !path.is_file() {
                let problem = format!("its disk `{}` is not a file", path.display());
                return Err(HypervisorError::Spec(problem));
            }
        }
        Ok(())
    }
}
