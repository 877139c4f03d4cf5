//! Finds the VM's disks by serial. A VM has more disk slots than a sandbox uses, so that one
//! snapshot fits every sandbox. Unused slots get no driver and stay invisible.
//!
//! Disks are bound in bus order until all wanted ones are found. The node puts the disks that every
//! sandbox has first.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::mount::MountFlags;
use towline_system::time::Poll;

use crate::boot::mount;
use crate::process;

pub(crate) const DEVICES: &str = "/sys/bus/virtio/devices";
const BIND: &str = "/sys/bus/virtio/drivers/virtio_blk/bind";
/// The virtio device id of a block device.
const BLOCK: &str = "0x0002";
/// Time allowed for hot-plugged disks to appear after a warm start.
const HOTPLUG_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of layer disks that the node attaches.
const LAYERS_MAX: u32 = 16;

/// The disks that were found, by serial.
#[derive(Debug, Default)]
pub(crate) struct Disks(BTreeMap<String, PathBuf>);

/// A file system type with its mount flags and options.
pub(crate) type Kind<'a> = (&'a str, MountFlags, &'a str);

impl Disks {
    /// Binds the writable disk, the kernel modules disk and the layer disks.
    pub(crate) fn attach(layers: u32) -> io::Result<Self> {
        if layers > LAYERS_MAX {
            return Err(io::Error::other(format!(
                "{layers} layers; at most {LAYERS_MAX} are supported"
            )));
        }

        let needed: Vec<_> = ["upper".to_owned()]
            .into_iter()
            .chain((0..layers).map(|index| format!("layer{index}")))
            .collect();

        // After a warm start, the disks are hot-plugged and may not have appeared yet.
        let poll = Poll::new(HOTPLUG_TIMEOUT, POLL_INTERVAL);
        loop {
            let wanted = needed.iter().cloned().chain(["modules".to_owned()]).collect();
            let disks =
                Self::attach_from(Path::new(DEVICES), wanted, |device| fs::write(BIND, device))?;
            if needed.iter().all(|serial| disks.has(serial)) || !poll.pause() {
                return Ok(disks);
            }
        }
    }

    /// Binds one more disk, which was present at boot.
    pub(crate) fn attach_one(serial: &str) -> io::Result<Self> {
        Self::attach_from(Path::new(DEVICES), vec![serial.into()], |device| fs::write(BIND, device))
    }

    /// Returns the directories that stand in for disks on a shared kernel, where they are already
    /// mounted.
    pub(crate) fn prepared(layers: u32) -> io::Result<Self> {
        if layers > LAYERS_MAX {
            return Err(io::Error::other(format!(
                "{layers} layers; at most {LAYERS_MAX} are supported"
            )));
        }

        let folder = Path::new(process::PREPARED);
        let layers =
            (0..layers).map(|index| (format!("layer{index}"), folder.join(index.to_string())));
        let upper = ("upper".to_owned(), folder.join("upper"));
        Ok(Self(layers.chain([upper]).collect()))
    }

    /// Returns whether a disk has this serial.
    pub(crate) fn has(&self, serial: &str) -> bool {
        self.0.contains_key(serial)
    }

    /// Mounts the disk with this serial, or bind-mounts it if it is already mounted.
    pub(crate) fn mount(&self, serial: &str, target: &Path, kind: Kind<'_>) -> io::Result<()> {
        let disk = self.get(serial)?;
        let (kind, flags, options) = kind;
        if !disk.is_dir() {
            return mount(&disk.to_string_lossy(), target, kind, flags, options);
        }
        fs::create_dir_all(target)?;
        rustix::mount::mount_bind(disk, target)
            .map_err(|error| io::Error::other(format!("cannot mount the disk `{serial}`: {error}")))
    }

    /// Returns the path of the disk with this serial.
    pub(crate) fn get(&self, serial: &str) -> io::Result<&Path> {
        self.0.get(serial).map(PathBuf::as_path).ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, format!("the machine has no disk `{serial}`"))
        })
    }

    fn attach_from(
        devices: &Path,
        mut wanted: Vec<String>,
        bind: impl Fn(&str) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut disks = BTreeMap::new();
        for device in self::devices(devices, BLOCK)? {
            if wanted.is_empty() {
                break;
            }

            let folder = devices.join(&device).join("block");
            // A disk's serial is only visible once it is bound. Binding fails for a disk that is bound
            // already, or that another caller is binding. Its block device then exists, so carry on.
            if let Err(error) = bind(&device)
                && !folder.exists()
            {
                return Err(io::Error::new(error.kind(), format!("disk {device}: {error}")));
            }

            let Disk { serial, name, is_empty } = describe(&folder)?;
            let Some(at) = wanted.iter().position(|wanted| *wanted == serial) else { continue };
            wanted.swap_remove(at);
            if !is_empty {
                disks.insert(serial, Path::new("/dev").join(name));
            }
        }
        Ok(Self(disks))
    }
}

/// Returns the names of the virtio devices with this device id, in bus order.
pub(crate) fn devices(devices: &Path, wanted: &str) -> io::Result<Vec<String>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(devices)? {
        let entry = entry?;
        let kind = fs::read_to_string(entry.path().join("device"));
        let number =
            entry.file_name().to_str().and_then(|name| name.strip_prefix("virtio")?.parse().ok());
        if let (Some(number), Ok(kind)) = (number, kind)
            && kind.trim_end() == wanted
        {
            numbers.push(number);
        }
    }

    numbers.sort_unstable();
    Ok(numbers.into_iter().map(|number: u32| format!("virtio{number}")).collect())
}

struct Disk {
    serial: String,
    name: String,
    /// Whether the slot has no disk.
    is_empty: bool,
}

/// Reads the properties of a bound block device.
fn describe(folder: &Path) -> io::Result<Disk> {
    let Some(entry) = fs::read_dir(folder)?.next().transpose()? else {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "a bound virtio device has no block device",
        ));
    };

    let serial = fs::read_to_string(entry.path().join("serial"))?.trim_end().to_owned();
    let is_empty = fs::read_to_string(entry.path().join("size"))?.trim() == "0";
    Ok(Disk { serial, name: entry.file_name().to_string_lossy().into_owned(), is_empty })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// A fake sysfs bus, on which binding a device creates its disk.
    struct Bus(tempfile::TempDir, RefCell<Vec<String>>);

    impl Bus {
        fn new(kinds: &[(u32, &str)]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            for (number, kind) in kinds {
                let device = dir.path().join(format!("virtio{number}"));
                fs::create_dir(&device).unwrap();
                fs::write(device.join("device"), format!("{kind}\n")).unwrap();
            }
            Self(dir, RefCell::default())
        }

        fn bind(&self, device: &str, serial: &str, size: &str) -> io::Result<()> {
            let name = format!("vd{}", self.1.borrow().len());
            let folder = self.0.path().join(device).join("block").join(name);
            fs::create_dir_all(&folder)?;
            fs::write(folder.join("serial"), serial)?;
            fs::write(folder.join("size"), size)?;
            self.1.borrow_mut().push(device.to_owned());
            Ok(())
        }
    }

    #[test]
    fn a_disk_that_is_bound_already_is_found() {
        let busy = || Err(io::ErrorKind::ResourceBusy.into());
        for has_begun in [false, true] {
            let bus = Bus::new(&[(1, BLOCK)]);
            let wanted = || vec!["upper".to_owned()];
            Disks::attach_from(bus.0.path(), wanted(), |_| busy()).unwrap_err();
            if has_begun {
                fs::create_dir(bus.0.path().join("virtio1/block")).unwrap();
            }
            let bind = |device: &str| bus.bind(device, "upper", "2048\n").and_then(|()| busy());
            assert!(Disks::attach_from(bus.0.path(), wanted(), bind).unwrap().has("upper"));
        }
    }

    #[test]
    fn only_wanted_disks_are_bound() {
        let bus = Bus::new(&[
            (0, "0x0003"),
            (1, BLOCK),
            (2, BLOCK),
            (3, BLOCK),
            (10, BLOCK),
            (4, "0x0004"),
        ]);
        let wanted = ["upper", "modules", "layer0"].map(str::to_owned).to_vec();
        let disks = Disks::attach_from(bus.0.path(), wanted, |device| match device {
            "virtio1" => bus.bind(device, "upper", "2048\n"),
            "virtio2" => bus.bind(device, "modules", "0\n"),
            "virtio3" => bus.bind(device, "layer0", "8\n"),
            _ => bus.bind(device, "layer1", "8\n"),
        });
        let disks = disks.unwrap();
        assert_eq!(disks.get("upper").unwrap(), Path::new("/dev/vd0"));
        assert_eq!(disks.get("layer0").unwrap(), Path::new("/dev/vd2"));
        let error = disks.get("modules").unwrap_err().to_string();
        assert_eq!(error, "the machine has no disk `modules`");
        assert_eq!(*bus.1.borrow(), ["virtio1", "virtio2", "virtio3"]);

        let bus = Bus::new(&[(1, BLOCK), (2, BLOCK), (3, BLOCK)]);
        let wanted = ["upper"].map(str::to_owned).to_vec();
        let bind = |device: &str| bus.bind(device, "upper", "2048\n");
        Disks::attach_from(bus.0.path(), wanted, bind).unwrap();
        assert_eq!(*bus.1.borrow(), ["virtio1"]);
        assert!(Disks::attach(17).unwrap_err().to_string().contains("at most 16"));
    }
}
