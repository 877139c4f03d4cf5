//! The paths that `towline_node_agent` exported in release 476c286.

use towline_node_agent::capacity::{
    CPU_OVERSUBSCRIPTION as _, EMBEDDED_DISK_OVERSUBSCRIPTION as _, boot_id as _, boottime as _,
    capacity as _, machine_cpus as _, sockets_max as _,
};
use towline_node_agent::chunks::{Access as _, Chunks as _, FOLDER as _};
use towline_node_agent::cleaning::{end_strays as _, remove_temporary as _};
use towline_node_agent::config::{
    Config as _, ConfigError as _, GUEST_AGENT_VARIABLE as _, HELPER_VARIABLE as _,
    RelayChoice as _, VmmChoice as _, default_cache as _,
};
use towline_node_agent::disks::{
    DISK_MIN_MIB as _, DiskError as _, create as _, replace as _, template as _,
};
use towline_node_agent::doctor::{Check as _, Grade as _, check as _};
use towline_node_agent::driver::{Driver as _, INPUTS_MAX as _, Parts as _};
use towline_node_agent::egress::dial::Target as _;
use towline_node_agent::egress::lookup as _;
use towline_node_agent::egress::name::{NameError as _, TargetName as _};
use towline_node_agent::egress::own::Own as _;
use towline_node_agent::egress::policy::{
    Decision as _, MAIL_PORT as _, OwnAddresses as _, Policy as _, Wanted as _, closed as _,
    decide as _,
};
use towline_node_agent::egress::resolver::{
    ADDRESSES_MAX as _, Resolve as _, ResolveError as _, SystemResolver as _,
};
use towline_node_agent::egress::rules::{KEYS as _, OperatorRules as _, Rule as _, RuleText as _};
use towline_node_agent::egress::special::{Special as _, carried as _, special as _};
use towline_node_agent::egress::{
    Egress as _, LOOKUPS_MAX as _, SandboxEgress as _, TCP_MAX as _, UDP_MAX as _, fuzz as _,
    understand as _,
};
use towline_node_agent::feed::{Feed as _, Feeds as _, fuzz_file as _};
use towline_node_agent::forks::{Forks as _, Moment as _, Source as _};
use towline_node_agent::gates::{Gates as _, Guarded as _, Pass as _, Refused as _};
use towline_node_agent::guest_configure::{
    guest_become as _, guest_configure as _, random as _, unix_ns as _,
};
use towline_node_agent::guest_link::{Control as _, GuestLink as _, GuestLinkError as _};
use towline_node_agent::guests::{
    Attendance as _, Guest as _, Guests as _, Said as _, Served as _, attend as _,
    exit_reason as _, fuzz_control as _, understand as _,
};
use towline_node_agent::hypervisor::cloud_hypervisor::{
    CloudHypervisor as _, CloudHypervisorConfig as _, PROGRAM_VARIABLE as _, find_program as _,
};
use towline_node_agent::hypervisor::process::Process as _;
use towline_node_agent::hypervisor::qemu::{AccelChoice as _, Qemu as _, QemuConfig as _};
use towline_node_agent::hypervisor::tsc::khz as _;
use towline_node_agent::hypervisor::{
    Accel as _, Capabilities as _, DiskLimits as _, Hypervisor as _, HypervisorError as _,
    Hypervisors as _, LAYER_DISKS_MAX as _, LINK_SOCKET as _, MEMORY_MIN_MIB as _, Starter as _,
    Vm as _, VmExit as _, VmIdentity as _, VmShape as _, VmSpec as _, Vmm as _, confine as _,
};
use towline_node_agent::images::{Image as _, Images as _};
use towline_node_agent::initramfs::{InitramfsError as _, ensure as _};
use towline_node_agent::kernel::{Kernel as _, KernelError as _, ensure as _};
use towline_node_agent::local_image::LocalImage as _;
use towline_node_agent::machine::Machine as _;
use towline_node_agent::membership::{Membership as _, MembershipError as _};
use towline_node_agent::memory::{be_frugal as _, give_back as _};
use towline_node_agent::metrics::{Asker as _, starts as _};
use towline_node_agent::neighbours::Neighbours as _;
use towline_node_agent::ready::{ReadyGuest as _, ReadyGuests as _};
use towline_node_agent::seal::{Key as _, Seal as _};
use towline_node_agent::store::{
    SandboxDir as _, State as _, Store as _, StoreError as _, UPPER as _, VM as _, private_dir as _,
};
use towline_node_agent::tunnel::{Bytes as _, Tunnel as _};
use towline_node_agent::uplink::{Outgoing as _, Uplink as _, channel as _};
use towline_node_agent::{Outside as _, chain as _, prepare as _, run as _, start as _};

methods! { towline_node_agent::chunks::Chunks: access, open }
methods! { towline_node_agent::config::Config: load }
methods! { towline_node_agent::doctor::Check: object, text }
methods! { towline_node_agent::driver::Driver: new }
methods! { towline_node_agent::egress::Egress: control_plane_is_at, new, of_sandbox }
methods! { towline_node_agent::egress::name::TargetName: as_str, parse }
methods! { towline_node_agent::egress::own::Own: fixed, of_machine }
methods! { towline_node_agent::egress::policy::Policy: of_spec }
methods! { towline_node_agent::egress::rules::OperatorRules: parse }
methods! { towline_node_agent::feed::Feed: egress, note, open }
methods! { towline_node_agent::feed::Feeds: existing, forget, new, of }
methods! { towline_node_agent::forks::Forks: keep, new, open, ready }
methods! { towline_node_agent::forks::Moment: give_disk, saved }
methods! { towline_node_agent::forks::Source: find }
methods! { towline_node_agent::gates::Gates: enter, enter_running, forget, renew, set }
methods! { towline_node_agent::gates::Pass: holds, revoked }
methods! {
    towline_node_agent::guest_link::GuestLink:
    answers, configure, connect, connect_copy, open
}
methods! { towline_node_agent::guests::Attendance: become_copy, configure }
methods! { towline_node_agent::guests::Guest: command, command_within, freeze, open, until_saved }
methods! { towline_node_agent::guests::Guests: get }
methods! { towline_node_agent::hypervisor::Accel: as_str }
methods! { towline_node_agent::hypervisor::Capabilities: isolation }
methods! { towline_node_agent::hypervisor::Hypervisors: adopt, get, new }
methods! {
    towline_node_agent::hypervisor::Vm:
    dir, find, identity, is_running, kill, link_can_be_held_up, link_socket, open_link,
    open_link_ahead, pause, quit, resume, started, vmm_in, wait_exit
}
methods! { towline_node_agent::hypervisor::VmSpec: check, shape }
methods! { towline_node_agent::hypervisor::cloud_hypervisor::CloudHypervisor: find, new }
methods! { towline_node_agent::hypervisor::process::Process: new }
methods! { towline_node_agent::hypervisor::qemu::Qemu: new }
methods! { towline_node_agent::images::Images: collect, open, prepare, store }
methods! { towline_node_agent::kernel::Kernel: has_module }
methods! {
    towline_node_agent::machine::Machine:
    adopt, destroy, end_leftover, found_vm, keep_forks, kill, pause, prepare, probe, resume, start,
    stop
}
methods! { towline_node_agent::membership::Membership: obtain, renew_forever }
methods! { towline_node_agent::neighbours::Neighbours: hold, joined }
methods! { towline_node_agent::ready::ReadyGuest: take }
methods! { towline_node_agent::ready::ReadyGuests: claim, free, new, room, started }
methods! { towline_node_agent::seal::Key: check, open, seal }
methods! {
    towline_node_agent::store::SandboxDir:
    create, exists, feed, local_manifest, record, remove, set_record, set_state, state, take, upper,
    vm
}
methods! {
    towline_node_agent::store::Store:
    link_port, open, ready, registered, sandbox, sandboxes, set_link_port, set_registered, taken
}
methods! { towline_node_agent::tunnel::Tunnel: carried, new, registered, revoked, serve }
methods! { towline_node_agent::uplink::Uplink: run }
