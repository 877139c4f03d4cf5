//! The paths that release ff3057d6 added to `towline_node_helper`.

use towline_node_helper::cgroups::DeviceRule as _;
use towline_node_helper::confine::kill_with_parent as _;
use towline_node_helper::pci::{
    Address as _, Device as _, Host as _, InvalidAddress as _, VFIO as _,
};
use towline_node_helper::policy::{Connection as _, Refusal as _, Table as _, Vmm as _};
use towline_node_helper::protocol::{DeviceStatus as _, Mount as _};

methods! { towline_node_helper::cgroups::Cgroup: allow_only }
methods! { towline_node_helper::cgroups::Tree: can_limit_commands }
methods! { towline_node_helper::client::Helper: bind, devices, pid, release }
methods! { towline_node_helper::decide::Table: iter }
methods! { towline_node_helper::pci::Address: as_str }
methods! { towline_node_helper::pci::Device: is_gpu }
methods! {
    towline_node_helper::pci::Host:
    at, device, devices, directory, endpoints, nvidia_minor, path, responds, usage
}
