//! The paths that release ff3057d6 added to `towline_control_core`.

use towline_control_core::placement::Requirements as _;
use towline_control_core::raft::command::{
    BATCH_BYTES_MAX as _, BATCH_COMMANDS_MAX as _, COMMAND_BYTES_MAX as _, Halt as _, VERSION as _,
    decode as _, encode as _,
};
use towline_control_core::raft::snapshot::{
    Frozen as _, Unencoded as _, VERSION as _, decode as _, encode as _,
};
use towline_control_core::raft::wal::{
    Disk as _, DiskError as _, Opened as _, SEGMENT_BYTES as _, Wal as _, WalError as _,
    write_snapshot as _,
};
use towline_control_core::resources::Shortage as _;
use towline_control_core::scheduler::fragmentation::Demand as _;
use towline_control_core::scheduler::gpus::{GPUS_MAX as _, Gpus as _, WHOLE as _};
use towline_control_core::scheduler::placement::{
    DEFAULT_CPUS as _, DEFAULT_DISK_MIB as _, DEFAULT_MEMORY_MIB as _, DEFAULT_PROCESSES as _,
    Placement as _, Requirements as _, View as _, Want as _, complete as _, explain as _,
    offers as _, place as _,
};
use towline_control_core::scheduler::ranking::Ranking as _;
use towline_control_core::scheduler::resources::{
    Resources as _, Short as _, Shortage as _, amount as _, fits as _,
};
use towline_control_core::state::ApplyResult as _;
use towline_control_core::state::audit::AuditLog as _;
use towline_control_core::state::policies::Policies as _;
use towline_control_core::state::pools::Pools as _;
use towline_control_core::state::preemption::PREEMPTED_REASON as _;
use towline_control_core::state::quotas::Usage as _;
use towline_control_core::state::run_sets::RunSets as _;
use towline_control_core::state::scoped_tokens::{ScopedTokens as _, ended as _};
use towline_control_core::state::sessions::Sessions as _;
use towline_control_core::state::supply_chain::SupplyChain as _;
use towline_control_core::{
    Done as _, ImageCounts as _, Inventory as _, MADE_ROOM as _, Metrics as _,
    MetricsSnapshot as _, ScaledPool as _, Short as _, SupplyChainAnswer as _,
    SupplyChainRequest as _, Used as _, Want as _,
};

methods! {
    towline_control_core::ControlPlane:
    audit_new_cluster, metrics, scaled_pools, take_unrecorded, unready, voters
}
methods! {
    towline_control_core::Inventory:
    documents, is_operator, node, nodes, of, phase, sandboxes, view
}
methods! { towline_control_core::State: revocations }
methods! { towline_control_core::fragmentation::Demand: note_placement }
methods! { towline_control_core::state::access::Revoked: iter }
methods! { towline_control_core::state::audit::AuditLog: get, retained, settings }
methods! { towline_control_core::state::dedup::Dedup: iter, stored_response }
methods! { towline_control_core::state::images::Images: iter, resolve }
methods! { towline_control_core::state::members::Members: iter, present }
methods! { towline_control_core::state::nodes::Nodes: iter }
methods! { towline_control_core::state::policies::Policies: fill }
methods! { towline_control_core::state::pools::Pools: iter, spec }
methods! { towline_control_core::state::run_sets::RunSets: by_name, get, iter }
methods! { towline_control_core::state::sandboxes::Sandboxes: after, moving, on_node }
methods! { towline_control_core::state::scoped_tokens::ScopedTokens: records }
methods! { towline_control_core::state::supply_chain::SupplyChain: keys_of, records }
