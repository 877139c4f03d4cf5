//! Finds out whether the host uses a device, so that it is never taken away from a user.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::makedev;

use super::{Address, Device, Host, VFIO, entries, read};

const NVIDIA_MAJOR: u32 = 195;
/// Depth of a partition or a display connector below its PCI device.
const DEPTH_MAX: usize = 5;
const IFF_UP: u32 = 1;

impl Host {
    /// Describes the host's use of a device, as a phrase that follows "it", if there is any. Only
    /// root sees all of the processes.
    pub fn usage(&self, device: &Device) -> Option<String> {
        let directory = self.directory(&device.address);
        if device.driver.as_deref() == Some(VFIO) {
            // A group can be opened only once.
            let opened = File::open(self.path(&format!("dev/vfio/{}", device.group?)));
            let is_busy = opened.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY));
            return is_busy.then(|| "is assigned to another virtual machine".to_owned());
        }

        let below = descendants(&directory);
        let is_console = read(&directory.join("boot_vga")).as_deref() == Some("1");
        if is_console || below.iter().any(|path| is_connected_display(path)) {
            return Some("drives a display".to_owned());
        }
        if device.virtual_functions > 0 {
            return Some("has virtual functions, which can be passed instead".to_owned());
        }
        if below.iter().any(|path| is_interface_up(path)) {
            return Some("is a network interface that is up".to_owned());
        }

        // Collect the device's nodes, to look for a mount or a process that uses one.
        let mut disks = Vec::new();
        let mut characters = Vec::new();
        for path in &below {
            let Some(number) = read(&path.join("dev")).and_then(|it| number(&it)) else { continue };
            if entries(&path.join("holders")).next().is_some() {
                return Some("is part of a volume or an array".to_owned());
            }
            if path.join("size").exists() {
                disks.push(number);
            } else {
                characters.push(number);
            }
        }

        characters.extend(self.nvidia_minor(&device.address).map(|it| makedev(NVIDIA_MAJOR, it)));
        self.mount_of(&disks).or_else(|| self.process_with(&disks, &characters))
    }

    /// Returns the N of a device's `/dev/nvidiaN`.
    pub fn nvidia_minor(&self, address: &Address) -> Option<u32> {
        let text = read(&self.path(&format!("proc/driver/nvidia/gpus/{address}/information")))?;
        text.lines().find_map(|line| line.strip_prefix("Device Minor:")?.trim().parse().ok())
    }

    fn mount_of(&self, disks: &[u64]) -> Option<String> {
        read(&self.path("proc/self/mountinfo"))?.lines().find_map(|line| {
            let mut fields = line.split(' ');
            let disk = number(fields.nth(2)?)?;
            let mount_point = fields.nth(1)?;
            disks.contains(&disk).then(|| format!("is mounted at {mount_point}"))
        })
    }

    fn process_with(&self, disks: &[u64], characters: &[u64]) -> Option<String> {
        if disks.is_empty() && characters.is_empty() {
            return None;
        }

        for process in entries(&self.path("proc")) {
            let name = process.file_name();
            let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
                continue;
            };
            let mut descriptors = entries(&process.path().join("fd"));
            if descriptors.any(|descriptor| is_node_among(&descriptor.path(), disks, characters)) {
                let name = read(&process.path().join("comm")).unwrap_or_default();
                return Some(format!("is open in process {pid} ({})", name.escape_debug()));
            }
        }
        None
    }
}

fn is_connected_display(directory: &Path) -> bool {
    read(&directory.join("status")).as_deref() == Some("connected")
}

fn is_interface_up(directory: &Path) -> bool {
    let Some(text) = read(&directory.join("flags")) else { return false };
    let flags = text.get(2..).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    flags.is_some_and(|flags| flags & IFF_UP != 0)
}

/// Returns whether a descriptor in /proc refers to one of these block or character devices.
fn is_node_among(descriptor: &Path, disks: &[u64], characters: &[u64]) -> bool {
    // The name is checked first, because `stat` hangs on a dead network file system.
    if !fs::read_link(descriptor).is_ok_and(|target| target.starts_with("/dev")) {
        return false;
    }

    let Ok(file) = fs::metadata(descriptor) else { return false };
    if file.file_type().is_block_device() {
        disks.contains(&file.rdev())
    } else {
        file.file_type().is_char_device() && characters.contains(&file.rdev())
    }
}

/// Parses `major:minor`.
fn number(text: &str) -> Option<u64> {
    let (major, minor) = text.split_once(':')?;
    Some(makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// Returns the directories below a device's, without following links.
fn descendants(directory: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    let mut level = vec![directory.to_owned()];
    for _ in 0..DEPTH_MAX {
        let children = level.iter().flat_map(|parent| entries(parent));
        let children = children.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        level = children.map(|entry| entry.path()).collect();
        all.extend_from_slice(&level);
    }
    all
}
