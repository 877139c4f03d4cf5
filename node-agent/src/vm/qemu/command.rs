//! Builds QEMU's command line.
//!
//! Every VM has the same devices, whether or not a disk backs them, so a template saved without
//! disks fits every sandbox of its shape. Socket paths are relative to the VM's directory, which is
//! the process's working directory, because a socket address holds only 107 bytes.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use towline_proto::mux::PORT_NAME;

use super::migrate::RESTORE_FD_SET;
use super::stream::MEMORY_BLOCK;
use super::{Qemu, StartMode};
use crate::vm::handle::QMP_SOCKET;
use crate::vm::{
    Accel, DISK_QUEUES_MAX, DiskLimits, HypervisorError, LAYER_DISKS_MAX, LINK_SOCKET, Nesting,
    VmSpec, utf8,
};

/// The emulated CPU: all features except those that slow an emulated kernel. With `erms` it copies
/// byte by byte (measured: system calls that move data are five times slower), with `smap` it
/// leaves the translated block at each copy, and `la57` adds a level to each page walk.
const TCG_CPU: &str = "max,-erms,-fsrm,-smap,-la57,-pku";
/// Cache of translated code under emulation, per VM, in MiB.
pub(super) const TRANSLATIONS_MIB: u32 = 256;

/// SeaBIOS for the microvm machine, where it is not QEMU's default, as on Debian 12.
const SEABIOS: &str = "/usr/share/seabios/bios-microvm.bin";
/// The highest end of the memory in which the initramfs is placed, in MiB.
const LOW_MEMORY_MIB: u64 = 2048;
/// The top of the memory that is left to the firmware, in MiB. SeaBIOS sets 16 aside for its tables,
/// and keeps its own code and data just below them while it runs.
const FIRMWARE_MIB: u64 = 24;
/// The most CPUs of a guest that gets its initramfs with `-initrd`.
const SMALL_GUEST_CPUS: u32 = 8;
/// The most memory of such a guest. With both, SeaBIOS's tables fill 70% of a page.
const SMALL_GUEST_MIB: u64 = 16 << 10;
/// The memory from which an emulated guest needs more than QEMU's default of 40 address bits. They
/// cover 1 TiB, of which devices take a part.
const WIDE_ADDRESSES_FROM_MIB: u64 = 1000 << 10;

/// The most CPUs of a guest. Further ones would need interrupt remapping, which a microvm lacks.
const CPUS_MAX: usize = 255;
/// The most GPUs of a guest. Each takes a slot of the root bus, whose first slot is the host bridge.
const GPUS_MAX: usize = 31;

/// The type of the object with which a clone maps its memory.
pub(super) const FILE_BACKEND: &str = "memory-backend-file";

/// The id of the thread that serves all disks, so that they do not delay the guest link.
const IO_THREAD: &str = "io";

/// Version of the machine layout; bump it when older snapshots become incompatible.
pub(super) const MACHINE: &str = "v1";

/// Returns the CPU model, which determines the instructions that a guest sees.
pub(super) fn cpu(accel: Accel, nesting: Nesting) -> &'static str {
    match (accel, nesting) {
        (Accel::Kvm, Nesting::Denied) => "host,-vmx,-svm",
        (Accel::Kvm, Nesting::Allowed) => "host",
        // Emulated SVM is QEMU's own code, and does not reach the host's KVM.
        (Accel::Tcg | Accel::None, _) => TCG_CPU,
    }
}

/// Returns the value of `-cpu`. What it adds to the model is not part of a snapshot's key, because
/// the snapshots that were saved without it still load.
fn cpu_option(accel: Accel, nesting: Nesting, memory_mib: u64) -> String {
    let model = cpu(accel, nesting);
    match accel {
        // If the host has SGX, QEMU 8.2.2 and older abort when a microvm asks about it. No guest
        // can use SGX, because it gets no enclave memory.
        Accel::Kvm => format!("{model},-sgx"),
        Accel::Tcg | Accel::None if memory_mib >= WIDE_ADDRESSES_FROM_MIB => {
            format!("{model},phys-bits=46")
        }
        Accel::Tcg | Accel::None => model.to_owned(),
    }
}

pub(super) fn arguments(
    qemu: &Qemu,
    spec: &VmSpec,
    accel: Accel,
    start: &StartMode,
) -> Result<Vec<String>, HypervisorError> {
    let gpus = if let StartMode::WithGpus(gpus) = start { gpus.pci.len() } else { 0 };
    check_limits(spec.cpus, gpus)?;

    let mut args = Args::default();
    args.add(&["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
    args.add(&["-name", "towline,debug-threads=on"]);
    args.add(&[
        "-sandbox",
        "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
    ]);

    // A clone of a shared snapshot maps its memory from the snapshot's file, copy-on-write.
    let serial = if spec.console { "on" } else { "off" };
    let pcie = if matches!(start, StartMode::WithGpus(_)) { ",pcie=on" } else { "" };
    let mut machine = format!("microvm,pit=off,pic=off,rtc=on,isa-serial={serial}{pcie}");
    if let StartMode::Restore(_, Some(memory)) = start {
        let file = utf8(memory)?.replace(',', ",,");
        let size_mib = spec.memory_mib;
        let access = if qemu.maps_read_only() { ",readonly=on,rom=off" } else { "" };
        let backend =
            format!("id={MEMORY_BLOCK},size={size_mib}M,mem-path={file},share=off{access}");
        args.pair("-object", format!("{FILE_BACKEND},{backend}"));
        machine += &format!(",memory-backend={MEMORY_BLOCK}");
    }
    args.pair("-M", machine);

    match accel {
        Accel::Kvm => args.add(&["-accel", "kvm"]),
        Accel::Tcg | Accel::None => {
            args.pair("-accel", format!("tcg,thread=multi,tb-size={TRANSLATIONS_MIB}"));
        }
    }
    args.pair("-cpu", cpu_option(accel, qemu.nesting, spec.memory_mib));
    args.pair("-smp", spec.cpus.to_string());
    args.pair("-m", format!("{}M", spec.memory_mib));

    args.pair("-kernel", utf8(&qemu.kernel.vmlinux)?);

    let mut line = kernel_command_line(qemu.tsc_khz, spec, accel);
    match start {
        StartMode::WithGpus(gpus) => {
            // The other firmware, qboot, reads the kernel's header from memory that older QEMU
            // versions have reused for the set-up of a VFIO device.
            if Path::new(SEABIOS).exists() {
                args.add(&["-bios", SEABIOS]);
            }
            line += &args.initramfs_below_firmware(&qemu.initramfs, spec.memory_mib)?;
            line.extend(gpus.module_options.iter().map(|option| format!(" {option}")));
        }
        _ if is_small(spec.cpus, spec.memory_mib) => args.pair("-initrd", utf8(&qemu.initramfs)?),
        _ => line += &args.initramfs_below_firmware(&qemu.initramfs, spec.memory_mib)?,
    }
    args.pair("-append", line);

    args.pair("-qmp", format!("unix:{QMP_SOCKET},server=on,wait=off"));
    args.add(&["-device", "virtio-serial-device,max_ports=2"]);
    args.pair("-chardev", format!("socket,id=link,path={LINK_SOCKET},server=on,wait=off"));
    args.pair("-device", format!("virtserialport,chardev=link,name={PORT_NAME}"));
    args.add(&["-object", "rng-builtin,id=rng", "-device", "virtio-rng-device,rng=rng"]);

    // The guest probes its disks in this order until it has all that it needs.
    let throttled = throttled(qemu.disk_limits);
    let [writable_device, device] = disk_devices(accel, spec.cpus);
    if accel == Accel::Kvm {
        args.pair("-object", format!("iothread,id={IO_THREAD}"));
    }
    let upper_options = format!("discard=unmap,cache=writeback{throttled}");
    args.disk("upper", spec.upper.as_deref(), &upper_options, &writable_device)?;
    let read_only = format!("readonly=on{throttled}");
    args.disk("modules", qemu.kernel.modules_disk.as_deref(), &read_only, &device)?;

    if let StartMode::WithGpus(gpus) = start {
        args.disk("gpu", gpus.driver_disk.as_deref(), &read_only, &device)?;
        // Each card has its own root port, because NVIDIA's B200 does not start on the root bus.
        for (number, address) in gpus.pci.iter().enumerate() {
            let port = format!("port{number}");
            args.pair("-device", format!("pcie-root-port,id={port},slot={number},hotplug=off"));
            args.pair("-device", format!("vfio-pci,host={address},bus={port},rombar=0"));
        }
    }

    // Every layer slot gets a device, so that all VMs have the layout of their template.
    for number in 0..LAYER_DISKS_MAX {
        let layer = spec.layers.get(number).map(PathBuf::as_path);
        args.disk(&format!("layer{number}"), layer, &read_only, &device)?;
    }

    // The balloon comes last, so a snapshot without one finds its devices at the same addresses. A GPU
    // pins all memory.
    if qemu.can_discard_memory(accel) && !matches!(start, StartMode::WithGpus(_)) {
        args.add(&["-device", "virtio-balloon-device,free-page-reporting=on"]);
    }

    match start {
        StartMode::Boot | StartMode::WithGpus(_) | StartMode::Probe => {}
        // A template is saved while paused, but must run as soon as it is restored.
        StartMode::ToBeSaved => args.add(&["-global", "migration.store-global-state=off"]),
        StartMode::Restore(saved, _) if qemu.installed.series().has_file_migration() => {
            args.pair("-add-fd", format!("fd={},set={RESTORE_FD_SET}", saved.as_raw_fd()));
            args.pair("-incoming", format!("file:/dev/fdset/{RESTORE_FD_SET}"));
        }
        StartMode::Restore(saved, _) => args.pair("-incoming", format!("fd:{}", saved.as_raw_fd())),
    }
    if spec.console {
        args.add(&["-chardev", "file,id=console,path=console.log", "-serial", "chardev:console"]);
    }
    Ok(args.0)
}

/// Refuses a guest that would not get all of its CPUs or GPUs.
fn check_limits(cpus: u32, gpus: usize) -> Result<(), HypervisorError> {
    for (count, most, what) in [(cpus as usize, CPUS_MAX, "CPUs"), (gpus, GPUS_MAX, "GPUs")] {
        if count > most {
            return Err(HypervisorError::Spec(format!(
                "it has {count} {what}, and QEMU gives a microVM at most {most}: request fewer"
            )));
        }
    }
    Ok(())
}

/// Returns whether SeaBIOS's tables for a guest without a PCI bus fit into one page.
///
/// SeaBIOS puts its ACPI and SMBIOS tables at the top of low memory. `-initrd` then copies the
/// initramfs over all but the last page, and a guest whose tables were larger finds no devices. The
/// tables grow with each CPU and with each 16 GiB of memory.
fn is_small(cpus: u32, memory_mib: u64) -> bool {
    cpus <= SMALL_GUEST_CPUS && memory_mib <= SMALL_GUEST_MIB
}

/// Returns the devices of the writable disk and of the others. Under emulation the guest's processors
/// are the bottleneck, and more threads would only compete with them.
fn disk_devices(accel: Accel, cpus: u32) -> [String; 2] {
    const DEVICE: &str = "virtio-blk-device";
    if accel != Accel::Kvm {
        return [DEVICE; 2].map(str::to_owned);
    }
    let threaded = format!("{DEVICE},iothread={IO_THREAD}");
    [format!("{threaded},num-queues={}", cpus.min(DISK_QUEUES_MAX)), threaded]
}

/// Returns the drive options that make all disks share these limits.
fn throttled(limits: DiskLimits) -> String {
    let options = [("bps", limits.bytes_s()), ("iops", limits.iops.map(u64::from))];
    let options: String = options
        .into_iter()
        .filter_map(|(what, limit)| Some(format!(",throttling.{what}-total={}", limit?)))
        .collect();
    let group = if options.is_empty() { "" } else { ",throttling.group=disks" };
    options + group
}

/// Returns the kernel command line. It holds no secrets and is the same for every guest on this
/// host.
fn kernel_command_line(tsc_khz: Option<u64>, spec: &VmSpec, accel: Accel) -> String {
    let mut line = String::from("panic=-1 cryptomgr.notests random.trust_cpu=on");
    if spec.console {
        line += " console=ttyS0 earlyprintk=ttyS0 loglevel=7";
    } else {
        line += " quiet";
    }

    match accel {
        Accel::Kvm => {}
        Accel::Tcg | Accel::None => {
            // Emulation is not a security boundary, and these mitigations slow it considerably.
            line += " nokaslr mitigations=off";
            // A rehearsal must run at the guest agent's addresses. The guest agent randomises
            // those of the workload.
            line += " norandmaps";
            // With several processors the kernel would distrust the emulated TSC, and keep time by
            // a periodic tick of 4 ms.
            line += " tsc=reliable";
            // The kernel patches its own code while it boots. If another processor translates that
            // code at the same moment, QEMU before 8.1 can keep the half-patched version, and the
            // guest hangs. So the kernel boots on one processor, and the guest agent starts the
            // others. `noreplace-smp` keeps the kernel from removing its `lock` prefixes for the one
            // processor, only to put them back for the second.
            line += " maxcpus=1 noreplace-smp";
            // Without the TSC rate the kernel finds no timer and hangs, mostly on a busy host.
            if let Some(khz) = tsc_khz {
                line += &format!(" tsc_early_khz={khz}");
            }
        }
    }
    line
}

#[derive(Debug, Default)]
struct Args(Vec<String>);

impl Args {
    fn add(&mut self, args: &[&str]) {
        self.0.extend(args.iter().map(|&arg| arg.to_owned()));
    }

    fn pair(&mut self, option: &str, value: String) {
        self.0.extend([option.to_owned(), value]);
    }

    /// Adds the initramfs at an address that leaves room for the firmware's tables of any guest,
    /// and returns the kernel's parameters for it.
    ///
    /// Unlike with `-initrd`, the guest never gets this memory back, and QEMU keeps a copy of the
    /// file. That is why small guests do without it.
    fn initramfs_below_firmware(
        &mut self,
        initramfs: &Path,
        memory_mib: u64,
    ) -> Result<String, HypervisorError> {
        let len = initramfs.metadata().map_err(HypervisorError::io("read", initramfs))?.len();
        let len_mib = len.div_ceil(1 << 20);
        let at = memory_mib.min(LOW_MEMORY_MIB).saturating_sub(FIRMWARE_MIB + len_mib) << 20;
        let file = utf8(initramfs)?.replace(',', ",,");
        self.pair("-device", format!("loader,file={file},addr={at:#x},force-raw=on"));
        Ok(format!(" initrdmem={at:#x},{len} memmap={len_mib}M${at:#x}"))
    }

    /// Adds a disk, or an empty placeholder if `path` is `None`.
    fn disk(
        &mut self,
        serial: &str,
        path: Option<&Path>,
        options: &str,
        device: &str,
    ) -> Result<(), HypervisorError> {
        let file = match path {
            Some(path) => format!("file={}", utf8(path)?.replace(',', ",,")),
            None => "file.driver=null-co,file.size=0".to_owned(),
        };
        self.pair("-drive", format!("id={serial},{file},format=raw,if=none,{options}"));
        self.pair("-device", format!("{device},drive={serial},serial={serial}"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_initramfs_is_placed_below_the_firmwares_tables() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len((3 << 20) + 1).unwrap();
        for (memory_mib, at) in [(284, "0x10000000"), (1 << 20, "0x7e400000")] {
            let mut args = Args::default();
            let line = args.initramfs_below_firmware(file.path(), memory_mib).unwrap();
            assert_eq!(line, format!(" initrdmem={at},3145729 memmap=4M${at}"));
            assert!(args.0.last().unwrap().contains(&format!(",addr={at},")));
        }
    }

    #[test]
    fn kvm_guests_get_no_virtualisation_extensions_by_default() {
        assert_eq!(cpu(Accel::Kvm, Nesting::default()), "host,-vmx,-svm");
        assert_eq!(cpu(Accel::Kvm, Nesting::Allowed), "host");
    }

    #[test]
    fn many_cpus_or_much_memory_make_a_guest_large() {
        assert!(is_small(8, 16 << 10));
        assert!(!is_small(32, 256));
        assert!(!is_small(1, 1 << 20));
    }

    #[test]
    fn more_cpus_or_gpus_than_a_microvm_takes_are_refused() {
        assert!(check_limits(255, 31).is_ok());
        assert!(matches!(check_limits(256, 0), Err(HypervisorError::Spec(_))));
        assert!(matches!(check_limits(1, 32), Err(HypervisorError::Spec(_))));
    }

    #[test]
    fn kvm_guests_never_get_sgx() {
        assert_eq!(cpu_option(Accel::Kvm, Nesting::Denied, 256), "host,-vmx,-svm,-sgx");
        assert_eq!(cpu_option(Accel::Kvm, Nesting::Allowed, 256), "host,-sgx");
    }

    #[test]
    fn an_emulated_cpu_can_address_a_terabyte() {
        assert_eq!(cpu_option(Accel::Tcg, Nesting::Denied, 512 << 10), TCG_CPU);
        assert!(cpu_option(Accel::Tcg, Nesting::Denied, 1 << 20).ends_with(",phys-bits=46"));
    }

    #[test]
    fn under_kvm_the_writable_disk_has_a_queue_for_each_cpu_up_to_a_limit() {
        for (cpus, queues) in [(1, 1), (3, 3), (64, 4)] {
            let [writable, other] = disk_devices(Accel::Kvm, cpus);
            assert_eq!(other, "virtio-blk-device,iothread=io");
            assert_eq!(writable, format!("{other},num-queues={queues}"));
        }
        assert_eq!(disk_devices(Accel::Tcg, 8), ["virtio-blk-device"; 2]);
    }

    #[test]
    fn disks_share_the_configured_limits() {
        let of = |mib_s, iops| throttled(DiskLimits { mib_s, iops });
        assert_eq!(of(None, None), "");
        assert_eq!(of(Some(2), None), ",throttling.bps-total=2097152,throttling.group=disks");
        let both = ",throttling.bps-total=2097152,throttling.iops-total=7,throttling.group=disks";
        assert_eq!(of(Some(2), Some(7)), both);
    }
}
