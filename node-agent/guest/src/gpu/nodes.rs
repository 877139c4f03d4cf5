//! The device nodes of a sandbox's GPUs, by their path under /dev.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{FileType, Mode, makedev};

use super::entries;
use crate::boot::{Kernel, VIRTIO_VENDOR};

const NVIDIA_MAJOR: u32 = 195;
const NVIDIA_CONTROL_MINOR: u32 = 255;
/// Depth of a device node's directory below its PCI device.
const DEPTH_MAX: usize = 3;

/// Finds the nodes of the passed-through PCI devices in the /sys and /proc under `root`.
pub(super) fn discover(root: &Path) -> BTreeMap<String, u64> {
    let mut nodes = BTreeMap::new();
    for device in entries(&root.join("sys/bus/pci/devices")) {
        if read_or_empty(&device.join("vendor")).trim() != VIRTIO_VENDOR {
            add_below(&device, DEPTH_MAX, &mut nodes);
        }
    }
    add_below(&root.join("sys/class/kfd/kfd"), 0, &mut nodes);

    // NVIDIA's driver does not announce its nodes in sysfs.
    for gpu in entries(&root.join("proc/driver/nvidia/gpus")) {
        if let Some(minor) = field(&read_or_empty(&gpu.join("information")), "Device Minor:") {
            nodes.insert(format!("nvidia{minor}"), makedev(NVIDIA_MAJOR, minor));
            nodes.insert("nvidiactl".into(), makedev(NVIDIA_MAJOR, NVIDIA_CONTROL_MINOR));
        }
    }

    let majors = read_or_empty(&root.join("proc/devices"));
    let uvm = majors.lines().find_map(|line| line.strip_suffix(" nvidia-uvm")?.trim().parse().ok());
    if let Some(major) = uvm {
        nodes.insert("nvidia-uvm".into(), makedev(major, 0));
        nodes.insert("nvidia-uvm-tools".into(), makedev(major, 1));
    }
    nodes
}

fn read_or_empty(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn add_below(directory: &Path, depth: usize, nodes: &mut BTreeMap<String, u64>) {
    let event = read_or_empty(&directory.join("uevent"));
    let name = event.lines().find_map(|line| line.strip_prefix("DEVNAME="));
    if let (Some(name), Some(major), Some(minor)) =
        (name, field(&event, "MAJOR="), field(&event, "MINOR="))
    {
        nodes.insert(name.to_owned(), makedev(major, minor));
    }

    for child in entries(directory).iter().filter(|it| depth > 0 && !it.is_symlink() && it.is_dir())
    {
        add_below(child, depth - 1, nodes);
    }
}

fn field(text: &str, key: &str) -> Option<u32> {
    text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
}

/// Returns the nodes that were created before the sandbox gave up its privileges.
pub(super) fn given(paths: &[String]) -> io::Result<BTreeMap<String, u64>> {
    let mut nodes = BTreeMap::new();
    for path in paths {
        nodes.insert(path.trim_start_matches("/dev/").to_owned(), fs::metadata(path)?.rdev());
    }
    Ok(nodes)
}

/// Adds a node to the workload's /dev, unless it is a standard one.
pub(super) fn expose(dev: &Path, name: &str, number: u64, kernel: Kernel) -> io::Result<()> {
    let source = Path::new("/dev").join(name);
    let target = dev.join(name);
    if target.exists() {
        return Ok(());
    }

    if kernel == Kernel::Own {
        let kind = fs::metadata(source).map(|file| FileType::from_raw_mode(file.mode()));
        return make_node(&target, kind.unwrap_or(FileType::CharacterDevice), number);
    }

    // A shared kernel does not allow creating a node, so mount the existing one.
    fs::create_dir_all(target.parent().unwrap_or(dev))?;
    File::create(&target)?;
    Ok(rustix::mount::mount_bind(source, target)?)
}

/// Creates a node that every user may open, and its directory.
pub(crate) fn make_node(path: &Path, kind: FileType, number: u64) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let mode = Mode::from_raw_mode(0o666);
    rustix::fs::mknodat(rustix::fs::CWD, path, kind, mode, number)?;
    Ok(rustix::fs::chmod(path, mode)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_passed_devices_are_found() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("sys/bus/pci/devices/a/vendor", "0x1af4\n"),
            ("sys/bus/pci/devices/a/virtio1/block/vda/uevent", "MAJOR=254\nMINOR=0\nDEVNAME=vda"),
            (
                "sys/bus/pci/devices/b/drm/renderD128/uevent",
                "MAJOR=226\nMINOR=128\nDEVNAME=dri/renderD128",
            ),
            ("sys/class/kfd/kfd/uevent", "MAJOR=240\nMINOR=0\nDEVNAME=kfd"),
            ("proc/driver/nvidia/gpus/c/information", "Model: \t\t H100\nDevice Minor: \t 1\n"),
            ("proc/devices", "195 nvidia\n238 nvidia-uvm\n"),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let wanted = [
            ("dri/renderD128", 226, 128),
            ("kfd", 240, 0),
            ("nvidia-uvm", 238, 0),
            ("nvidia-uvm-tools", 238, 1),
            ("nvidia1", 195, 1),
            ("nvidiactl", 195, 255),
        ];
        let wanted = wanted.map(|(name, major, minor)| (name.to_owned(), makedev(major, minor)));
        assert_eq!(discover(root.path()), wanted.into());
    }
}
