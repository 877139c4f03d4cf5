//! The paths that release ff3057d6 added to `towline_node_agent`.

use towline_node_agent::HostNetwork as _;
use towline_node_agent::access::Accesses as _;
use towline_node_agent::cleaning::kill_orphans as _;
use towline_node_agent::cluster::drain::{drain as _, resume as _};
use towline_node_agent::cluster::membership::{Membership as _, MembershipError as _};
use towline_node_agent::cluster::uplink::{Outgoing as _, Uplink as _, channel as _};
use towline_node_agent::config::{
    Cloud as _, ScannerSettings as _, SpotNotice as _, cache_of_environment as _,
};
use towline_node_agent::doctor::{guest_kernel as _, scanners as _};
use towline_node_agent::driver::StatsRequest as _;
use towline_node_agent::egress::local_addresses::LocalAddresses as _;
use towline_node_agent::egress::policy::Destination as _;
use towline_node_agent::egress::proxy::{
    EgressProxy as _, ProxyMode as _, ProxyNamesError as _, ProxyRules as _,
};
use towline_node_agent::egress::{HELD_MAX as _, parse_open as _};
use towline_node_agent::error::chain as _;
use towline_node_agent::feed::{Origin as _, Retention as _, Sink as _};
use towline_node_agent::forks::ForkSnapshot as _;
use towline_node_agent::gpu::Gpus as _;
use towline_node_agent::gpu::config::GpuConfig as _;
use towline_node_agent::gpu_driver::{
    BuildError as _, DriverDisk as _, DriverDiskError as _, build as _, check as _,
};
use towline_node_agent::guest::local_image::LocalImage as _;
use towline_node_agent::guest::{
    ControlEvent as _, Guest as _, GuestServices as _, GuestSupervisor as _, Guests as _,
    exit_reason as _, fuzz_control as _, parse_event as _, supervise as _,
};
use towline_node_agent::guests::local_image::LocalImage as _;
use towline_node_agent::guests::{
    ControlEvent as _, GuestServices as _, GuestSupervisor as _, parse_event as _, supervise as _,
};
use towline_node_agent::host::{boot_id as _, boottime as _, machine_cpus as _, sockets_max as _};
use towline_node_agent::hypervisor::disks::{
    DISK_MIN_MIB as _, DiskError as _, create as _, replace as _, template as _,
};
use towline_node_agent::hypervisor::guest_link::{
    Control as _, GuestLink as _, GuestLinkError as _,
};
use towline_node_agent::hypervisor::initramfs::{InitramfsError as _, ensure as _};
use towline_node_agent::hypervisor::kernel::{
    Kernel as _, KernelError as _, Status as _, ensure as _, ensure_from as _, pack as _,
    status as _, update as _,
};
use towline_node_agent::hypervisor::seal::{Key as _, Seal as _};
use towline_node_agent::hypervisor::{BootFiles as _, GpuDevices as _};
use towline_node_agent::image::peers::Peers as _;
use towline_node_agent::image::{Image as _, Images as _};
use towline_node_agent::images::peers::Peers as _;
use towline_node_agent::kernel::{
    Status as _, ensure_from as _, pack as _, status as _, update as _,
};
use towline_node_agent::memory::{trim as _, tune_malloc as _};
use towline_node_agent::node::capacity::{
    CPU_OVERSUBSCRIPTION as _, EMBEDDED_DISK_OVERSUBSCRIPTION as _, capacity as _,
};
use towline_node_agent::node::metrics::starts as _;
use towline_node_agent::node::{HostNetwork as _, prepare as _, run as _, start as _};
use towline_node_agent::sandbox::cleanup::{kill_orphans as _, remove_temporary as _};
use towline_node_agent::sandbox::driver::{
    Driver as _, INPUTS_MAX as _, Parts as _, StatsRequest as _,
};
use towline_node_agent::sandbox::executor::EffectExecutor as _;
use towline_node_agent::sandbox::forks::{ForkSnapshot as _, Forks as _, Source as _};
use towline_node_agent::sandbox::guest_config::{
    guest_become as _, guest_configure as _, random as _, unix_ns as _,
};
use towline_node_agent::sandbox::ready::{ReadyGuest as _, ReadyGuests as _};
use towline_node_agent::tunnel::chunks::{Access as _, Chunks as _, FOLDER as _};
use towline_node_agent::vm::cloud_hypervisor::{
    CloudHypervisor as _, CloudHypervisorConfig as _, PROGRAM_VARIABLE as _, find_program as _,
};
use towline_node_agent::vm::disks::{
    DISK_MIN_MIB as _, DiskError as _, create as _, replace as _, template as _,
};
use towline_node_agent::vm::guest_link::{Control as _, GuestLink as _, GuestLinkError as _};
use towline_node_agent::vm::initramfs::{InitramfsError as _, ensure as _};
use towline_node_agent::vm::kernel::{
    Kernel as _, KernelError as _, Status as _, ensure as _, ensure_from as _, pack as _,
    status as _, update as _,
};
use towline_node_agent::vm::process::Process as _;
use towline_node_agent::vm::qemu::{AccelChoice as _, Qemu as _, QemuConfig as _};
use towline_node_agent::vm::seal::{Key as _, Seal as _};
use towline_node_agent::vm::tsc::khz as _;
use towline_node_agent::vm::{
    Accel as _, BootFiles as _, Capabilities as _, DiskLimits as _, GpuDevices as _,
    Hypervisor as _, HypervisorError as _, Hypervisors as _, LAYER_DISKS_MAX as _,
    LINK_SOCKET as _, MEMORY_MIN_MIB as _, Starter as _, Vm as _, VmExit as _, VmIdentity as _,
    VmShape as _, VmSpec as _, Vmm as _, confine as _,
};

methods! { towline_node_agent::access::Accesses: new }
methods! { towline_node_agent::egress::Egress: add_control_plane, for_sandbox, with_proxy }
methods! { towline_node_agent::egress::own::Own: for_host }
methods! { towline_node_agent::egress::policy::Policy: from_spec }
methods! { towline_node_agent::egress::proxy::EgressProxy: new }
methods! { towline_node_agent::egress::proxy::ProxyRules: parse }
methods! { towline_node_agent::feed::Feed: alert }
methods! { towline_node_agent::feed::Feeds: set_sink, with_retention }
methods! { towline_node_agent::forks::Moment: copy_disk_to }
methods! { towline_node_agent::gpu::config::GpuConfig: driver_path }
methods! { towline_node_agent::guest_link::GuestLink: wait_for_boot }
methods! { towline_node_agent::image::Images: scanner }
methods! { towline_node_agent::image::peers::Peers: duties, image_trust, replicate, report_scan }
methods! { towline_node_agent::ready::ReadyGuests: wait_for_memory }
methods! { towline_node_agent::store::SandboxDir: boot_files, count_crash, log, saving_marker }
methods! { towline_node_agent::store::Store: crash_journal }
methods! { towline_node_agent::vm::Hypervisors: iter }
methods! { towline_node_agent::vm::Vm: link_can_stall }
