//! The `qemu` driver: the microvm machine type, with KVM if the probe succeeds and emulated
//! otherwise.
//!
//! Each VM is confined by landlock and QEMU's own seccomp filter. It has no network card and
//! reaches the node agent only through one serial port.

mod command;
mod migrate;
mod snapshot;
mod stream;
mod version;

pub(super) use migrate::resume;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use towline_proto::v1::Isolation;

use super::confine::{self, Files};
use super::handle::{QMP_SOCKET, remove_stale};
use super::launch::{Launch, Lifetime, gpu_overhead_mib, limits, per_page_overhead_mib};
use super::probe::{self, KvmError, ProbeSubject};
use super::procfs::touched_bytes;
use super::template::{CompatKey, TemplateSource, Templates};
use super::{
    Accel, BootFiles, Capabilities, DiskLimits, GpuDevices, Hypervisor, HypervisorError,
    LINK_SOCKET, Nesting, Starter, Vm, VmShape, VmSpec, Vmm, tsc,
};
use crate::error::chain;
use crate::vm::kernel::Kernel;
use version::{Installed, Series};

const PROGRAM: &str = "qemu-system-x86_64";
const INSTALL: &str = "install QEMU; `towline-node-agent doctor` names the package";

/// Memory that QEMU may map in addition to the guest's memory and translated code. Much of it is
/// never touched: under load QEMU has 64 disk threads with 8 MiB of stack each, and 1 MiB per
/// request in flight. It aborts if an allocation fails, which happened with 768.
const OVERHEAD_MIB: u64 = 2048;

/// The value of `accel` in the node agent's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AccelChoice {
    /// KVM where it works, else emulation.
    #[default]
    Auto,
    /// KVM, without fallback.
    Kvm,
    /// Emulation.
    Tcg,
}

/// The configuration of the QEMU driver.
#[derive(Debug, Clone)]
pub struct QemuConfig {
    /// Directory for the KVM probe's result and for templates.
    pub cache_dir: PathBuf,
    /// The guest kernel.
    pub kernel: Kernel,
    /// The guest's initramfs.
    pub initramfs: PathBuf,
    /// The configured accelerator.
    pub accel: AccelChoice,
    /// The way to start VMM processes.
    pub starter: Starter,
    /// Rate limits for each VM's disks.
    pub disk_limits: DiskLimits,
}

/// The QEMU driver.
#[derive(Debug)]
pub struct Qemu {
    program: PathBuf,
    installed: Arc<Installed>,
    nesting: Nesting,
    kernel: Kernel,
    initramfs: PathBuf,
    tsc_khz: Option<u64>,
    capabilities: Capabilities,
    templates: Templates,
    starter: Starter,
    disk_limits: DiskLimits,
}

/// The way a VM starts.
#[derive(Debug)]
enum StartMode {
    /// A cold boot.
    Boot,
    /// A cold boot with GPUs.
    WithGpus(GpuDevices),
    /// A cold boot that tests KVM.
    Probe,
    /// A cold boot at low priority, to be saved as a template.
    ToBeSaved,
    /// A restore of the snapshot in this file. Its memory may be in a file of its own, to be mapped.
    Restore(OwnedFd, Option<PathBuf>),
}

impl Qemu {
    /// Finds QEMU and probes KVM. The probe has a timeout and runs once per kernel, QEMU and host
    /// boot.
    pub async fn new(config: QemuConfig) -> Result<Self, HypervisorError> {
        Self::with_nesting(config, Nesting::Denied).await
    }

    /// Like [`Self::new`], with a choice of nested virtualisation.
    #[doc(hidden)] // internal
    pub async fn with_nesting(
        config: QemuConfig,
        nesting: Nesting,
    ) -> Result<Self, HypervisorError> {
        let program = find_program()?;
        let version = version::ask(&program)?;
        let series = Series::parse(&version);
        let landlock = confine::is_available();
        let mut missing = config.starter.missing();
        if !landlock {
            missing.push("landlock: this kernel cannot confine QEMU to its own files".to_owned());
        }

        let mut qemu = Self {
            installed: Arc::new(Installed::new(&program, series)),
            program,
            nesting,
            kernel: config.kernel,
            initramfs: config.initramfs,
            tsc_khz: tsc::khz(),
            capabilities: Capabilities {
                driver: "qemu",
                isolation: Isolation::Vm,
                version,
                accel: Accel::Tcg,
                accel_reason: String::new(),
                snapshot: false,
                hotplug: false,
                gpu: config.starter.is_helper(),
                landlock,
                own_kernel: true,
                disk_limit: true,
                memory_limit: true,
                memory_limit_ends_commands: true,
                process_limit: true,
                missing,
            },
            templates: Templates::default(),
            starter: config.starter,
            disk_limits: config.disk_limits,
        };

        // The probe needs a driver to boot its guest, so the driver begins with emulation.
        let verdict = match config.accel {
            AccelChoice::Tcg => Err(KvmError::Disabled),
            AccelChoice::Auto => qemu.try_kvm(&config.cache_dir, probe::OPTIONAL_KVM_TIMEOUT).await,
            AccelChoice::Kvm => qemu.try_kvm(&config.cache_dir, probe::REQUIRED_KVM_TIMEOUT).await,
        };
        match verdict {
            Ok(()) => qemu.capabilities.accel = Accel::Kvm,
            Err(reason) if config.accel == AccelChoice::Kvm => {
                return Err(HypervisorError::NoKvm(chain(&reason)));
            }
            Err(reason) => qemu.capabilities.accel_reason = chain(&reason),
        }

        // A kernel with the block driver built in probes its disks before it can be saved as a
        // template. Forks and hibernation save the guest with its disks.
        qemu.capabilities.snapshot = qemu.kernel.has_module("virtio_blk");
        let accel = qemu.capabilities.accel;
        let compat_key = CompatKey {
            program: &qemu.program,
            version: &qemu.capabilities.version,
            kernel: &qemu.kernel,
            initramfs: &qemu.initramfs,
            machine: &["qemu", command::MACHINE, accel.as_str(), command::cpu(accel, nesting)],
            series: &series.to_string(),
        };
        qemu.templates = Templates::new(&config.cache_dir, &compat_key, qemu.capabilities.snapshot);
        Ok(qemu)
    }

    async fn try_kvm(
        &self,
        cache_dir: &Path,
        timeout: std::time::Duration,
    ) -> Result<(), KvmError> {
        let subject = ProbeSubject {
            cache_dir,
            driver: self.capabilities.driver,
            version: &self.capabilities.version,
            kernel: &self.kernel,
            initramfs: &self.initramfs,
            starter: &self.starter,
            timeout,
        };
        probe::verdict(subject, async |spec: &VmSpec| {
            self.spawn(spec, Accel::Kvm, StartMode::Probe)
        })
        .await
    }

    /// Starts the process of a VM.
    fn spawn(&self, spec: &VmSpec, accel: Accel, start: StartMode) -> Result<Vm, HypervisorError> {
        spec.check()?;
        let io = HypervisorError::io;
        let dir = fs::canonicalize(&spec.dir).map_err(io("find", &spec.dir))?;
        let spec = VmSpec { dir, ..spec.absolute()? };
        for name in [LINK_SOCKET, QMP_SOCKET] {
            remove_stale(&spec.dir.join(name))?;
        }

        let args = command::arguments(self, &spec, accel, &start)?;
        let gpus_mib =
            if let StartMode::WithGpus(gpus) = &start { gpu_overhead_mib(gpus) } else { 0 };
        let mut limits =
            limits(&spec, u64::from(command::TRANSLATIONS_MIB) + OVERHEAD_MIB + gpus_mib);
        limits.file_bytes = match start {
            StartMode::ToBeSaved => migrate::SIZE_MAX,
            StartMode::WithGpus(_) => limits.file_bytes,
            // Any VM may be saved for a fork.
            StartMode::Boot | StartMode::Probe | StartMode::Restore(..) => {
                let overhead_mib = migrate::DEVICES_MIB + per_page_overhead_mib(&spec);
                limits.file_bytes.max((spec.memory_mib + overhead_mib) << 20)
            }
        };

        let mut files = self.files(&spec, accel);
        let (life, inherited) = match start {
            StartMode::WithGpus(gpus) => {
                files.read.extend(gpus.driver_disk);
                (Lifetime::Detached, None)
            }
            StartMode::Boot => (Lifetime::Detached, None),
            StartMode::Probe => (Lifetime::Bound, None),
            StartMode::ToBeSaved => (Lifetime::Background, None),
            StartMode::Restore(saved, memory) => {
                if self.maps_read_only() {
                    files.read.extend(memory);
                } else {
                    files.write.extend(memory);
                }
                (Lifetime::Detached, Some(saved))
            }
        };

        self.starter.start(Launch {
            program: &self.program,
            vmm: Vmm::Qemu,
            args,
            dir: &spec.dir,
            cpus: spec.cpus,
            files,
            limits,
            life,
            inherited,
        })
    }

    /// Returns whether QEMU can map a file privately without write access to it, as it can from
    /// version 8.2 on.
    fn maps_read_only(&self) -> bool {
        self.installed.series() >= Series(8, 2)
    }

    /// Returns whether guests may have QEMU discard their memory. A QEMU that maps a fork's snapshot
    /// with write access would punch the holes into that file, which the other clones use too.
    fn can_discard_memory(&self, accel: Accel) -> bool {
        self.maps_read_only() || !self.shares_memory(accel)
    }

    /// Returns whether clones map their memory. With write access, a compromised QEMU could change the
    /// memory of its siblings, but emulation is no security boundary in the first place.
    fn shares_memory(&self, accel: Accel) -> bool {
        self.maps_read_only() || accel != Accel::Kvm
    }

    fn files(&self, spec: &VmSpec, accel: Accel) -> Files {
        let mut read = vec![self.kernel.vmlinux.clone(), self.initramfs.clone()];
        read.extend(self.kernel.modules_disk.iter().chain(&spec.layers).cloned());
        Files {
            program: self.program.clone(),
            read,
            write: spec.upper.iter().cloned().collect(),
            own: vec![spec.dir.clone()],
            devices: if accel == Accel::Kvm { vec!["/dev/kvm".into()] } else { Vec::new() },
        }
    }
}

impl Hypervisor for Qemu {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn boot<'a>(&'a self, spec: &'a VmSpec) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move { self.spawn(spec, self.capabilities.accel, StartMode::Boot) })
    }

    fn boot_with_gpus<'a>(
        &'a self,
        spec: &'a VmSpec,
        gpus: &'a GpuDevices,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        let start = StartMode::WithGpus(gpus.clone());
        Box::pin(async move { self.spawn(spec, self.capabilities.accel, start) })
    }

    fn restore<'a>(
        &'a self,
        spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Option<Vm>, HypervisorError>> {
        Box::pin(async move {
            let Some((_, saved)) = self.templates.open(spec) else {
                return Ok(None);
            };
            let start = StartMode::Restore(saved.into(), None);
            self.spawn(spec, self.capabilities.accel, start).map(Some)
        })
    }

    fn make_template(&self, shape: VmShape) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.templates.make(self, shape))
    }

    fn drop_template(&self, shape: VmShape) {
        self.templates.drop(shape);
    }

    fn save<'a>(&'a self, vm: &'a Vm, to: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { save(vm, to).await.map(drop) })
    }

    fn snapshot_bytes(&self, vm: &Vm, memory_mib: u64) -> u64 {
        // Each page has an 8-byte header, and a zero page has one byte instead of its content.
        let memory = memory_mib << 20;
        let headers = memory / 4096 * 9;

        // A clone that maps its memory has pages that it has never touched, and saves them too.
        let pid = vm.identity().pid;
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let is_mapped = memchr::memmem::find(&line, command::FILE_BACKEND.as_bytes()).is_some();
        let used = if is_mapped { memory } else { touched_bytes(pid).unwrap_or(memory) };
        (used + headers).min(memory)
    }

    fn share<'a>(&'a self, saved: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            if !self.shares_memory(self.capabilities.accel) {
                return Ok(());
            }
            let saved = saved.to_owned();
            tokio::task::spawn_blocking(move || snapshot::separate_memory(&saved)).await?
        })
    }

    fn snapshot_compat_key(&self) -> Option<&str> {
        self.templates.key()
    }

    fn machine_compat_key(&self) -> Option<&str> {
        self.templates.machine_key()
    }

    fn accepts_machine_key(&self, key: &str) -> bool {
        self.templates.accepts_machine_key(key)
    }

    fn fits(&self) -> Option<&str> {
        self.snapshot_compat_key()
    }

    fn start_copy<'a>(
        &'a self,
        spec: &'a VmSpec,
        saved: &'a Path,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move {
            let vm = self.restore_template(spec, saved).await?;
            if let Err(error) = migrate::resume_restored(&vm, spec).await {
                let _ = vm.kill();
                vm.wait_exit().await;
                return Err(HypervisorError::io("restore the VM in", &spec.dir)(error));
            }
            Ok(vm)
        })
    }

    fn kernel_release(&self) -> Option<&str> {
        Some(&self.kernel.release)
    }

    fn boot_files(&self) -> Option<BootFiles> {
        Some(BootFiles::new(&self.kernel, &self.initramfs))
    }

    fn with_boot_files(&self, files: &BootFiles) -> Option<Arc<dyn Hypervisor>> {
        Some(Arc::new(Self {
            program: self.program.clone(),
            installed: Arc::clone(&self.installed),
            nesting: self.nesting,
            kernel: files.replace_in(&self.kernel),
            initramfs: files.initramfs.clone(),
            tsc_khz: self.tsc_khz,
            capabilities: self.capabilities.clone(),
            templates: Templates::default(),
            starter: self.starter.clone(),
            disk_limits: self.disk_limits,
        }))
    }

    fn adopt(&self, dir: &Path) -> Result<Option<Vm>, HypervisorError> {
        if let Some(vm) = self.starter.find(dir, &self.program, Vmm::Qemu)? {
            return Ok(Some(vm));
        }

        // An update may have installed QEMU at another path, as Nix and Homebrew do.
        let name = self.program.file_name();
        Ok(Vm::recorded(dir).filter(|vm| vm.identity().executable.file_name() == name))
    }

    fn strays(&self, folder: &Path) -> Vec<Vm> {
        self.starter.strays(folder, &self.program, Vmm::Qemu)
    }
}

impl TemplateSource for Qemu {
    fn boot_for_template<'a>(
        &'a self,
        spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move { self.spawn(spec, self.capabilities.accel, StartMode::ToBeSaved) })
    }

    fn save_template<'a>(&'a self, vm: &'a Vm, to: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let file = save(vm, to).await?;
            let to = to.to_owned();
            tokio::task::spawn_blocking(move || {
                snapshot::drop_zero_pages(&to).or_else(|error| {
                    tracing::warn!(%error, "the template keeps its zero pages");
                    file.sync_all()
                })
            })
            .await?
        })
    }

    fn restore_template<'a>(
        &'a self,
        spec: &'a VmSpec,
        saved: &'a Path,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move {
            let (state, memory) =
                snapshot::open(saved).map_err(HypervisorError::io("open", saved))?;
            self.spawn(spec, self.capabilities.accel, StartMode::Restore(state.into(), memory))
        })
    }
}

async fn save(vm: &Vm, to: &Path) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to)?;
    migrate::migrate(vm, &file).await?;
    Ok(file)
}

/// Returns the version of the QEMU that would be used.
pub(crate) fn installed_version() -> Result<String, HypervisorError> {
    version::ask(&find_program()?)
}

fn find_program() -> Result<PathBuf, HypervisorError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/bin".into(), "/usr/local/bin".into()])
        .map(|dir| dir.join(PROGRAM))
        .find_map(|candidate| fs::canonicalize(candidate).ok())
        .ok_or_else(|| HypervisorError::Missing {
            program: PROGRAM.into(),
            problem: "it is not on the PATH".into(),
            hint: INSTALL,
        })
}
