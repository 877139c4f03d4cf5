//! The files outside the image store that the node can rebuild or fetch again.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use towline_node_core::space::Amount;
use towline_proto::v1::{Isolation, SpaceKind};

use super::paths_in;
use super::usage::Walk;
use crate::sandbox::cleanup::is_temporary;
use crate::sandbox::executor::EffectExecutor;
use crate::sandbox::start_snapshots;
use crate::vm::{BootFiles, kernel};

/// Time after its last use for which a file is spared, because its user may be about to open it.
const GRACE: Duration = Duration::from_secs(60);

/// A file or a directory, with the file that describes it.
#[derive(Debug)]
pub(super) struct Cached {
    pub(super) kind: SpaceKind,
    pub(super) size: Amount,
    pub(super) used: SystemTime,
    /// In the order of their deletion.
    paths: Vec<PathBuf>,
}

impl Cached {
    fn new(kind: SpaceKind, paths: Vec<PathBuf>) -> Option<Self> {
        let used = last_use(&paths).filter(|used| used.elapsed().is_ok_and(|age| age > GRACE))?;
        let mut walk = Walk::default();
        let size = paths.iter().map(|path| walk.size(path)).fold(Amount::default(), Amount::plus);
        Some(Self { kind, size, used, paths })
    }

    /// Deletes the files unless they have been used since the listing, and returns the bytes freed.
    pub(super) fn delete(&self) -> u64 {
        if last_use(&self.paths) != Some(self.used) {
            return 0;
        }
        for path in self.paths.iter().filter(|path| path.exists()) {
            let removed =
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, "could not delete a cached file");
                return 0;
            }
        }
        self.size.bytes
    }
}

fn last_use(paths: &[PathBuf]) -> Option<SystemTime> {
    paths.iter().filter_map(|path| path.symlink_metadata().ok()?.modified().ok()).max()
}

/// Lists the segments of the chunk store, and the start snapshots.
pub(super) fn in_data_dir(data_dir: &Path) -> Vec<Cached> {
    let segments = list(&data_dir.join(crate::tunnel::chunks::FOLDER), Some("data"));
    let cached =
        |data: PathBuf| Cached::new(SpaceKind::Chunks, vec![data.with_extension("index"), data]);
    let snapshots =
        list(&data_dir.join(start_snapshots::FOLDER), None).filter(|path| path.is_dir());
    let snapshots = snapshots.filter_map(|dir| Cached::new(SpaceKind::Templates, vec![dir]));
    segments.filter_map(cached).chain(snapshots).collect()
}

/// Lists templates, the files of local images, and the kernels that nothing uses.
pub(super) fn in_cache_dir(executor: &EffectExecutor) -> Vec<Cached> {
    let folder = |name: &str, extension| list(&executor.cache_dir.join(name), extension);
    let mut all = Vec::new();
    let mut add = |kind, paths| all.extend(Cached::new(kind, paths));
    for template in folder("templates", Some("template")) {
        add(SpaceKind::Templates, vec![template.with_extension("seal"), template]);
    }
    for disk in folder("disks", Some("img")) {
        add(SpaceKind::Templates, vec![disk]);
    }
    let blocks = folder("images/laptops", None).flat_map(|dir| list(&dir.join("content"), None));
    for file in blocks.chain(folder("images/local", Some("manifest"))) {
        // A sandbox has a hard link to its manifest.
        if rustix::fs::stat(&file).is_ok_and(|stat| stat.st_nlink == 1) {
            add(SpaceKind::Images, vec![file]);
        }
    }
    if let Some(in_use) = boot_files_in_use(executor) {
        let is_unused =
            |path: &PathBuf| path.canonicalize().is_ok_and(|real| !in_use.contains(&real));
        for dir in folder("kernels", None).filter(|path| path.is_dir()).filter(is_unused) {
            // Without this file, a partly deleted kernel does not count as cached.
            add(SpaceKind::Kernels, vec![dir.join("vmlinux"), dir]);
        }
        for initramfs in folder("initramfs", Some("cpio")).filter(is_unused) {
            add(SpaceKind::Kernels, vec![initramfs]);
        }
    }
    all
}

/// Lists a folder's finished entries. A folder behind a symlink may be another node's, and has none.
fn list(dir: &Path, extension: Option<&'static str>) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = (!dir.is_symlink()).then(|| paths_in(dir)).into_iter().flatten();
    paths.filter(move |path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        path.extension() == extension.map(AsRef::as_ref)
            && !is_temporary(&name)
            && !path.is_symlink()
    })
}

/// Returns the kernels and initramfs files of this node agent, of the next one, and of all sandboxes
/// and fork snapshots. Returns `None` if they are not all known.
fn boot_files_in_use(executor: &EffectExecutor) -> Option<BTreeSet<PathBuf>> {
    let current = executor.hypervisors.get(Isolation::Vm)?.boot_files()?;
    let read = |record: PathBuf| BootFiles::read(&record, current.clone()).cache_entries();
    let of_sandboxes = || {
        let ids = executor.store.sandboxes().ok()?.into_iter();
        Some(ids.flat_map(|id| read(executor.store.sandbox(id).boot_files())))
    };
    // A kernel passes from a source to its snapshot and on to a clone, so they are read in that order.
    let mut paths: BTreeSet<PathBuf> = of_sandboxes()?.collect();
    paths.extend(executor.forks.boot_files().flat_map(read));
    paths.extend(of_sandboxes()?);
    paths.extend(current.cache_entries());
    paths.extend(kernel::current_entry(&executor.cache_dir));
    Some(paths.iter().filter_map(|path| path.canonicalize().ok()).collect())
}
