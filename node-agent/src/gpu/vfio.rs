//! The inventory of a node that passes GPUs to VMs, and their description for a VMM.

use std::collections::BTreeMap;

use towline_node_helper::pci::{Address, Device, Host};
use towline_node_helper::protocol::DeviceStatus;
use towline_proto::v1::Gpu;

use super::config::{GpuConfig, Listed, Selection};
use super::{Inventory, models};
use crate::vm::{GpuDevices, Vmm};

/// The option without which a card on an HGX board waits for NVSwitches that its VM does not have.
/// CUDA then fails with error 802, "system not yet initialized".
const NO_NVLINK: &str = "nvidia.NVreg_NvLinkDisable=1";
/// The BARs of a PCI function. They are the first lines of its file `resource`.
const BARS: usize = 6;
/// The flag of a BAR that is memory and not I/O ports.
const IORESOURCE_MEM: u64 = 0x200;

/// The source of the guests' driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GuestDriver {
    Disk {
        vendor: String,
        version: String,
    },
    /// Each image brings its own.
    InImages,
    Unusable {
        problem: String,
        /// No disk was configured or built, which only NVIDIA and AMD devices need.
        is_absent: bool,
    },
}

/// Combines the configuration, sysfs and the helper's `states`. A GPU in `before` that has vanished
/// stays listed under its model.
pub(crate) fn inventory(
    config: &GpuConfig,
    host: &Host,
    states: &[DeviceStatus],
    driver: &GuestDriver,
    vmm: Option<Vmm>,
    before: &[Gpu],
) -> Inventory {
    let selected = match &config.devices {
        Selection::None => Vec::new(),
        Selection::Listed(listed) => listed.clone(),
        Selection::Auto => {
            let addresses = states.iter().map(|state| &state.address);
            let gpus = addresses.filter(|address| match host.device(address) {
                Some(device) => models::vendor(&device).is_some() && device.virtual_functions == 0,
                None => before.iter().any(|gpu| gpu.id == address.as_str()),
            });
            gpus.map(|address| Listed { id: address.to_string(), ..Listed::default() }).collect()
        }
    };

    let mut inventory = Inventory::default();
    let mut groups = BTreeMap::new();
    for listed in &selected {
        let id = listed.id.as_str();
        let device = Address::try_from(id.to_owned()).ok().and_then(|it| host.device(&it));
        let state = states.iter().find(|state| state.address.as_str() == id);
        if let Some(DeviceStatus { owner: Some(_), problem: Some(problem), .. }) = state {
            inventory.failed.insert(id.to_owned(), problem.clone());
        }

        // A whole IOMMU group goes to one VM, so only the first GPU of each can be offered.
        let first = device.as_ref().and_then(|it| Some(*groups.entry(it.group?).or_insert(id)));
        let problem = match (state, first) {
            (None, _) => Some(format!(
                "{id} is not in `devices` in the helper's configuration; add it and restart the helper"
            )),
            (_, Some(first)) if first != id => Some(format!(
                "{id} shares its IOMMU group with {first}, which is offered; move one to another slot"
            )),
            (Some(state), _) => state.problem.clone().or_else(|| {
                let device = device.as_ref()?;
                vmm_problem(device, vmm).or_else(|| driver_problem(device, driver))
            }),
        };

        let remembered =
            if device.is_none() { before.iter().find(|gpu| gpu.id == id).cloned() } else { None };
        let gpu = remembered.unwrap_or_else(|| models::describe(listed, device.as_ref()));
        inventory.gpus.push(Gpu { problem: problem.unwrap_or_default(), ..gpu });
    }
    inventory
}

/// Describes the GPUs of one VM, without their driver disk.
pub(super) fn devices(config: &GpuConfig, host: &Host, addresses: &[Address]) -> GpuDevices {
    let has_nvlink = config.nvlink && addresses.len() > 1;
    let bars = addresses.iter().map(|address| bar_bytes(host, address));
    GpuDevices {
        pci: addresses.iter().map(Address::to_string).collect(),
        bars_mib: bars.sum::<u64>().div_ceil(1 << 20),
        module_options: if has_nvlink { Vec::new() } else { vec![NO_NVLINK.to_owned()] },
        ..GpuDevices::default()
    }
}

/// Returns the total size of a device's memory regions.
fn bar_bytes(host: &Host, address: &Address) -> u64 {
    let resources = std::fs::read_to_string(host.directory(address).join("resource"));
    resources.unwrap_or_default().lines().take(BARS).filter_map(memory_region_bytes).sum()
}

/// Returns the size of the region in a line of `resource`, if it is memory.
fn memory_region_bytes(line: &str) -> Option<u64> {
    let mut numbers =
        line.split_whitespace().map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
    let first = numbers.next()??;
    let last = numbers.next()??;
    let flags = numbers.next()??;
    if flags & IORESOURCE_MEM == 0 {
        return None;
    }
    last.checked_sub(first)?.checked_add(1)
}

fn vmm_problem(device: &Device, vmm: Option<Vmm>) -> Option<String> {
    (vmm == Some(Vmm::CloudHypervisor) && models::needs_root_port(device)).then(|| {
        format!(
            "{} needs a PCIe root port, which Cloud Hypervisor does not have; set `vmm = \"qemu\"` \
             in node-agent.toml",
            device.address
        )
    })
}

fn driver_problem(device: &Device, driver: &GuestDriver) -> Option<String> {
    match (driver, models::vendor(device)) {
        (GuestDriver::Unusable { is_absent: true, .. }, None) => None,
        (GuestDriver::Unusable { problem, .. }, _) => Some(problem.clone()),
        (GuestDriver::Disk { vendor, .. }, Some(wanted))
            if !vendor.eq_ignore_ascii_case(wanted) =>
        {
            Some(format!(
                "the driver disk is not for {wanted}; run `towline-node-agent gpu-driver build`"
            ))
        }
        (GuestDriver::Disk { .. } | GuestDriver::InImages, _) => None,
    }
}
