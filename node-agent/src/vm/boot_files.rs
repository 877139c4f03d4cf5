//! The record of the kernel that a VM was started with.
//!
//! A VM outlives an update of the node's kernel, and so do its clones. They have the old kernel in
//! memory and its modules disk mounted, so they must be restored with the old files.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::kernel::{self, Kernel};

/// The files in the cache that a VMM opens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootFiles {
    vmlinux: PathBuf,
    modules_disk: Option<PathBuf>,
    pub(super) initramfs: PathBuf,
}

impl BootFiles {
    pub(super) fn new(kernel: &Kernel, initramfs: &Path) -> Self {
        let vmlinux = kernel.vmlinux.clone();
        let modules_disk = kernel.modules_disk.clone();
        Self { vmlinux, modules_disk, initramfs: initramfs.to_owned() }
    }

    /// Returns `kernel` with these files in place of its own.
    pub(super) fn replace_in(&self, kernel: &Kernel) -> Kernel {
        let vmlinux = self.vmlinux.clone();
        let modules_disk = self.modules_disk.clone();
        Kernel { vmlinux, modules_disk, ..kernel.clone() }
    }

    /// Returns the kernel's directory and the initramfs.
    pub(crate) fn cache_entries(&self) -> [PathBuf; 2] {
        [self.vmlinux.with_file_name(""), self.initramfs.clone()]
    }

    /// Writes the record. It is not synced, because it matters only while the VM runs.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        fs::write(path, serde_json::to_vec(self)?)
    }

    /// Reads a record. `current` has the files of new VMs. A VM without a record was started by
    /// release 0.1.0, with that release's kernel.
    pub(crate) fn read(path: &Path, current: Self) -> Self {
        let recorded = fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let files = recorded
            .or_else(|| Some(Self::new(&kernel::released(&current.vmlinux)?, &current.initramfs)));
        match files {
            Some(files) if files.initramfs.exists() => files,
            // A restored guest does not read its initramfs, so any will do.
            Some(files) => Self { initramfs: current.initramfs, ..files },
            None => current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_overrides_the_current_kernel() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("boot.json");
        let initramfs = PathBuf::from("new.cpio");
        let current = BootFiles { vmlinux: "new".into(), modules_disk: None, initramfs };
        assert_eq!(BootFiles::read(&path, current.clone()), current);
        let stored = r#"{"vmlinux":"old","modules_disk":"old.squashfs","initramfs":"deleted"}"#;
        fs::write(&path, stored).unwrap();
        let modules_disk = Some("old.squashfs".into());
        let old = BootFiles { vmlinux: "old".into(), modules_disk, ..current.clone() };
        assert_eq!(BootFiles::read(&path, current), old);
        old.write(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), stored.replace("deleted", "new.cpio"));
    }
}
