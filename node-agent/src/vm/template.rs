//! Templates: one snapshot per shape of a guest right after its hello, so that a start need not
//! boot. A template holds nothing of a sandbox: no disk, network or secret (see
//! `guest/src/boot.rs`).
//!
//! A template is valid for one combination of kernel, initramfs, VMM, processor and host boot. It
//! is test-restored before it is committed to its [store](super::memory_images), and
//! can be deleted at any time.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use towline_system::space;

use super::{Hypervisor, HypervisorError, Vm, VmShape, VmSpec};
use crate::error::chain;
use crate::host::boot_id;
use crate::vm::guest_link::{GuestLink, GuestLinkError};
use crate::vm::kernel::{Kernel, digest};
use crate::vm::memory_images::{Description, DiskPlace, MemoryImages, saved_in};
use crate::vm::seal::Seal;

/// The most memory that a guest touches before it is configured. The rest takes no space in a template.
const TOUCHED_MIB_MAX: u64 = 512;
/// Largest guest that gets a template. The kernel's per-page metadata makes larger templates too
/// big.
const MEMORY_MAX_MIB: u64 = 16 << 10;
/// Number of most recently used templates to retain, across all users of the cache.
const TEMPLATES_MAX: usize = 4;
/// Number of failed templates after which a shape gets no new one.
const DROPS_MAX: u32 = 3;
/// Timeout for a boot at the lowest priority on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay for the guest kernel's remaining work after the hello.
const SETTLE_DELAY: Duration = Duration::from_millis(300);
/// Base timeout and minimum rate for writing a template at the lowest priority to a busy disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(120);
const SAVE_MIB_S_MIN: u64 = 8;
const QUIT_TIMEOUT: Duration = Duration::from_secs(2);
const SUFFIX: &str = "template";
const TEMP_PREFIX: &str = "making-";

/// The reason why a template could not be built.
#[derive(Debug, thiserror::Error)]
enum TemplateError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error(transparent)]
    Link(#[from] GuestLinkError),
    #[error("could not create its working directory")]
    WorkDir(#[source] io::Error),
    #[error("could not save the guest")]
    Save(#[source] io::Error),
    #[error("saving the guest timed out after {} s", .0.as_secs())]
    SaveTimedOut(Duration),
    #[error("the test restore failed")]
    Verify(#[source] Box<TemplateError>),
    #[error("could not store it")]
    Store(#[source] io::Error),
    #[error("the guest reports that it is already configured")]
    AlreadyConfigured,
}

/// The driver operations needed to build a template.
pub(super) trait TemplateSource: Hypervisor {
    /// Boots a guest at low priority, to be saved.
    fn boot_for_template<'a>(
        &'a self,
        spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>>;

    /// Pauses the guest and writes its state to the new path `to`.
    fn save_template<'a>(&'a self, vm: &'a Vm, to: &'a Path) -> BoxFuture<'a, io::Result<()>>;

    /// Starts a guest from a saved template.
    fn restore_template<'a>(
        &'a self,
        spec: &'a VmSpec,
        saved: &'a Path,
    ) -> BoxFuture<'a, Result<Vm, HypervisorError>>;
}

/// The description of a template. Its name says everything else.
#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(message, optional, tag = "1")]
    seal: Option<Seal>,
}

impl Description for Metadata {
    const FILE: &'static str = "template.v1";
    const DISK: DiskPlace = DiskPlace::Nowhere;

    fn seal_mut(&mut self) -> &mut Option<Seal> {
        &mut self.seal
    }
}

/// One driver's templates in the cache directory.
#[derive(Debug, Default)]
pub(super) struct Templates {
    /// False for a kernel whose guests cannot be saved before they have their disks.
    enabled: bool,
    images: MemoryImages,
    /// The snapshot compatibility key; empty for a driver that takes no snapshots.
    key: String,
    /// The same without the kernel and the initramfs, and for any build of the VMM's series.
    machine_key: String,
    /// The machine key that release 0.3.0 stored in memory images.
    released_machine_key: String,
    drops: Mutex<BTreeMap<VmShape, u32>>,
}

/// Everything except the shape that must be unchanged to restore a snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) struct CompatKey<'a> {
    pub(super) program: &'a Path,
    pub(super) version: &'a str,
    pub(super) kernel: &'a Kernel,
    pub(super) initramfs: &'a Path,
    /// The driver's machine layout.
    pub(super) machine: &'a [&'a str],
    /// The part of the version that the VMM's snapshots depend on.
    pub(super) series: &'a str,
}

impl CompatKey<'_> {
    fn key(&self) -> String {
        let initramfs = self.initramfs.file_name().map(|name| name.to_string_lossy());
        self.key_with(Some(&self.kernel.digest), initramfs.as_deref())
    }

    fn key_with(&self, kernel: Option<&str>, initramfs: Option<&str>) -> String {
        let program = fs::metadata(self.program).map(|meta| (meta.len(), meta.mtime())).ok();
        let machine = self.machine;
        let version = self.version;
        key_of(&json!([machine, kernel, initramfs, version, program, processor(), boot_id()]))
    }

    /// Returns a key that a security update of the VMM leaves unchanged.
    fn machine_key(&self) -> String {
        key_of(&json!([self.machine, self.series, processor(), boot_id()]))
    }
}

fn key_of(parts: &Value) -> String {
    digest(parts.to_string().as_bytes())[..24].to_owned()
}

/// Returns the model and the features of this host's processor.
fn processor() -> Vec<String> {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let first = text.split("\n\n").next().unwrap_or_default();
    first
        .lines()
        .filter(|line| line.starts_with("model name") || line.starts_with("flags"))
        .map(str::to_owned)
        .collect()
}

impl Templates {
    pub(super) fn new(cache_dir: &Path, fits: &CompatKey<'_>, enabled: bool) -> Self {
        let dir = cache_dir.join("templates");
        Self {
            enabled,
            images: MemoryImages::new(dir.clone(), dir.join("key")),
            key: fits.key(),
            machine_key: fits.machine_key(),
            released_machine_key: fits.key_with(None, None),
            drops: Mutex::default(),
        }
    }

    /// Returns the snapshot compatibility key, or `None` if the driver takes no snapshots.
    pub(super) fn key(&self) -> Option<&str> {
        Some(self.key.as_str()).filter(|key| !key.is_empty())
    }

    /// Like [`Self::key`], without the kernel and the initramfs.
    pub(super) fn machine_key(&self) -> Option<&str> {
        self.key().and(Some(&self.machine_key))
    }

    /// Returns whether a memory image with this machine key can be restored.
    pub(super) fn accepts_machine_key(&self, key: &str) -> bool {
        self.key().is_some() && (key == self.machine_key || key == self.released_machine_key)
    }

    /// Returns the path of the template for a VM, and an open file that keeps it readable if it is
    /// evicted.
    pub(super) fn open(&self, spec: &VmSpec) -> Option<(PathBuf, File)> {
        // A console is a device that the saved guest does not have.
        if !self.enabled || spec.console {
            return None;
        }

        let name = self.name(spec.shape());
        let metadata: Metadata = self.images.read(&name)?;
        let saved = saved_in(&self.images.path(&name));
        let file = self.images.verify(&name, &metadata).and_then(|()| File::open(&saved));

        match file {
            Ok(file) => {
                self.images.mark_used(&name);
                Some((saved, file))
            }
            Err(problem) => {
                tracing::warn!(path = %saved.display(), %problem, "removing an invalid template");
                self.images.remove(&name);
                None
            }
        }
    }

    /// Deletes a template that failed. After [`DROPS_MAX`] failures the shape gets no new one.
    pub(super) fn drop(&self, shape: VmShape) {
        if !self.enabled {
            return;
        }
        let mut drops = self.drops.lock();
        *drops.entry(shape).or_default() += 1;
        self.images.remove(&self.name(shape));
    }

    /// Builds the template of a shape, unless it exists or another process is building one.
    pub(super) async fn make(
        &self,
        vmm: &dyn TemplateSource,
        shape: VmShape,
    ) -> Result<(), HypervisorError> {
        if !self.enabled {
            return Ok(());
        }
        let made = self.build(vmm, shape).await;
        made.map_err(|error| HypervisorError::Template { shape, problem: chain(&error) })
    }

    async fn build(&self, vmm: &dyn TemplateSource, shape: VmShape) -> Result<(), TemplateError> {
        let name = self.name(shape);
        let drops = self.drops.lock().get(&shape).copied().unwrap_or_default();
        if shape.memory_mib > MEMORY_MAX_MIB
            || drops >= DROPS_MAX
            || self.images.contains::<Metadata>(&name)
        {
            return Ok(());
        }
        let Some(_lock) = self.lock()? else { return Ok(()) };
        self.clean(vmm);

        let dir = self.images.dir();
        let work = tempfile::Builder::new()
            .prefix(TEMP_PREFIX)
            .tempdir_in(dir)
            .map_err(TemplateError::WorkDir)?;
        let bytes = shape.memory_mib.min(TOUCHED_MIB_MAX) << 20;
        let space = space::reserve(dir, bytes)?.map_err(io::Error::from)?;
        let saved = save(vmm, shape, &work).await?;
        verify(vmm, shape, &work, &saved).await?;

        let draft = self.images.begin(&name, space).map_err(TemplateError::Store)?;
        fs::rename(&saved, draft.saved()).map_err(TemplateError::Store)?;
        draft.commit(Metadata::default()).map_err(TemplateError::Store)?;

        // The lock excludes other drafts. This also removes the directories of earlier releases.
        drop(work);
        self.images.remove_unfinished::<Metadata>();
        self.images.evict::<Metadata, _>(TEMPLATES_MAX, |_| ());
        Ok(())
    }

    fn name(&self, shape: VmShape) -> String {
        let VmShape { cpus, memory_mib } = shape;
        format!("{}-{cpus}x{memory_mib}.{SUFFIX}", self.key)
    }

    /// Takes the build lock. Returns `None` if another process holds it.
    fn lock(&self) -> io::Result<Option<File>> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.images.dir())?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(self.images.dir().join("lock"))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(lock)),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Kills the VMs and removes the files of an interrupted build. The caller holds the lock.
    fn clean(&self, vmm: &dyn TemplateSource) {
        for entry in fs::read_dir(self.images.dir()).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_name().to_string_lossy().starts_with(TEMP_PREFIX) {
                for place in [SAVE_DIR, VERIFY_DIR] {
                    if let Ok(Some(vm)) = vmm.adopt(&path.join(place)) {
                        let _ = vm.kill();
                    }
                }
                let _ = fs::remove_dir_all(path);
            } else if path
                .extension()
                .is_some_and(|extension| extension == SUFFIX || extension == "seal")
            {
                // Earlier releases kept the seal, and QEMU's template, in plain files.
                let _ = fs::remove_file(path);
            }
        }
    }
}

const SAVE_DIR: &str = "save";
const VERIFY_DIR: &str = "try";

/// A VM that is killed on drop.
struct KillOnDrop(Vm);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

fn spec(shape: VmShape, work: &TempDir, place: &str) -> Result<VmSpec, TemplateError> {
    let dir = work.path().join(place);
    DirBuilder::new().mode(0o700).create(&dir)?;
    let VmShape { cpus, memory_mib } = shape;
    let layers = Vec::new();
    let processes_max = 0;
    Ok(VmSpec { cpus, memory_mib, processes_max, layers, upper: None, dir, console: false })
}

async fn save(
    vmm: &dyn TemplateSource,
    shape: VmShape,
    work: &TempDir,
) -> Result<PathBuf, TemplateError> {
    let spec = spec(shape, work, SAVE_DIR)?;
    let vm = vmm.boot_for_template(&spec).await?;
    let vm = KillOnDrop(vm);
    let link = hello(&vm.0).await?;
    sleep(SETTLE_DELAY).await;
    let to = work.path().join("template");
    let bound = SAVE_TIMEOUT + Duration::from_secs(shape.memory_mib / SAVE_MIB_S_MIN);
    timeout(bound, vmm.save_template(&vm.0, &to))
        .await
        .map_err(|_| TemplateError::SaveTimedOut(bound))?
        .map_err(TemplateError::Save)?;
    drop(link);
    vm.0.quit(QUIT_TIMEOUT).await?;
    Ok(to)
}

/// Restores a new template once, as a start would, and checks that its guest responds.
async fn verify(
    vmm: &dyn TemplateSource,
    shape: VmShape,
    work: &TempDir,
    saved: &Path,
) -> Result<(), TemplateError> {
    let spec = spec(shape, work, VERIFY_DIR)?;
    let vm = vmm.restore_template(&spec, saved).await?;
    let vm = KillOnDrop(vm);
    hello(&vm.0).await.map_err(|error| TemplateError::Verify(Box::new(error)))?;
    vm.0.quit(QUIT_TIMEOUT).await?;
    Ok(())
}

async fn hello(vm: &Vm) -> Result<GuestLink, TemplateError> {
    let link = GuestLink::connect(vm, [0; 32], BOOT_TIMEOUT).await?;
    if link.hello.configured {
        return Err(TemplateError::AlreadyConfigured);
    }
    Ok(link)
}
