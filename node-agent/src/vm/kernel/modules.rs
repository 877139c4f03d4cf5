//! Selects the kernel modules that a guest needs and sorts them into load order. Dependencies come
//! from each module's `depends` field, because an unpacked package has no modules.dep.
//!
//! Modules are decompressed on the host, since a guest's kernel and `modprobe` may be unable to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::error::{Defect, failed};
use super::{KernelError, compression, elf};

/// The list of built-in modules. Every module tree has one.
pub(super) const BUILTIN: &str = "modules.builtin";
/// The files from which depmod builds its indexes.
const LISTS: [&str; 3] = [BUILTIN, "modules.builtin.modinfo", "modules.order"];
const SUFFIXES: [&str; 4] = [".ko", ".ko.gz", ".ko.xz", ".ko.zst"];
/// The modules that the guest agent loads, without their dependencies. Built-in ones are skipped.
pub(super) const WANTED: [&str; 13] = [
    "virtio_mmio",
    "virtio_console",
    "virtio_pci",
    "vmw_vsock_virtio_transport",
    "virtio_rng",
    "virtio_blk",
    "squashfs",
    "crc32c_generic",
    "ext4",
    "overlay",
    "fuse",
    "tun",
    "tcp_diag",
];
/// Wanted modules that a kernel may lack. Before Linux 6.14, ext4 needs `crc32c_generic` without
/// listing it in `depends`. The guest agent has a fallback for `tcp_diag`.
const OPTIONAL: [&str; 2] = ["crc32c_generic", "tcp_diag"];
/// The parts of a module tree that need hardware which no guest has.
const HARDWARE: [&str; 12] = [
    "arch/x86/events",
    "drivers",
    "net/atm",
    "net/ax25",
    "net/bluetooth",
    "net/dsa",
    "net/ieee802154",
    "net/mac80211",
    "net/mac802154",
    "net/nfc",
    "net/wireless",
    "sound",
];
/// The exceptions to [`HARDWARE`]: drivers of virtual devices.
const VIRTUAL: [&str; 26] = [
    "drivers/block/brd.ko",
    "drivers/block/loop.ko",
    "drivers/block/nbd.ko",
    "drivers/block/null_blk",
    "drivers/block/zram",
    "drivers/md",
    "drivers/net/bonding",
    "drivers/net/dummy.ko",
    "drivers/net/geneve.ko",
    "drivers/net/ifb.ko",
    "drivers/net/ipvlan",
    "drivers/net/macsec.ko",
    "drivers/net/macvlan.ko",
    "drivers/net/macvtap.ko",
    "drivers/net/netkit.ko",
    "drivers/net/nlmon.ko",
    "drivers/net/team",
    "drivers/net/veth.ko",
    "drivers/net/vrf.ko",
    "drivers/net/vsockmon.ko",
    "drivers/net/vxlan",
    "drivers/net/vxlan.ko",
    "drivers/net/wireguard",
    "drivers/vhost/vhost_net.ko",
    "drivers/vhost/vhost_vsock.ko",
    "drivers/virtio",
];
/// Maximum depth of directories and of dependencies; a deeper chain is taken for a cycle.
const DEPTH_MAX: usize = 16;

/// The modules that guests find in `/lib/modules`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ModuleSelection {
    All,
    /// All except drivers for hardware, which are most of a general-purpose kernel.
    ForGuests,
}

impl ModuleSelection {
    /// Returns whether a module is selected. `file` is its path below `kernel/` in the module tree.
    fn includes(self, name: &str, file: &Path) -> bool {
        if self == Self::All || WANTED.contains(&name) {
            return true;
        }
        let file = plain(file);
        VIRTUAL.iter().any(|part| file.starts_with(part))
            || !HARDWARE.iter().any(|part| file.starts_with(part))
    }
}

/// A kernel's module tree, `lib/modules/<release>`.
#[derive(Debug)]
pub(super) struct Modules {
    tree: PathBuf,
    /// Each module's file, relative to `kernel/` in the tree.
    files: BTreeMap<String, PathBuf>,
    builtin: BTreeSet<String>,
}

impl Modules {
    /// Lists a tree's modules. Out-of-tree modules, such as those of DKMS, are left out.
    pub(super) fn open(tree: &Path) -> Result<Self, Defect> {
        let list = tree.join(BUILTIN);
        let bytes = File::open(&list).and_then(compression::read_all);
        let bytes = bytes.map_err(Defect::reading(&list))?;
        let text = String::from_utf8_lossy(&bytes);
        let builtin = text.lines().filter_map(|line| module_name(Path::new(line))).collect();
        let mut files = BTreeMap::new();
        find(&tree.join("kernel"), Path::new(""), &mut files);
        Ok(Self { tree: tree.to_owned(), files, builtin })
    }

    /// Returns each module's path and size, one per line.
    pub(super) fn listing(&self) -> String {
        let lines = self.files.values().map(|file| {
            let size = fs::metadata(self.tree.join("kernel").join(file)).map(|meta| meta.len());
            format!("{} {}", file.display(), size.unwrap_or(0))
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns the decompressed content of a module.
    pub(super) fn read(&self, name: &str) -> Result<Vec<u8>, Defect> {
        let file = self.files.get(name).ok_or_else(|| Defect::MissingModule(name.into()))?;
        let path = self.tree.join("kernel").join(file);
        compression::read_file(&path).map_err(Defect::reading(&path))
    }

    /// Returns the names of the modules that the guest agent loads, in load order.
    pub(super) fn boot_order(&self) -> Result<Vec<String>, Defect> {
        let mut order = Vec::new();
        for name in WANTED {
            if self.files.contains_key(name) || !OPTIONAL.contains(&name) {
                self.add(name, 0, &mut order)?;
            }
        }
        Ok(order)
    }

    fn add(&self, name: &str, depth: usize, order: &mut Vec<String>) -> Result<(), Defect> {
        if self.builtin.contains(name) || order.iter().any(|known| known == name) {
            return Ok(());
        }
        if depth > DEPTH_MAX {
            return Err(Defect::DependencyCycle(name.into()));
        }

        let needed = elf::dependencies(&self.read(name)?);
        for needed in needed.ok_or_else(|| Defect::NoModinfo(name.into()))? {
            self.add(&needed, depth + 1, order)?;
        }
        order.push(name.into());
        Ok(())
    }

    /// Writes a tree with the selected modules and their dependencies, decompressed.
    pub(super) fn stage(&self, selection: ModuleSelection, into: &Path) -> Result<(), KernelError> {
        // Begin with the selected modules. Each adds its dependencies, even if they are not
        // selected.
        let selected = self.files.iter().filter(|(name, file)| selection.includes(name, file));
        let mut pending: Vec<String> = selected.map(|(name, _)| name.clone()).collect();
        let mut queued_names: BTreeSet<String> = pending.iter().cloned().collect();

        while let Some(name) = pending.pop() {
            // A distribution may put a dependency in a package that is not installed.
            let Some(file) = self.files.get(&name) else { continue };
            let bytes = self.read(&name).map_err(|defect| defect.of(&self.tree))?;
            let needed = elf::dependencies(&bytes).unwrap_or_default();
            pending.extend(needed.into_iter().filter(|name| queued_names.insert(name.clone())));
            write(&into.join("kernel").join(plain(file)), &bytes)?;
        }

        for list in LISTS {
            if let Ok(bytes) = File::open(self.tree.join(list)).and_then(compression::read_all) {
                write(&into.join(list), &bytes)?;
            }
        }
        Ok(())
    }
}

/// Writes a file, and creates its directory.
pub(super) fn write(path: &Path, bytes: &[u8]) -> Result<(), KernelError> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| fs::write(path, bytes)).map_err(failed("write", path))
}

fn find(root: &Path, dir: &Path, files: &mut BTreeMap<String, PathBuf>) {
    if dir.components().count() > DEPTH_MAX {
        return;
    }
    for entry in fs::read_dir(root.join(dir)).into_iter().flatten().flatten() {
        let path = dir.join(entry.file_name());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            find(root, &path, files);
        } else if let Some(name) = module_name(&path)
            && entry.path().is_file()
        {
            files.insert(name, path);
        }
    }
}

/// Returns a module's name: its file name without suffixes, with underscores for hyphens.
pub(crate) fn module_name(path: &Path) -> Option<String> {
    let file = path.file_name()?.to_str()?;
    Some(SUFFIXES.iter().find_map(|suffix| file.strip_suffix(suffix))?.replace('-', "_"))
}

/// Returns a module's path without the suffix of its compression.
fn plain(file: &Path) -> PathBuf {
    let is_plain = file.extension().is_some_and(|extension| extension == "ko");
    if is_plain { file.to_owned() } else { file.with_extension("") }
}
