//! Checks that this machine can give its GPUs to sandboxes.

use towline_node_helper::client::Helper;
use towline_node_helper::pci::{Device, Host};
use towline_proto::v1::Isolation;

use super::Check;
use crate::config::Config;
use crate::error::chain;
use crate::gpu::vfio::GuestDriver;
use crate::gpu::{Gpus, models};
use crate::gpu_driver;
use crate::vm::{Vmm, kernel};

const CAP_SYS_RESOURCE: u32 = 24;

/// Returns no checks on a machine that neither has nor is configured to offer GPUs.
pub(super) fn check(config: Option<&Config>, vmm: Option<Vmm>) -> Vec<Check> {
    let host = Host::default();
    let Some(config) = config else { return unoffered(&host, &[]) };
    let release = match kernel::status(&config.cache_dir, config.kernel.as_deref()) {
        Ok(kernel::Status::Cached { kernel, .. }) => kernel.release,
        Ok(kernel::Status::Usable { release, .. }) => release,
        _ => String::new(),
    };
    let gpus =
        Gpus::new(config.gpus.clone(), config.helper.as_deref(), &config.data_dir, release, vmm);
    if gpus.isolation().is_none() {
        return unoffered(&host, &[]);
    }

    let mut checks = Vec::new();
    if gpus.isolation() == Some(Isolation::Vm) {
        let helper = config.helper.as_ref().and_then(|socket| Helper::new(socket).pid().ok());
        checks.extend([iommu(&host), vfio(&host), driver(gpus.driver())]);
        checks.extend(helper.map(|pid| locked_memory(&host, pid)));
    }

    if let Err(error) = gpus.refresh() {
        checks.push(Check::missing("gpu", chain(&error), "correct this, or remove `[gpus]`"));
        return checks;
    }
    let offered = gpus.inventory().borrow().gpus.clone();
    for gpu in &offered {
        let device = gpu.id.clone().try_into().ok().and_then(|address| host.device(&address));
        let facts = device.map(|device| facts(&host, &device)).unwrap_or_default();
        let state = format!("{} is {}{facts}", gpu.id, gpu.model);
        checks.push(match gpu.problem.as_str() {
            "" => Check::ok("gpu", state),
            problem => Check::missing("gpu", state, problem),
        });
    }

    if offered.is_empty() {
        let todo = "list the GPUs in `devices` in the helper's configuration, or in `gpus.devices`";
        checks.push(Check::missing("gpu", "`[gpus]` selects no device", todo));
    }
    if gpus.isolation() == Some(Isolation::Vm) {
        checks.extend(unoffered(&host, &offered.iter().map(|it| &*it.id).collect::<Vec<_>>()));
    }
    checks
}

/// Lists the GPUs that the configuration leaves to the host.
fn unoffered(host: &Host, offered: &[&str]) -> Vec<Check> {
    let mut checks = Vec::new();
    for device in host.devices() {
        if models::vendor(&device).is_none() || offered.contains(&device.address.as_str()) {
            continue;
        }

        let model = models::identify(&device).0;
        let facts = facts(host, &device);
        let state = format!("{} is {model}{facts}; it is not offered", device.address);

        let functions = device.group.map(|group| host.endpoints(group)).unwrap_or_default();
        let functions: Vec<&str> = functions.iter().map(|it| it.address.as_str()).collect();
        let todo = match host.usage(&device) {
            Some(usage) => format!("it {usage}"),
            None if functions.is_empty() => iommu(host).todo,
            None => format!(
                "to offer it, add {functions:?} to `devices` in node-helper.toml, and set \
                 `devices = \"auto\"` under [gpus] in node-agent.toml"
            ),
        };
        checks.push(Check::note("gpu", state, todo));
    }
    checks
}

fn facts(host: &Host, device: &Device) -> String {
    let memory_mib = models::identify(device).1;
    let functions = device.virtual_functions;
    let facts = [
        (memory_mib > 0).then(|| format!("{} GiB", memory_mib.div_ceil(1024))),
        device.group.map(|group| match host.endpoints(group).len() {
            0 | 1 => format!("IOMMU group {group}"),
            count => format!("IOMMU group {group} of {count} functions"),
        }),
        device.numa_node.map(|node| format!("NUMA node {node}")),
        (functions > 0).then(|| format!("{functions} virtual functions")),
        Some(match device.reset_methods.as_str() {
            "" => "no reset method".to_owned(),
            methods => format!("reset methods: {methods}"),
        }),
    ];
    format!(" ({})", facts.into_iter().flatten().collect::<Vec<_>>().join(", "))
}

fn iommu(host: &Host) -> Check {
    match std::fs::read_dir(host.path("sys/kernel/iommu_groups")).map_or(0, Iterator::count) {
        0 => Check::missing(
            "iommu",
            "disabled or absent",
            "enable VT-d or AMD-Vi in the firmware, add `intel_iommu=on` to the kernel command \
             line on Intel, and reboot; on AMD, Debian's cloud kernel has no IOMMU driver",
        ),
        groups => Check::ok("iommu", format!("{groups} groups")),
    }
}

fn vfio(host: &Host) -> Check {
    if host.path("sys/bus/pci/drivers/vfio-pci").exists() {
        return Check::ok("vfio", "vfio-pci is loaded");
    }
    Check::missing(
        "vfio",
        "vfio-pci is not loaded",
        "modprobe vfio-pci && echo vfio-pci > /etc/modules-load.d/vfio-pci.conf",
    )
}

fn driver(driver: GuestDriver) -> Check {
    const NAME: &str = "gpu driver";
    match driver {
        GuestDriver::Disk { vendor, version } => match gpu_driver::outdated(&vendor, &version) {
            Some(todo) => Check::note(NAME, format!("{vendor} {version}"), todo),
            None => Check::ok(NAME, format!("{vendor} {version}")),
        },
        GuestDriver::InImages => Check::ok(NAME, "images bring their own"),
        GuestDriver::Unusable { problem, .. } => {
            Check::note(NAME, "no usable driver disk", problem)
        }
    }
}

/// Checks that the helper can raise a VMM's limit to the guest's memory, which VFIO pins.
fn locked_memory(host: &Host, helper: i32) -> Check {
    const NAME: &str = "locked memory";
    let capabilities = process_field(host, helper, "status", "CapEff:");
    let capabilities = capabilities.and_then(|it| u64::from_str_radix(it.trim(), 16).ok());
    let limits = process_field(host, helper, "limits", "Max locked memory").unwrap_or_default();

    match (capabilities, limits.split_whitespace().nth(1)) {
        (_, Some("unlimited")) => Check::ok(NAME, "the helper has no limit"),
        (Some(effective), _) if effective >> CAP_SYS_RESOURCE & 1 == 1 => {
            Check::ok(NAME, "the helper raises each VMM's limit")
        }
        (None, _) => Check::note(NAME, "the helper's limits are not visible", "run this as root"),
        (Some(_), limit) => Check::missing(
            NAME,
            format!("the helper is limited to {} bytes", limit.unwrap_or("a few")),
            "set LimitMEMLOCK=infinity in the helper's service",
        ),
    }
}

/// Returns the rest of the line that begins with `key`, in one of a process's files in /proc.
fn process_field(host: &Host, pid: i32, file: &str, key: &str) -> Option<String> {
    let text = std::fs::read_to_string(host.path(&format!("proc/{pid}/{file}"))).ok()?;
    Some(text.lines().find_map(|line| line.strip_prefix(key))?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::Grade;
    use super::*;
    use crate::gpu::tests::{H100, Machine};

    #[test]
    fn a_bare_host_is_told_how_to_offer_its_gpu() {
        let machine = Machine::new();
        let host = machine.host();
        assert_eq!([iommu(&host).grade, vfio(&host).grade], [Grade::Missing; 2]);
        machine.add(1, H100, 4, &[]);
        machine.add(2, "10de:22ba:040300", 4, &[]);
        machine.add(3, "8086:1901:060400", 4, &[]);
        assert_eq!(iommu(&host).grade, Grade::Ok);
        let notes = unoffered(&host, &[]);
        assert!(notes[0].todo.contains(r#"["0000:01:00.0", "0000:02:00.0"] "#), "{notes:?}");
        assert_eq!((notes.len(), unoffered(&host, &["0000:01:00.0"]).len()), (1, 0));
    }

    #[test]
    fn a_driver_that_is_too_old_for_cuda_13_is_noted() {
        let grade = |vendor: &str, version: &str| {
            driver(GuestDriver::Disk { vendor: vendor.into(), version: version.into() }).grade
        };
        for version in ["535.261.03", "570.144", "575.64.05"] {
            assert_eq!(grade("nvidia", version), Grade::Note, "{version}");
        }
        for version in ["580.65.06", "615.71.09", "1000.1"] {
            assert_eq!(grade("nvidia", version), Grade::Ok, "{version}");
        }
        assert_eq!(grade("amd", "6.1.0-9-amd64"), Grade::Ok);
    }

    #[test]
    fn the_helper_must_be_able_to_lock_memory() {
        let machine = Machine::new();
        let grade = |capabilities: &str, limit: &str| {
            machine.write("proc/7/status", &format!("CapEff:\t{capabilities}"));
            machine.write("proc/7/limits", &format!("Max locked memory  8388608  {limit}  bytes"));
            locked_memory(&machine.host(), 7).grade
        };
        assert_eq!(grade("000001ffffffffff", "8388608"), Grade::Ok);
        assert_eq!(grade("000001fffeffffff", "unlimited"), Grade::Ok);
        assert_eq!(grade("000001fffeffffff", "8388608"), Grade::Missing);
    }
}
