//! Finds a kernel and its modules in a file or directory, and checks that guests can boot it.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use super::error::{Defect, failed};
use super::modules::{BUILTIN, ModuleSelection, Modules};
use super::parts::Parts;
use super::{KernelError, archive, bzimage, compression, digest, elf, file_digest};

/// The directories of module trees, with and without a merged `/usr`.
const MODULE_DIRS: [&str; 2] = ["usr/lib/modules", "lib/modules"];
/// Options that guests need and that cannot be modules. They are checked if the kernel comes with
/// its configuration.
const OPTIONS: [&str; 5] = [
    "CONFIG_BLK_DEV_INITRD",
    "CONFIG_DEVTMPFS",
    "CONFIG_TMPFS",
    "CONFIG_CGROUPS",
    "CONFIG_SQUASHFS_LZ4",
];

/// A kernel outside the cache.
#[derive(Debug)]
pub(super) struct KernelSource {
    path: PathBuf,
    digest: String,
    /// `None` for an archive or a package, which is unpacked only if the cache lacks it.
    contents: Option<Contents>,
    parts: Parts,
}

impl KernelSource {
    /// Opens an archive, a Debian package, a kernel image or a root directory.
    pub(super) fn open(path: &Path) -> Result<Self, KernelError> {
        let meta = fs::metadata(path).map_err(failed("read", path))?;
        if meta.is_dir() {
            return Contents::in_root(path).map(Self::from).map_err(|defect| defect.of(path));
        }
        if !meta.is_file() {
            return Err(Defect::NotAFile.of(path));
        }

        let start = File::open(path).map(|file| file.take(bzimage::HEADER_LEN));
        if bzimage::is_image(&start.and_then(compression::read_all).map_err(failed("read", path))?)
        {
            return Contents::read(path, None).map(Self::from).map_err(|defect| defect.of(path));
        }

        // The digest of a package covers the packages among which its kernel is split.
        let parts = Parts::beside(path);
        let mut whole = file_digest(path).map_err(failed("read", path))?;
        for part in &parts.files {
            whole += &file_digest(part).map_err(failed("read", part))?;
            whole = digest(whole.as_bytes());
        }
        Ok(Self { path: path.to_owned(), digest: whole, contents: None, parts })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the archive, or the package and its parts.
    pub(super) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.path].into_iter().chain(&self.parts.files)
    }

    /// Returns the key of the kernel's cache entry.
    pub(super) fn digest(&self) -> &str {
        &self.digest
    }

    /// Returns the checked kernel. An archive or a package is unpacked into `work`.
    pub(super) fn unpack(self, work: &Path) -> Result<Contents, KernelError> {
        if let Some(contents) = self.contents {
            return Ok(contents);
        }

        for file in self.files() {
            archive::unpack(file, work).map_err(|error| Defect::Unpack(error).of(file))?;
        }
        let missing = self.parts.missing;
        let contents = Contents::in_root(work).map_err(|defect| {
            let defect = if missing.is_empty() { defect } else { Defect::MissingParts(missing) };
            defect.of(&self.path)
        })?;
        Ok(Contents { path: self.path, ..contents })
    }
}

impl From<Contents> for KernelSource {
    fn from(contents: Contents) -> Self {
        let files = digest(&contents.vmlinux) + contents.modules.listing().as_str();
        let path = contents.path.clone();
        let digest = digest(files.as_bytes());
        Self { path, digest, contents: Some(contents), parts: Parts::default() }
    }
}

/// A kernel that passed all checks.
#[derive(Debug)]
pub(super) struct Contents {
    /// The image, archive or package, for messages.
    pub(super) path: PathBuf,
    pub(super) release: String,
    pub(super) vmlinux: Vec<u8>,
    /// The kernel's build configuration, if it comes with one.
    pub(super) config: Option<String>,
    pub(super) modules: Modules,
    /// The names of the modules that the guest agent loads, in load order.
    pub(super) boot_modules: Vec<String>,
}

impl Contents {
    /// Returns the newest usable kernel that is installed under `root`. The error is the defect of
    /// the newest one.
    pub(super) fn in_root(root: &Path) -> Result<Self, Defect> {
        let mut first = None;
        for (image, tree) in installed(root) {
            match Self::read(&image, Some(tree)) {
                Ok(contents) => return Ok(contents),
                Err(defect) => first = first.or(Some(defect)),
            }
        }
        Err(first.unwrap_or(Defect::NoImage))
    }

    /// Reads a kernel image and its module tree, which by default is looked for near the image.
    fn read(image: &Path, tree: Option<PathBuf>) -> Result<Self, Defect> {
        let bytes = File::open(image).and_then(compression::read_all);
        let vmlinux = bzimage::vmlinux(bytes.map_err(Defect::reading(image))?)?;
        let release = elf::release(&vmlinux).ok_or(Defect::NotLinux)?.to_owned();
        if !elf::has_pvh_entry(&vmlinux) {
            return Err(Defect::MissingOption("CONFIG_PVH"));
        }

        let tree = match tree {
            Some(tree) if tree.ends_with(&release) => tree,
            Some(tree) => {
                let modules = tree.file_name().unwrap_or_default().to_string_lossy().into_owned();
                return Err(Defect::OtherRelease { image: release, modules });
            }
            None => tree_near(image, &release).ok_or_else(|| Defect::NoModules(release.clone()))?,
        };

        // Without a configuration, the kernel is assumed to have the options.
        let config = [image.with_file_name(format!("config-{release}")), tree.join("config")]
            .iter()
            .find_map(|path| File::open(path).and_then(compression::read_all).ok())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if let Some(option) = config.as_deref().and_then(missing_option) {
            return Err(Defect::MissingOption(option));
        }

        let modules = Modules::open(&tree)?;
        let boot_modules = modules.boot_order()?;
        Ok(Self { path: image.to_owned(), release, vmlinux, config, modules, boot_modules })
    }

    /// Writes the selected modules to `lib/modules/<release>` under `root`.
    pub(super) fn stage_modules(
        &self,
        selection: ModuleSelection,
        root: &Path,
    ) -> Result<(), KernelError> {
        self.modules.stage(selection, &root.join("lib/modules").join(&self.release))
    }
}

/// Returns the image and module tree of each kernel under `root`, the newest first.
fn installed(root: &Path) -> Vec<(PathBuf, PathBuf)> {
    let trees = MODULE_DIRS.iter().filter_map(|dir| fs::read_dir(root.join(dir)).ok());
    let mut trees: Vec<PathBuf> = trees.flatten().flatten().map(|entry| entry.path()).collect();
    trees.sort_by_cached_key(|tree| version_key(tree));
    trees.dedup_by(|a, b| a.file_name() == b.file_name());
    trees.into_iter().rev().filter_map(|tree| Some((image_of(root, &tree)?, tree))).collect()
}

/// Returns the kernel image that belongs to a module tree. Distributions differ in where they put it.
fn image_of(root: &Path, tree: &Path) -> Option<PathBuf> {
    let release = tree.file_name()?.to_str()?;
    let images = [
        tree.join("vmlinuz"),
        root.join(format!("boot/vmlinuz-{release}")),
        root.join(format!("usr/lib/linux/vmlinuz-{release}")),
        root.join(format!("boot/vmlinux-{release}")),
    ];
    images.into_iter().find(|image| image.is_file())
}

/// Returns the module tree of an image that is in that tree, or in `boot` of the same root.
fn tree_near(image: &Path, release: &str) -> Option<PathBuf> {
    let dir = image.parent()?;
    let in_root = MODULE_DIRS.map(|modules| dir.join("..").join(modules).join(release));
    in_root.into_iter().chain([dir.to_owned()]).find(|tree| tree.join(BUILTIN).is_file())
}

fn missing_option(config: &str) -> Option<&'static str> {
    OPTIONS
        .into_iter()
        .find(|option| !config.lines().any(|line| line.strip_prefix(option) == Some("=y")))
}

/// Returns a key that sorts files by the numbers in their names, so that 6.12 follows 6.9.
pub(super) fn version_key(path: &Path) -> (Vec<u64>, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let numbers = name.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok());
    (numbers.collect(), name)
}
