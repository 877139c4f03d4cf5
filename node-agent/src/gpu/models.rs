//! The names by which users request GPUs, and their memory sizes.

use towline_node_helper::pci::Device;
use towline_proto::v1::Gpu;

use super::config::Listed;

const NVIDIA: u32 = 0x10de;
const AMD: u32 = 0x1002;

/// Vendor id, device ids, model and GiB of memory.
const MODELS: &[(u32, &[u32], &str, u64)] = &[
    (NVIDIA, &[0x1db1, 0x1db4], "V100", 16),
    (NVIDIA, &[0x1db5, 0x1db6], "V100", 32),
    (NVIDIA, &[0x1eb8], "T4", 16),
    (NVIDIA, &[0x20b0, 0x20f1], "A100", 40),
    (NVIDIA, &[0x20b2, 0x20b5], "A100-80GB", 80),
    (NVIDIA, &[0x20b7], "A30", 24),
    (NVIDIA, &[0x2235], "A40", 48),
    (NVIDIA, &[0x2236], "A10", 24),
    (NVIDIA, &[0x2237], "A10G", 24),
    (NVIDIA, &[0x27b8], "L4", 24),
    (NVIDIA, &[0x26b5], "L40", 48),
    (NVIDIA, &[0x26b9], "L40S", 48),
    (NVIDIA, &[0x2330, 0x2331], "H100", 80),
    (NVIDIA, &[0x2321], "H100-NVL", 94),
    (NVIDIA, &[0x2335, 0x233b], "H200", 141),
    (NVIDIA, &[0x2901], "B200", 180),
    (NVIDIA, &[0x2204], "RTX-3090", 24),
    (NVIDIA, &[0x2684], "RTX-4090", 24),
    (NVIDIA, &[0x2b85], "RTX-5090", 32),
    (NVIDIA, &[0x2230], "RTX-A6000", 48),
    (NVIDIA, &[0x26b1], "RTX-6000-ADA", 48),
    (AMD, &[0x738c], "MI100", 32),
    (AMD, &[0x740f], "MI210", 64),
    (AMD, &[0x740c], "MI250", 64),
    (AMD, &[0x74a1, 0x74b5], "MI300X", 192),
    (AMD, &[0x74a5], "MI325X", 256),
];

/// The device ids of NVIDIA's B200 and B300.
const NEED_ROOT_PORT: [u32; 2] = [0x2901, 0x3182];

/// Returns whether a GPU starts only behind a PCIe root port.
pub(super) fn needs_root_port(device: &Device) -> bool {
    device.vendor == NVIDIA && NEED_ROOT_PORT.contains(&device.id)
}

/// Returns the vendor of an NVIDIA or AMD GPU, and `None` for any other device.
pub(crate) fn vendor(device: &Device) -> Option<&'static str> {
    match device.vendor {
        NVIDIA if device.is_gpu() => Some("NVIDIA"),
        AMD if device.is_gpu() => Some("AMD"),
        _ => None,
    }
}

/// Describes a GPU from its configuration, else from its PCI function.
pub(crate) fn describe(listed: &Listed, device: Option<&Device>) -> Gpu {
    let (model, memory_mib) = device.map_or(("GPU".to_owned(), 0), identify);
    Gpu {
        id: listed.id.clone(),
        model: listed.model.clone().unwrap_or(model),
        memory_mib: listed.memory_mib.unwrap_or(memory_mib),
        ..Gpu::default()
    }
}

/// Returns a device's model and its memory in MiB, or 0.
pub(crate) fn identify(device: &Device) -> (String, u64) {
    let row = MODELS
        .iter()
        .find(|(vendor, ids, ..)| *vendor == device.vendor && ids.contains(&device.id));
    let (model, gib) = match row {
        Some((_, _, model, gib)) => ((*model).to_owned(), *gib),
        None => {
            let vendor = vendor(device).map_or(format!("{:04X}", device.vendor), str::to_owned);
            (format!("{vendor}-{:04X}", device.id), 0)
        }
    };

    if device.is_virtual {
        (format!("{model}-VF"), device.memory_mib.unwrap_or(0))
    } else {
        (model, device.memory_mib.unwrap_or(gib << 10))
    }
}
