//! The paths that release 85e693a1 added to `towline_control_core`.

use towline_control_core::raft::wal::{WritePart as _, stream_snapshot as _};
use towline_control_core::state::checkpoints::{Checkpoints as _, Opened as _};
use towline_control_core::state::disks::Disks as _;
use towline_control_core::state::recovery::Grants as _;
use towline_control_core::state::scoped_tokens::E2B_TOKEN_KEY as _;
use towline_control_core::wal::{WritePart as _, stream_snapshot as _};
use towline_control_core::{
    E2B_TOKEN_KEY as _, PoolNodes as _, ProtectedSandbox as _, ShareKey as _, StorageAnswer as _,
    StorageMetrics as _, StorageOperation as _, StorageRequest as _,
};

methods! { towline_control_core::ControlPlane: can_resign, follows, pool_nodes }
methods! {
    towline_control_core::ShareKey:
    access_token, new, port_token, share_for_access, share_for_port
}
methods! {
    towline_control_core::state::State:
    bucket_roots, checkpoint_duties, desired_on_node, disk_view, grants, is_member, is_protected,
    open_checkpoint, record_recovery
}
methods! {
    towline_control_core::state::checkpoints::Checkpoints:
    after, get, is_empty, len, named, of_sandbox
}
methods! { towline_control_core::state::disks::Disks: get, iter, named }
