//! The paths and method names of release 476c286, kept importable after the move.

use std::sync::Arc;

use tokio::sync::watch;
use towline_node_core::Failure;
use towline_proto::ids::SandboxId;

use crate::egress::local_addresses::LocalAddresses;
use crate::egress::policy::Policy;
use crate::egress::{Egress, SandboxEgress};
use crate::feed::Feed;
use crate::gates::Gates;
use crate::image::peers::Peers;
use crate::sandbox::forks::ForkSnapshot;
use crate::sandbox::ready::ReadyGuests;
use crate::store::SandboxDir;
use crate::vm::Vm;
use crate::vm::guest_link::{GuestLink, GuestLinkError};

pub use crate::error::chain;
pub use crate::node::HostNetwork as Outside;

pub mod capacity {
    pub use crate::host::{boot_id, boottime, machine_cpus, sockets_max};
    pub use crate::node::capacity::*;
}

pub mod chunks {
    pub use crate::tunnel::chunks::*;
}

pub mod cleaning {
    pub use crate::sandbox::cleanup::kill_orphans as end_strays;
    pub use crate::sandbox::cleanup::*;
}

pub mod disks {
    pub use crate::vm::disks::*;
}

pub mod driver {
    pub use crate::sandbox::driver::*;
}

pub mod forks {
    pub use crate::sandbox::forks::ForkSnapshot as Moment;
    pub use crate::sandbox::forks::*;
}

pub mod guest_configure {
    pub use crate::sandbox::guest_config::*;
}

pub mod guest_link {
    pub use crate::vm::guest_link::*;
}

pub mod guests {
    pub use crate::guest::ControlEvent as Said;
    pub use crate::guest::GuestServices as Served;
    pub use crate::guest::GuestSupervisor as Attendance;
    pub use crate::guest::parse_event as understand;
    pub use crate::guest::supervise as attend;
    pub use crate::guest::*;
}

pub mod hypervisor {
    pub use crate::vm::*;
}

pub mod images {
    pub use crate::image::*;
}

pub mod initramfs {
    pub use crate::vm::initramfs::*;
}

pub mod kernel {
    pub use crate::vm::kernel::*;
}

pub mod local_image {
    pub use crate::guest::local_image::*;
}

pub mod machine {
    pub use crate::sandbox::executor::EffectExecutor as Machine;
}

pub mod membership {
    pub use crate::cluster::membership::*;
}

pub mod metrics {
    pub use crate::node::metrics::*;
    pub use crate::sandbox::driver::StatsRequest as Asker;
}

pub mod neighbours {
    pub use crate::image::peers::Peers as Neighbours;
}

pub mod ready {
    pub use crate::sandbox::ready::*;
}

pub mod seal {
    pub use crate::vm::seal::*;
}

pub mod uplink {
    pub use crate::cluster::uplink::*;
}

/// Old names in modules that have not moved. Each module re-exports its own.
pub(crate) mod renamed {
    pub use crate::egress::parse_open as understand;
    pub use crate::egress::policy::Destination as Wanted;
    pub use crate::memory::{trim as give_back, tune_malloc as be_frugal};

    pub mod own {
        pub use crate::egress::local_addresses::LocalAddresses as Own;
    }
}

impl Egress {
    #[doc(hidden)]
    pub fn control_plane_is_at(&self, members: &[String]) {
        self.add_control_plane(members);
    }

    #[doc(hidden)]
    pub fn of_sandbox(
        self: &Arc<Self>,
        sandbox: SandboxId,
        policy: Policy,
        feed: Arc<Feed>,
        gates: Arc<Gates>,
    ) -> Arc<SandboxEgress> {
        self.for_sandbox(sandbox, policy, feed, gates)
    }
}

impl LocalAddresses {
    #[doc(hidden)]
    pub fn of_machine(control_plane: Vec<String>, advertised: Option<&str>) -> Self {
        Self::for_host(control_plane, advertised)
    }
}

impl Policy {
    #[doc(hidden)]
    pub fn of_spec(name: &str) -> Self {
        Self::from_spec(name)
    }
}

impl ForkSnapshot {
    #[doc(hidden)]
    pub fn give_disk(&self, to: &SandboxDir) -> Result<(), Failure> {
        self.copy_disk_to(to)
    }
}

impl Peers {
    #[doc(hidden)]
    pub async fn hold(&self, store: &towline_images::Store, updates: watch::Receiver<Vec<String>>) {
        self.replicate(store, updates).await;
    }
}

impl ReadyGuests {
    #[doc(hidden)]
    pub async fn room(&self) -> Result<(), String> {
        self.wait_for_memory().await
    }
}

impl Vm {
    #[doc(hidden)]
    pub fn link_can_be_held_up(&self) -> bool {
        self.link_can_stall()
    }
}

impl GuestLink {
    #[doc(hidden)]
    pub async fn answers(vm: &Vm) -> Result<(), GuestLinkError> {
        Self::wait_for_boot(vm).await
    }
}
