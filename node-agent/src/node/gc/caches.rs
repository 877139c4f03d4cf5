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

pub(super) fn chunk_segments(_: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    list(dir, Some("data"))
        .map(|data| vec![data.with_extension("index"), data.with_extension("owner"), data])
        .filter_map(|files| Cached::new(SpaceKind::Chunks, files))
        .collect()
}

pub(super) fn start_snapshots(_: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    list(dir, None)
        .filter(|path| start_snapshots::is_finished(path))
        .filter_map(|snapshot| Cached::new(SpaceKind::Templates, vec![snapshot]))
        .collect()
}

pub(super) fn boot_templates(_: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    list(dir, Some("template"))
        .map(|template| vec![template.with_extension("seal"), template])
        .filter_map(|files| Cached::new(SpaceKind::Templates, files))
        .collect()
}

pub(super) fn empty_disks(_: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    list(dir, Some("img"))
        .filter_map(|disk| Cached::new(SpaceKind::Templates, vec![disk]))
        .collect()
}

pub(super) fn local_image_blocks(_: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    without_other_links(list(dir, None).flat_map(|project| list(&project.join("content"), None)))
}

pub(super) fn local_image_manifests(_: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    without_other_links(list(dir, Some("manifest")))
}

/// Leaves out the manifests that are in use, to which a sandbox has a hard link.
fn without_other_links(files: impl Iterator<Item = PathBuf>) -> Vec<Cached> {
    files
        .filter(|file| rustix::fs::stat(file).is_ok_and(|stat| stat.st_nlink == 1))
        .filter_map(|file| Cached::new(SpaceKind::Images, vec![file]))
        .collect()
}

pub(super) fn unused_kernels(executor: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    // `vmlinux` is deleted first, so that a partly deleted kernel does not count as cached.
    unused(executor, list(dir, None).filter(|path| path.is_dir()))
        .map(|kernel| vec![kernel.join("vmlinux"), kernel])
        .filter_map(|files| Cached::new(SpaceKind::Kernels, files))
        .collect()
}

pub(super) fn unused_initramfs(executor: &EffectExecutor, dir: &Path) -> Vec<Cached> {
    unused(executor, list(dir, Some("cpio")))
        .filter_map(|initramfs| Cached::new(SpaceKind::Kernels, vec![initramfs]))
        .collect()
}

/// Keeps the boot files that are known to be unused.
fn unused(
    executor: &EffectExecutor,
    boot_files: impl Iterator<Item = PathBuf>,
) -> impl Iterator<Item = PathBuf> {
    let in_use = boot_files_in_use(executor);
    boot_files.filter(move |path| match (&in_use, path.canonicalize()) {
        (Some(in_use), Ok(real)) => !in_use.contains(&real),
        _ => false,
    })
}

/// Lists a folder's finished entries. A folder behind a symlink may be another node's, and has none.
fn list(dir: &Path, extension: Option<&'static str>) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = if dir.is_symlink() { None } else { Some(paths_in(dir)) };
    paths.into_iter().flatten().filter(move |path| {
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

    // A kernel passes from a source to its snapshot and on to a clone. Reading them in that order,
    // and therefore the sandboxes twice, finds a kernel that is being passed on at this moment.
    let mut paths = boot_files_of_sandboxes(executor, &current)?;
    for record in executor.forks.boot_files() {
        paths.extend(BootFiles::read(&record, current.clone()).cache_entries());
    }
    paths.extend(boot_files_of_sandboxes(executor, &current)?);

    paths.extend(current.cache_entries());
    paths.extend(kernel::current_entry(&executor.cache_dir));
    Some(paths.iter().filter_map(|path| path.canonicalize().ok()).collect())
}

fn boot_files_of_sandboxes(
    executor: &EffectExecutor,
    current: &BootFiles,
) -> Option<BTreeSet<PathBuf>> {
    let mut paths = BTreeSet::new();
    for id in executor.store.sandboxes().ok()? {
        let record = executor.store.sandbox(id).boot_files();
        paths.extend(BootFiles::read(&record, current.clone()).cache_entries());
    }
    Some(paths)
}
