//! Reads PCI devices from sysfs: their identity, their IOMMU group and their use by the host.

mod usage;

use std::fmt;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The driver that hands a device to a VMM.
pub const VFIO: &str = "vfio-pci";
const CLASS_DISPLAY: u32 = 0x03;
const CLASS_BRIDGE: u32 = 0x06;
const CLASS_ACCELERATOR: u32 = 0x12;

/// A PCI address in the form that sysfs uses, such as `0000:01:00.0`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(String);

/// Text that is not a PCI address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a PCI address such as 0000:01:00.0; `lspci -D` lists them")]
pub struct InvalidAddress(String);

impl Address {
    /// Returns the address as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Address {
    type Error = InvalidAddress;

    /// Also accepts the forms of `lspci` (no domain) and of `nvidia-smi` (eight digits).
    fn try_from(text: String) -> Result<Self, InvalidAddress> {
        match normalise(&text) {
            Some(address) => Ok(Self(address)),
            None => {
                Err(InvalidAddress(text.chars().take(64).flat_map(char::escape_debug).collect()))
            }
        }
    }
}

/// Rewrites an address in the form that sysfs uses.
fn normalise(text: &str) -> Option<String> {
    let (rest, function) = text.trim().split_once('.')?;
    let (rest, slot) = rest.rsplit_once(':')?;
    let (domain, bus) = rest.split_once(':').unwrap_or(("0", rest));

    let domain = parse_hex(domain, u32::MAX)?;
    let bus = parse_hex(bus, 0xff)?;
    let slot = parse_hex(slot, 0x1f)?;
    let function = parse_hex(function, 7)?;
    Some(format!("{domain:04x}:{bus:02x}:{slot:02x}.{function}"))
}

/// Parses hexadecimal digits without a sign.
fn parse_hex(digits: &str, max: u32) -> Option<u32> {
    let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    u32::from_str_radix(digits, 16).ok().filter(|number| is_hex && *number <= max)
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.0
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A PCI function.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Its address.
    pub address: Address,
    /// The vendor id.
    pub vendor: u32,
    /// The device id.
    pub id: u32,
    /// The base class.
    pub class: u32,
    /// The driver that it is bound to.
    pub driver: Option<String>,
    /// The value of `driver_override`.
    pub driver_override: Option<String>,
    /// Its IOMMU group. `None` if the IOMMU is off.
    pub group: Option<u32>,
    /// Its NUMA node, on a machine that has several.
    pub numa_node: Option<u32>,
    /// The size of its memory, if the driver reports it.
    pub memory_mib: Option<u64>,
    /// The number of enabled SR-IOV virtual functions.
    pub virtual_functions: u32,
    /// Whether it is a virtual function.
    pub is_virtual: bool,
    /// Its reset methods, such as `flr`. Empty if it cannot be reset.
    pub reset_methods: String,
}

impl Device {
    /// Returns whether it is a display controller or an accelerator.
    pub fn is_gpu(&self) -> bool {
        [CLASS_DISPLAY, CLASS_ACCELERATOR].contains(&self.class)
    }
}

/// A machine's `/sys`, `/proc` and `/dev`.
#[derive(Debug, Clone)]
pub struct Host {
    root: PathBuf,
}

impl Default for Host {
    fn default() -> Self {
        Self::at(Path::new("/"))
    }
}

impl Host {
    /// Returns the machine whose file systems are mounted under `root`.
    pub fn at(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Returns a path of the machine.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Returns a device's directory.
    pub fn directory(&self, address: &Address) -> PathBuf {
        self.path("sys/bus/pci/devices").join(address.as_str())
    }

    /// Returns all devices, in order of address.
    pub fn devices(&self) -> Vec<Device> {
        let all = addresses(&self.path("sys/bus/pci/devices"));
        all.iter().filter_map(|address| self.device(address)).collect()
    }

    /// Returns a device, unless it is missing.
    pub fn device(&self, address: &Address) -> Option<Device> {
        let directory = self.directory(address);
        let memory_bytes: Option<u64> = read_number(&directory.join("mem_info_vram_total"));

        Some(Device {
            address: address.clone(),
            vendor: read_hex(&directory.join("vendor"))?,
            id: read_hex(&directory.join("device"))?,
            class: read_hex(&directory.join("class"))? >> 16,
            driver: link_name(&directory.join("driver")),
            driver_override: read(&directory.join("driver_override"))
                .filter(|it| it != "(null)" && !it.is_empty()),
            group: link_name(&directory.join("iommu_group")).and_then(|it| it.parse().ok()),
            numa_node: read_number(&directory.join("numa_node")),
            memory_mib: memory_bytes.map(|bytes| bytes >> 20),
            virtual_functions: read_number(&directory.join("sriov_numvfs")).unwrap_or(0),
            is_virtual: link_name(&directory.join("physfn")).is_some(),
            reset_methods: reset_methods(&directory),
        })
    }

    /// Returns the devices of an IOMMU group other than bridges, which keep their drivers.
    pub fn endpoints(&self, group: u32) -> Vec<Device> {
        let members = addresses(&self.path(&format!("sys/kernel/iommu_groups/{group}/devices")));
        let devices = members.iter().filter_map(|address| self.device(address));
        devices.filter(|device| device.class != CLASS_BRIDGE).collect()
    }

    /// Returns false for a device that is still listed but has fallen off the bus.
    pub fn responds(&self, device: &Device) -> bool {
        let mut ids = [0; 12];
        let config = File::open(self.directory(&device.address).join("config"));
        config.and_then(|mut config| config.read_exact(&mut ids)).is_err() || ids != [0xff; 12]
    }
}

fn addresses(directory: &Path) -> Vec<Address> {
    let names = entries(directory).filter_map(|entry| entry.file_name().into_string().ok());
    let mut all: Vec<Address> = names.filter_map(|name| name.try_into().ok()).collect();
    all.sort();
    all
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn read(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

fn read_number<T: std::str::FromStr>(path: &Path) -> Option<T> {
    read(path)?.parse().ok()
}

fn read_hex(path: &Path) -> Option<u32> {
    u32::from_str_radix(read(path)?.strip_prefix("0x")?, 16).ok()
}

/// Returns the reset methods of the device in this directory.
fn reset_methods(directory: &Path) -> String {
    match read(&directory.join("reset_method")) {
        Some(methods) => methods,
        // Before Linux 5.15 the methods are not listed.
        None if directory.join("reset").exists() => "unknown".to_owned(),
        None => String::new(),
    }
}

fn link_name(path: &Path) -> Option<String> {
    Some(fs::read_link(path).ok()?.file_name()?.to_str()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalised_or_refused() {
        let parse = |text: &str| Address::try_from(text.to_owned()).ok().map(String::from);
        for text in ["0000:3b:00.0", "3b:00.0", "00000000:3B:00.0", " 0000:3b:00.0 "] {
            assert_eq!(parse(text).as_deref(), Some("0000:3b:00.0"), "{text}");
        }
        for text in ["", "3b", "3b:00", "3b:20.0", "3b:00.8", "../3b:00.0", "+3:00.0", "0:0:0:0.0"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
