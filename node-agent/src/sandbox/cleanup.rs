//! Removes leftovers that no record refers to: temporary files of killed writers, and VMs whose
//! directory was deleted.
//!
//! Sandboxes that have a directory are recovered by `driver`. This process holds the data directory
//! exclusively, so every temporary file in it is stale. The cache is shared, so a temporary file in
//! it is stale only once it is older than the slowest writer.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::vm::{Hypervisor, Vm};

/// Name prefixes of files and directories that are renamed into place when complete.
const TEMPORARY: &[&str] = &[".tmp", ".new-", ".disk-", ".template-", "unpack-"];
/// Cache directories that this process writes to. `images/tmp` has its own locks.
const CACHE_FOLDERS: &[&str] = &["", "kernels", "initramfs", "disks", "images/local"];
/// Age by which the slowest writer, the download and unpacking of the guest kernel, has finished or
/// died.
const STALE_AGE: Duration = Duration::from_secs(2 * 3600);
/// Depth of the tree below the data directory: `sandboxes/<id>/vm`.
const DEPTH_MAX: u32 = 3;

/// Removes stale temporary files. Errors are ignored: a leftover file does no harm.
pub fn remove_temporary(data: &Path, cache: &Path) {
    remove_in(data, Duration::ZERO, DEPTH_MAX);
    for folder in CACHE_FOLDERS {
        remove_in(&cache.join(folder), STALE_AGE, 0);
    }
}

fn remove_in(folder: &Path, older: Duration, depth: u32) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let Ok(meta) = entry.metadata() else { continue };
        let name = entry.file_name();
        let temporary = name.to_str().is_some_and(is_temporary);
        let age = meta.modified().ok().and_then(|at| at.elapsed().ok()).unwrap_or_default();
        if temporary && age >= older {
            tracing::info!(path = %path.display(), "removing a stale temporary file");
            let _ = if meta.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        } else if meta.is_dir() && depth > 0 {
            remove_in(&path, older, depth - 1);
        }
    }
}

/// Returns whether a file of this name is unfinished.
pub(crate) fn is_temporary(name: &str) -> bool {
    TEMPORARY.iter().any(|prefix| name.starts_with(prefix))
}

/// Kills VMs whose directory under `sandboxes` has been deleted. Nothing else would ever stop them.
pub async fn kill_orphans(hypervisor: &dyn Hypervisor, sandboxes: &Path) {
    // A VM that was repairing a disk runs in a temporary directory, and becomes an orphan here.
    remove_in(sandboxes, Duration::ZERO, 1);
    for vm in hypervisor.strays(sandboxes) {
        let pid = vm.identity().pid;
        tracing::warn!(pid, dir = %vm.dir().display(), "killing a vm whose directory was removed");
        kill(&vm).await;
    }
}

async fn kill(vm: &Vm) {
    match vm.kill() {
        Ok(()) => drop(vm.wait_exit().await),
        Err(error) => tracing::error!(%error, "could not kill the vm"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stale_temporary_files_are_removed() {
        let data = tempfile::tempdir().unwrap();
        let cache = tempfile::tempdir().unwrap();
        let vm = data.path().join("sandboxes/sandbox_x/vm");
        fs::create_dir_all(&vm).unwrap();
        fs::create_dir_all(cache.path().join("disks")).unwrap();
        fs::create_dir_all(cache.path().join("kernels/unpack-a/deep")).unwrap();
        let files = [
            (vm.join(".tmpAb"), false),
            (vm.join("vm.json"), true),
            (vm.parent().unwrap().join(".disk-1"), false),
            (data.path().join(".new-2"), false),
            (cache.path().join("disks/.template-3"), true),
            (cache.path().join("disks/ext4-1-v1.img"), true),
        ];
        for (path, _) in &files {
            fs::write(path, "x").unwrap();
        }
        remove_temporary(data.path(), cache.path());
        for (path, stays) in &files {
            assert_eq!(path.exists(), *stays, "{}", path.display());
        }
        // Temporary files in the cache are removed once they are old enough.
        remove_in(&cache.path().join("disks"), Duration::ZERO, 0);
        remove_in(&cache.path().join("kernels"), Duration::ZERO, 0);
        assert!(!cache.path().join("disks/.template-3").exists());
        assert!(!cache.path().join("kernels/unpack-a").exists());
    }
}
