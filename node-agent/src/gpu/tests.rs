//! Discovery, health and CDI on fake sysfs trees.

use std::fs;
use std::os::unix::fs::symlink;

use towline_node_helper::protocol::DeviceStatus;

use super::config::{GpuConfigError, GpusFile};
use super::vfio::GuestDriver;
use super::*;

/// The files of a machine.
pub(crate) struct Machine(tempfile::TempDir);

impl Machine {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn host(&self) -> Host {
        Host::at(self.0.path())
    }

    pub(crate) fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, format!("{text}\n")).unwrap();
        path
    }

    /// Adds the function `0000:BUS:00.0`, with `ids` as `vendor:device:class`.
    pub(crate) fn add(&self, bus: u8, ids: &str, group: u32, attributes: &[(&str, &str)]) {
        let address = address(bus);
        let dir = format!("sys/bus/pci/devices/{address}");
        for (name, id) in ["vendor", "device", "class"].into_iter().zip(ids.split(':')) {
            self.write(&format!("{dir}/{name}"), &format!("0x{id}"));
        }
        for (name, text) in [("reset_method", "flr"), ("numa_node", "-1")].iter().chain(attributes)
        {
            self.write(&format!("{dir}/{name}"), text);
        }
        self.write(&format!("sys/kernel/iommu_groups/{group}/devices/{address}"), "");
        symlink(format!("../{group}"), self.0.path().join(dir).join("iommu_group")).unwrap();
    }
}

pub(crate) const H100: &str = "10de:2330:030200";

fn address(bus: u8) -> Address {
    format!("{bus:02x}:00.0").try_into().unwrap()
}

fn states(buses: impl IntoIterator<Item = u8>) -> Vec<DeviceStatus> {
    let state = |bus| DeviceStatus { address: address(bus), owner: None, problem: None };
    buses.into_iter().map(state).collect()
}

fn read(table: &str) -> Result<GpuConfig, GpuConfigError> {
    toml::from_str::<GpusFile>(table).unwrap().read(Path::new("/etc"), true, true)
}

fn summary(gpus: &[Gpu]) -> Vec<(&str, u64, bool)> {
    gpus.iter().map(|gpu| (gpu.model.as_str(), gpu.memory_mib, gpu.problem.is_empty())).collect()
}

#[test]
fn auto_offers_the_gpus_that_the_helper_allows() {
    let machine = Machine::new();
    machine.add(1, H100, 1, &[("numa_node", "1")]);
    machine.add(2, "1002:7fff:030000", 2, &[("mem_info_vram_total", "8589934592")]);
    machine.add(3, "10de:22ba:040300", 3, &[]);
    machine.add(4, "1002:74a1:120000", 4, &[("sriov_numvfs", "1")]);
    machine.add(5, "1002:74b5:120000", 5, &[]);
    symlink("../0000:04:00.0", machine.host().directory(&address(5)).join("physfn")).unwrap();
    machine.add(6, H100, 1, &[]);
    machine.add(7, H100, 7, &[]);
    let config = read("devices = 'auto'").unwrap();
    let host = machine.host();
    let found = vfio::inventory(&config, &host, &states(1..=6), &GuestDriver::InImages, None, &[]);
    let wanted = [
        ("H100", 81920, true),
        ("AMD-7FFF", 8192, true),
        ("MI300X-VF", 0, true),
        ("H100", 81920, false),
    ];
    assert_eq!(summary(&found.gpus), wanted);
    let numa = |bus| host.device(&address(bus)).unwrap().numa_node;
    assert_eq!((numa(1), numa(2)), (Some(1), None));
}

#[test]
fn a_gpu_needs_a_driver_disk_of_its_vendor_and_other_devices_need_none() {
    let machine = Machine::new();
    machine.add(1, H100, 1, &[]);
    machine.add(2, "1b36:0010:010802", 2, &[]);
    let config = read("devices = ['01:00.0', { address = '02:00.0', model = 'card' }, '09:00.0']");
    let config = config.unwrap();
    let host = machine.host();
    let healthy = |driver: GuestDriver| -> Vec<bool> {
        let found = vfio::inventory(&config, &host, &states(1..=2), &driver, None, &[]);
        assert_eq!(found.gpus[1].model, "CARD");
        found.gpus.iter().map(|gpu| gpu.problem.is_empty()).collect()
    };
    let disk = |vendor: &str| GuestDriver::Disk { vendor: vendor.into(), version: "1".into() };
    let unusable = |is_absent| GuestDriver::Unusable { problem: "unusable".into(), is_absent };
    assert_eq!(healthy(disk("nvidia")), [true, true, false]);
    assert_eq!(healthy(disk("amd")), [false, true, false]);
    assert_eq!(healthy(unusable(true)), [false, true, false]);
    assert_eq!(healthy(unusable(false)), [false, false, false]);
}

#[test]
fn a_gpu_that_needs_a_root_port_is_offered_only_under_qemu() {
    let machine = Machine::new();
    for (bus, ids) in (1..).zip([H100, "10de:2901:030200", "10de:3182:030200", "1002:2901:030200"])
    {
        machine.add(bus, ids, bus.into(), &[]);
    }
    let config = read("devices = 'auto'").unwrap();
    let healthy = |driver| -> Vec<bool> {
        let vmm = Vmm::of_driver(driver);
        let found = vfio::inventory(
            &config,
            &machine.host(),
            &states(1..=4),
            &GuestDriver::InImages,
            vmm,
            &[],
        );
        found.gpus.iter().map(|gpu| gpu.problem.is_empty()).collect()
    };
    assert_eq!(healthy("qemu"), [true; 4]);
    assert_eq!(healthy("cloud-hypervisor"), [true, false, false, true]);
}

#[test]
fn nvlink_is_off_unless_it_is_configured_and_a_vm_has_several_gpus() {
    let host = Machine::new().host();
    for (key, allowed) in [("", false), ("nvlink = false", false), ("nvlink = true", true)] {
        let config = read(&format!("devices = 'auto'\n{key}")).unwrap();
        for count in 1..=8 {
            let addresses: Vec<_> = (1..=count).map(address).collect();
            let options = vfio::devices(&config, &host, &addresses).module_options;
            let wanted = if allowed && count > 1 { "" } else { "nvidia.NVreg_NvLinkDisable=1" };
            assert_eq!(options.join(" "), wanted, "{count} GPUs with `{key}`");
        }
    }
}

#[test]
fn the_memory_regions_of_a_vms_gpus_are_added_up() {
    // 16 MiB, 64 GiB and 32 MiB of memory, then I/O ports, the ROM and a region for SR-IOV.
    let resource = "\
0x00000000a0000000 0x00000000a0ffffff 0x0000000000040200
0x0000021000000000 0x0000021fffffffff 0x000000000014220c
0x0000000000000000 0x0000000000000000 0x0000000000000000
0x0000023040000000 0x0000023041ffffff 0x000000000014220c
0x0000000000000000 0x0000000000000000 0x0000000000000000
0x0000000000003000 0x000000000000307f 0x0000000000040101
0x00000000a1000000 0x00000000a107ffff 0x0000000000046200
0x0000022000000000 0x0000022fffffffff 0x000000000014220c";
    let machine = Machine::new();
    for bus in 1..=8 {
        machine.add(bus, "10de:26b9:030200", bus.into(), &[("resource", resource)]);
    }
    let addresses: Vec<_> = (1..=8).map(address).collect();
    let devices = vfio::devices(&read("devices = 'auto'").unwrap(), &machine.host(), &addresses);
    assert_eq!(devices.bars_mib, 8 * (16 + 65536 + 32));
}

#[test]
fn a_gpu_that_vanishes_stays_listed_and_fails_its_sandbox() {
    let machine = Machine::new();
    machine.add(1, H100, 1, &[]);
    let config = read("devices = 'auto'").unwrap();
    let host = machine.host();
    let mut states = states([1]);
    let before = vfio::inventory(&config, &host, &states, &GuestDriver::InImages, None, &[]);
    assert!(host.responds(&host.device(&address(1)).unwrap()));
    fs::write(host.directory(&address(1)).join("config"), [0xff; 64]).unwrap();
    assert!(!host.responds(&host.device(&address(1)).unwrap()));
    fs::remove_dir_all(host.directory(&address(1))).unwrap();
    (states[0].owner, states[0].problem) = (Some(Name::of(Path::new("/"))), Some("gone".into()));
    let after =
        vfio::inventory(&config, &host, &states, &GuestDriver::InImages, None, &before.gpus);
    assert_eq!(summary(&after.gpus), [("H100", 81920, false)]);
    assert_eq!(after.failed.keys().collect::<Vec<_>>(), ["0000:01:00.0"]);
}

#[test]
fn displays_and_devices_in_use_are_recognised() {
    let machine = Machine::new();
    let cases: [(&[(&str, &str)], bool); 8] = [
        (&[("boot_vga", "0"), ("drm/card0/card0-DP-1/status", "disconnected")], false),
        (&[("boot_vga", "1")], true),
        (&[("drm/card0/card0-DP-1/status", "connected")], true),
        (&[("net/eth0/flags", "0x1003")], true),
        (&[("nvme/nvme0/nvme0n1/dev", "259:0"), ("nvme/nvme0/nvme0n1/size", "8")], true),
        (&[("nvme/nvme1/nvme1n1/dev", "259:1"), ("nvme/nvme1/nvme1n1/size", "8")], false),
        // The numbers of /dev/null, which a process has open, and of /dev/zero.
        (&[("drm/renderD128/dev", "1:3")], true),
        (&[("drm/renderD129/dev", "1:5")], false),
    ];
    machine.write("proc/self/mountinfo", "30 1 259:0 / /data rw - ext4 /dev/nvme0n1 rw");
    let descriptor = machine.write("proc/42/fd/0", "").with_file_name("3");
    symlink("/dev/null", descriptor).unwrap();
    for (bus, (attributes, is_used)) in (1..).zip(cases) {
        machine.add(bus, H100, bus.into(), attributes);
        let usage = machine.host().usage(&machine.host().device(&address(bus)).unwrap());
        assert_eq!(usage.is_some(), is_used, "{attributes:?}: {usage:?}");
    }
}

#[test]
fn a_cdi_spec_gives_a_sandbox_only_its_devices() {
    let machine = Machine::new();
    machine.add(1, "1002:740f:038000", 1, &[]);
    let link = machine.write("sys/dev/char/1:3/dev", "").with_file_name("device");
    symlink("../0000:01:00.0", link).unwrap();
    let library = machine.write("lib/libcuda.so.535.1", "");
    symlink(&library, library.with_file_name("libcuda.so.1")).unwrap();
    machine.write("lib/libcuda.so.470.1", "");
    let program = machine.write("bin/nvidia-smi", "");
    let text = format!(
        "\u{feff}---\r
cdiVersion: 0.5.0
kind: vendor.example/gpu
devices:
- name: \"0\"
  containerEdits:
    deviceNodes: [{{path: /dev/gpu0, hostPath: /dev/null}}]
- name: 1
  containerEdits:
    deviceNodes: [{{path: /dev/gpu1, hostPath: /dev/missing}}]
- name: all
containerEdits:
  env: [A=b]
  deviceNodes: [{{path: /dev/zero}}]
  hooks: [{{hookName: createContainer, path: /bin/false}}]
  mounts:
  - {{hostPath: {library:?}, containerPath: /usr/lib/libcuda.so.535.1}}
  - {{hostPath: {program:?}, containerPath: /usr/bin/nvidia-smi}}
  - {{hostPath: /missing/socket, containerPath: /run/socket}}"
    );
    let spec = cdi::Spec::find(Some(&machine.write("spec.yaml", &text))).unwrap();
    let config = read("devices = 'auto'\nisolation = 'process'").unwrap();
    assert_eq!(
        summary(&spec.gpus(&config, &machine.host())),
        [("MI210", 65536, true), ("GPU", 0, false)]
    );
    let (devices, env) = spec.resolve(&["0"]).unwrap();
    let nodes: Vec<_> = devices.nodes.iter().map(|it| (it.path.as_str(), it.minor)).collect();
    assert_eq!((nodes, env), (vec![("/dev/gpu0", 3), ("/dev/zero", 5)], vec!["A=b".to_owned()]));
    let files: Vec<_> =
        devices.files.iter().map(|it| (it.name.as_str(), it.links.join(" "))).collect();
    assert_eq!(
        files,
        [("bin/nvidia-smi", "".into()), ("lib/libcuda.so.535.1", "libcuda.so.1".into())]
    );
    assert!(matches!(spec.resolve(&["2"]), Err(cdi::CdiError::UnknownDevice(_))));
    let escape = r#"{"devices":[{"name":"0","containerEdits":{"deviceNodes":[{"path":"/dev/../dev/null"}]}}]}"#;
    let escape = cdi::Spec::find(Some(&machine.write("spec.json", escape))).unwrap();
    assert!(matches!(escape.resolve(&["0"]), Err(cdi::CdiError::NotDevice(_))));
}

#[test]
fn invalid_tables_are_refused() {
    assert!(matches!(read(""), Err(GpuConfigError::Devices)));
    assert!(matches!(read("devices = ['gpu0']"), Err(GpuConfigError::Address(_))));
    assert!(matches!(read("devices = ['1:0.0', '01:00.0']"), Err(GpuConfigError::Repeated(_))));
    let model = read("devices = [{ address = '1:0.0', model = 'a|b' }]");
    assert!(matches!(model, Err(GpuConfigError::Model)));
    assert!(matches!(read("devices = 'auto'\ncdi = 'a'"), Err(GpuConfigError::Inapplicable(_))));
    let nvlink = read("devices = 'auto'\nisolation = 'process'\nnvlink = true");
    assert!(matches!(nvlink, Err(GpuConfigError::Inapplicable("nvlink"))));
    let file: GpusFile = toml::from_str("devices = 'auto'").unwrap();
    assert!(matches!(file.read(Path::new("/"), false, true), Err(GpuConfigError::NoHelper)));
}
