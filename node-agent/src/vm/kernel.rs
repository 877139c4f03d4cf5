//! The guest kernel: Debian's cloud kernel package, downloaded, unpacked and cached by digest. It
//! is never installed on the host.
//!
//! `ensure` is idempotent, safe to call from several processes at once, and needs no privileges. A
//! cache entry is renamed into place only when complete.

mod bzimage;
mod modules;
mod modules_disk;
mod package;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use sha2::{Digest, Sha256};

/// Version of a cache entry; bump it when the stored files change.
const LAYOUT: &str = "v5";
/// File name of the disk with all modules.
const MODULES_DISK: &str = "modules.squashfs";

/// A guest kernel that is ready to be booted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kernel {
    /// SHA-256 of the kernel's package, in hexadecimal.
    pub digest: String,
    /// `uname -r` in the guest.
    pub release: String,
    /// The uncompressed ELF with a PVH entry.
    pub vmlinux: PathBuf,
    /// The directory of its `.ko` files.
    pub modules: PathBuf,
    /// The module files in load order.
    pub module_order: Vec<String>,
    /// A disk with all modules for guests, if it could be built.
    pub modules_disk: Option<PathBuf>,
}

impl Kernel {
    /// Returns whether the guest agent loads this module, as opposed to it being built in.
    pub fn has_module(&self, name: &str) -> bool {
        let name_of = |file: &String| file.trim_end_matches(".ko").replace('-', "_");
        self.module_order.iter().any(|file| name_of(file) == name)
    }
}

/// An error in obtaining the guest kernel.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A file of the cache could not be read or written.
    #[error("could not {action} `{path}` for the guest kernel's cache")]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// apt or dpkg failed.
    #[error("{doing}: `{command}` {problem}")]
    Tool {
        /// The purpose of the command.
        doing: &'static str,
        /// The command line.
        command: String,
        /// The failure, with the end of the command's output.
        problem: String,
    },
    /// The package is not a usable cloud kernel package.
    #[error("the kernel package `{package}` cannot be used: {problem}")]
    Package {
        /// The package.
        package: String,
        /// The defect.
        problem: String,
    },
}

/// A defect of the kernel package.
#[derive(Debug, thiserror::Error)]
enum PackageError {
    #[error("it has no boot/vmlinuz-*")]
    NoImage,
    #[error("it has no lib/modules")]
    NoModules,
    #[error("its vmlinuz has no Linux boot header")]
    NoBootHeader,
    #[error("its vmlinuz is not compressed with LZ4 (it starts with {0:02x?})")]
    NotLz4(Vec<u8>),
    #[error("its vmlinuz ends in the middle of a block")]
    Truncated,
    #[error("could not decompress its vmlinuz: {0}")]
    Decompress(lz4_flex::block::DecompressError),
    #[error("its kernel is larger than {0} bytes")]
    TooLarge(usize),
    #[error("its vmlinuz holds no ELF kernel")]
    NotElf,
    #[error("it has no module `{0}`")]
    MissingModule(String),
    #[error("its module `{0}` depends on itself")]
    DependencyCycle(String),
    #[error("module `{0}` has no .modinfo")]
    NoModinfo(String),
    #[error("could not {action} module `{name}`: {error}")]
    ModuleIo { action: &'static str, name: String, error: io::Error },
}

/// Returns the cached guest kernel, and downloads it if it is missing. A download blocks for
/// minutes and reports each step to `progress`.
pub fn ensure(cache_dir: &Path, progress: &dyn Fn(&str)) -> Result<Kernel, KernelError> {
    let kernels = cache_dir.join("kernels");
    if let Some(kernel) = cached(&kernels) {
        return Ok(kernel);
    }
    fs::create_dir_all(&kernels).map_err(failed("create", &kernels))?;
    let lock_path = kernels.join("lock");
    let lock = File::create(&lock_path).map_err(failed("create", &lock_path))?;
    if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        progress("waiting for another process that fetches the guest kernel");
        flock(&lock, FlockOperation::LockExclusive)
            .map_err(io::Error::from)
            .map_err(failed("lock", &lock_path))?;
    }
    if let Some(kernel) = cached(&kernels) {
        return Ok(kernel);
    }
    let work = tempfile::Builder::new()
        .prefix("unpack-")
        .tempdir_in(&kernels)
        .map_err(failed("create a directory in", &kernels))?;
    let deb = package::download(work.path(), progress)?;
    install(&kernels, work.path(), &deb, progress)
}

/// Returns the kernel that `<kernels>/current` names, if it is complete.
fn cached(kernels: &Path) -> Option<Kernel> {
    let name = fs::read_to_string(kernels.join("current")).ok()?;
    let digest = name.trim().strip_suffix(&format!("-{LAYOUT}"))?;
    open(&kernels.join(name.trim()), digest).ok()
}

fn open(dir: &Path, digest: &str) -> io::Result<Kernel> {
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

fn install(
    kernels: &Path,
    work: &Path,
    deb: &Path,
    progress: &dyn Fn(&str),
) -> Result<Kernel, KernelError> {
    progress("unpacking the guest kernel");
    let digest = file_digest(deb).map_err(failed("read", deb))?;
    let unpacked = work.join("unpacked");
    package::unpack(deb, &unpacked)?;
    let (image, release) = find_image(&unpacked).map_err(|problem| bad_package(deb, &problem))?;
    let bytes = fs::read(&image).map_err(failed("read", &image))?;
    let vmlinux = bzimage::vmlinux(&bytes).map_err(|problem| bad_package(deb, &problem))?;
    let done = work.join("done");
    let modules = done.join("modules");
    fs::create_dir_all(&modules).map_err(failed("create", &modules))?;
    let tree = [unpacked.join("lib/modules"), unpacked.join("usr/lib/modules")]
        .map(|dir| dir.join(&release))
        .into_iter()
        .find(|dir| dir.is_dir())
        .ok_or_else(|| bad_package(deb, &PackageError::NoModules))?;
    let order = modules::select(&tree, &modules).map_err(|problem| bad_package(deb, &problem))?;
    write_synced(&modules.join("order"), order.join("\n").as_bytes())?;
    write_synced(&done.join("vmlinux"), &vmlinux)?;
    if let Err(error) = modules_disk::make(&tree, &done.join(MODULES_DISK)) {
        progress(&format!("guests will have no /lib/modules: {error}"));
    }
    write_synced(&done.join("release"), release.as_bytes())?;
    let name = format!("{digest}-{LAYOUT}");
    let place = kernels.join(&name);
    // An entry that `current` does not name was not accepted above, so replace it.
    if place.exists() {
        fs::remove_dir_all(&place).map_err(failed("remove", &place))?;
    }
    fs::rename(&done, &place).map_err(failed("rename a directory to", &place))?;
    write_synced(&work.join("current"), name.as_bytes())?;
    let current = kernels.join("current");
    fs::rename(work.join("current"), &current).map_err(failed("write", &current))?;
    open(&place, &digest).map_err(failed("read", &place))
}

/// Returns the kernel image and release of the unpacked package.
fn find_image(unpacked: &Path) -> Result<(PathBuf, String), PackageError> {
    for dir in [unpacked.join("boot"), unpacked.join("usr/lib/linux")] {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if let Some(release) = name.to_str().and_then(|name| name.strip_prefix("vmlinuz-")) {
                return Ok((entry.path(), release.to_owned()));
            }
        }
    }
    Err(PackageError::NoImage)
}

/// Returns the SHA-256 of a file, in hexadecimal.
fn file_digest(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        let len = file.read(&mut buffer)?;
        if len == 0 {
            return Ok(hex(&hasher.finalize()));
        }
        hasher.update(&buffer[..len]);
    }
}

/// Returns the SHA-256 of bytes, in hexadecimal.
pub(crate) fn digest(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn write_synced(path: &Path, bytes: &[u8]) -> Result<(), KernelError> {
    let write = || {
        let mut file = File::create(path)?;
        io::Write::write_all(&mut file, bytes)?;
        file.sync_all()
    };
    write().map_err(failed("write", path))
}

fn failed<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> KernelError + use<'a> {
    move |source| KernelError::Io { action, path: path.to_owned(), source }
}

fn bad_package(deb: &Path, problem: &PackageError) -> KernelError {
    let package = deb.file_name().unwrap_or_default().to_string_lossy().into_owned();
    KernelError::Package { package, problem: problem.to_string() }
}
