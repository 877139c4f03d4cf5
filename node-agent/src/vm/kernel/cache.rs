//! The cache of unpacked kernels: `kernels/<digest>-v5/{vmlinux,release,origin,modules/,…}`.
//!
//! An entry is renamed into place only when complete, and never changes. `kernels/current` names
//! the entry that came from apt or from the host.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;

use super::contents::{Contents, KernelSource};
use super::error::failed;
use super::modules::ModuleSelection;
use super::{Kernel, KernelError, modules_disk};

/// Suffix of an entry's name; bump it when the stored files change incompatibly.
const LAYOUT: &str = "-v5";
/// File name of the disk with the modules.
const MODULES_DISK: &str = "modules.squashfs";
/// File name of the entry's provenance. Entries of release 0.1.0 have none.
const ORIGIN: &str = "origin";
const CURRENT: &str = "current";

/// The directory of the entries.
#[derive(Debug)]
pub(super) struct Cache(PathBuf);

impl Cache {
    pub(super) fn new(cache_dir: &Path) -> Self {
        Self(cache_dir.join("kernels"))
    }

    /// Returns the kernel that `current` names, if it is complete.
    pub(super) fn current(&self) -> Option<Kernel> {
        let name = fs::read_to_string(self.0.join(CURRENT)).ok()?;
        self.entry(name.trim().strip_suffix(LAYOUT)?)
    }

    /// Returns the kernel with this digest, if it is complete.
    pub(super) fn entry(&self, digest: &str) -> Option<Kernel> {
        self.open(digest).ok()
    }

    /// Waits until no other process writes to the cache.
    pub(super) fn lock(&self, progress: &dyn Fn(&str)) -> Result<Writer<'_>, KernelError> {
        fs::create_dir_all(&self.0).map_err(failed("create", &self.0))?;
        let path = self.0.join("lock");
        let lock = File::create(&path).map_err(failed("create", &path))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            progress("waiting for another process that fetches the guest kernel");
            flock(&lock, FlockOperation::LockExclusive)
                .map_err(io::Error::from)
                .map_err(failed("lock", &path))?;
        }
        Ok(Writer { cache: self, work: work_dir(&self.0)?, _lock: lock })
    }

    fn dir(&self, digest: &str) -> PathBuf {
        self.0.join(format!("{digest}{LAYOUT}"))
    }

    fn open(&self, digest: &str) -> io::Result<Kernel> {
        let dir = self.dir(digest);
        let release = fs::read_to_string(dir.join("release"))?.trim().to_owned();
        let order = fs::read_to_string(dir.join("modules/order"))?;
        let vmlinux = dir.join("vmlinux");
        fs::metadata(&vmlinux)?;
        let modules_disk = dir.join(MODULES_DISK);
        Ok(Kernel {
            digest: digest.to_owned(),
            release,
            vmlinux,
            modules: dir.join("modules"),
            module_order: order.lines().map(str::to_owned).collect(),
            modules_disk: modules_disk.exists().then_some(modules_disk),
        })
    }
}

/// Exclusive access to the cache.
#[derive(Debug)]
pub(super) struct Writer<'a> {
    cache: &'a Cache,
    work: TempDir,
    _lock: File,
}

impl Writer<'_> {
    /// Returns a temporary directory on the cache's file system.
    pub(super) fn work(&self) -> &Path {
        self.work.path()
    }

    /// Adds a kernel, unless the cache has it.
    pub(super) fn add(
        &self,
        source: KernelSource,
        selection: ModuleSelection,
        progress: &dyn Fn(&str),
    ) -> Result<Kernel, KernelError> {
        let digest = source.digest().to_owned();
        if let Some(kernel) = self.cache.entry(&digest) {
            return Ok(kernel);
        }

        let origin = source.path().strip_prefix(self.work()).unwrap_or(source.path());
        let origin = origin.display().to_string();
        progress(&format!("unpacking the guest kernel from {origin}"));
        let work = work_dir(self.work())?;
        let contents = source.unpack(&work.path().join("unpacked"))?;

        // Build the entry beside the cache, and rename it into place only when it is complete.
        let entry_dir = work.path().join("done");
        let staged = work.path().join("staged");
        write_boot_files(&contents, &entry_dir)?;
        write_synced(&entry_dir.join(ORIGIN), origin.as_bytes())?;
        contents.stage_modules(selection, &staged)?;
        if let Err(error) =
            modules_disk::make(&staged, &contents.release, &entry_dir.join(MODULES_DISK))
        {
            progress(&format!("guests will have no /lib/modules: {error}"));
        }

        let place = self.cache.dir(&digest);
        // An entry that was not accepted above is damaged, so replace it.
        if place.exists() {
            fs::remove_dir_all(&place).map_err(failed("remove", &place))?;
        }
        fs::rename(&entry_dir, &place).map_err(failed("rename a directory to", &place))?;
        self.cache.open(&digest).map_err(failed("read", &place))
    }

    /// Makes `current` name this kernel, and returns it.
    pub(super) fn set_current(&self, kernel: Kernel) -> Result<Kernel, KernelError> {
        let new = self.work().join(CURRENT);
        let current = self.cache.0.join(CURRENT);
        write_synced(&new, format!("{}{LAYOUT}", kernel.digest).as_bytes())?;
        fs::rename(new, &current).map_err(failed("write", &current))?;
        Ok(kernel)
    }
}

/// Returns the directory of the kernel that `current` names.
pub(crate) fn current_entry(cache_dir: &Path) -> Option<PathBuf> {
    let cache = Cache::new(cache_dir);
    cache.current().map(|kernel| cache.dir(&kernel.digest))
}

/// Returns the package or path from which a cached kernel was unpacked.
pub(super) fn origin(kernel: &Kernel) -> String {
    let origin = fs::read_to_string(kernel.vmlinux.with_file_name(ORIGIN));
    origin.unwrap_or_else(|_| super::package::META_PACKAGE.into())
}

/// Returns the kernel that release 0.1.0 put in the cache that holds `vmlinux`. That release never
/// updated its kernel, so there is at most one.
pub(crate) fn released(vmlinux: &Path) -> Option<Kernel> {
    let cache = Cache(vmlinux.parent()?.parent()?.to_owned());
    let entries = fs::read_dir(&cache.0).ok()?.flatten();
    entries
        .filter(|entry| !entry.path().join(ORIGIN).exists())
        .find_map(|entry| cache.entry(entry.file_name().to_str()?.strip_suffix(LAYOUT)?))
}

/// Writes the kernel and the modules that the guest agent loads.
fn write_boot_files(contents: &Contents, entry: &Path) -> Result<(), KernelError> {
    let modules = entry.join("modules");
    fs::create_dir_all(&modules).map_err(failed("create", &modules))?;
    let mut order = Vec::new();
    for name in &contents.boot_modules {
        let bytes = contents.modules.read(name).map_err(|defect| defect.of(&contents.path))?;
        let file = format!("{name}.ko");
        write_synced(&modules.join(&file), &bytes)?;
        order.push(file);
    }
    write_synced(&modules.join("order"), order.join("\n").as_bytes())?;
    write_synced(&entry.join("vmlinux"), &contents.vmlinux)?;
    write_synced(&entry.join("release"), contents.release.as_bytes())
}

fn work_dir(parent: &Path) -> Result<TempDir, KernelError> {
    let dir = tempfile::Builder::new().prefix("unpack-").tempdir_in(parent);
    dir.map_err(failed("create a directory in", parent))
}

fn write_synced(path: &Path, bytes: &[u8]) -> Result<(), KernelError> {
    let mut file = File::create(path).map_err(failed("write", path))?;
    file.write_all(bytes).map_err(failed("write", path))?;
    file.sync_all().map_err(failed("write", path))
}
