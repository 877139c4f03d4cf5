//! The paths that release 85e693a1 added to `towline_sdk`.

use towline_sdk::admin::Holding as _;
use towline_sdk::checkpoints::{
    DEFAULT_INTERVAL as _, describe_progress as _, is_off_node as _, name as _, sandbox_name as _,
};
use towline_sdk::disks::{format_mount as _, parse_mount as _};
use towline_sdk::e2b::{
    DEFAULT_TEMPLATE as _, token_in_key as _, variables as _, without_default_tag as _,
};
use towline_sdk::exec::{Ended as _, restarting as _, run_until as _};
use towline_sdk::human::now_ms as _;
use towline_sdk::images::config::read as _;
use towline_sdk::images::{DefaultImage as _, GENERAL_IMAGE as _, ImageName as _};
use towline_sdk::login::{login_via as _, logout as _};
use towline_sdk::metadata::{Filter as _, check as _, matches as _, parse_entry as _};
use towline_sdk::ports::{PortWatch as _, listening as _, watch as _};
use towline_sdk::processes::commands as _;
use towline_sdk::projects::needs_project as _;
use towline_sdk::relocation::{MoveOptions as _, describe as _, is_interrupted as _};
use towline_sdk::removal::{
    ATTEMPTS_MAX as _, Decision as _, Facts as _, FolderKind as _, Intent as _, Loss as _,
    Removal as _, decide as _, describe as _, working_trees as _,
};
use towline_sdk::sandboxes::is_protected as _;
use towline_sdk::shares::{
    ENVD_PORT as _, TOKEN_PARAMETER as _, origin as _, time_left as _, unexpired as _,
};
use towline_sdk::sleep::{
    has_memory as _, is_asleep as _, is_starting as _, parse_idle as _, set_idle as _,
};
use towline_sdk::ssh_routes::{SshDestination as _, SshRoute as _, SshRoutes as _};
use towline_sdk::storage::{StorageOptions as _, own_disk_mib as _, parse_interval as _};
use towline_sdk::transit::{
    Goal as _, Outcome as _, Records as _, Step as _, Transit as _, TransitOptions as _,
    abandon as _, check_movable as _, is_arriving as _, leaving as _, origin_id as _,
};
use towline_sdk::transport::WAKES_MAX as _;
use towline_sdk::tunnel::Tunnel as _;
use towline_sdk::views::{
    BackupView as _, CertificateView as _, CheckpointView as _, ClusterHealthView as _,
    DiskConsumerView as _, DiskMountView as _, DiskView as _, FileSystemView as _,
    MemberStatusView as _, NodeHealthView as _, ProblemView as _, RelocationView as _,
    RestorationView as _, ShareView as _, SleepView as _, SpaceUseView as _, StorageView as _,
    VersionCountView as _, checkpoint_kind as _, checkpoint_state as _, state as _,
};

methods! {
    towline_sdk::Client:
    cancel_relocation, checkpoint_by_id, create_disk, create_share, default_checkpoint,
    default_image, delete_checkpoint, delete_disk, delete_sandbox, delete_share, find_checkpoint,
    find_disk, find_ingress, find_own_sandbox, in_project, ingress, list_checkpoints, list_disks,
    move_sandbox, open_envd, open_port, project, request_checkpoint, request_removal,
    restore_sandbox, set_desired_if_unchanged, set_idle_timeout, set_transit, sleep_sandbox,
    start_or_resume, wake_sandbox
}
methods! { towline_sdk::Error: is_left_project }
methods! {
    towline_sdk::admin::Admin:
    check_project, cluster_health, disk_consumers, holdings, in_project, is_revoked, left_behind,
    list_checkpoints, list_disks, list_run_sets, node_health, rotate_signing_key, signing_keys,
    stream_open, transfer
}
methods! { towline_sdk::admin::Holding: is_named }
methods! { towline_sdk::images::DefaultImage: name }
methods! { towline_sdk::images::ImageName: new, repository, resolves_to, tag }
methods! { towline_sdk::metadata::Filter: metadata, state }
methods! { towline_sdk::ports::PortWatch: next, sandbox_id }
methods! { towline_sdk::removal::Facts: has_folder_to_examine, of }
methods! { towline_sdk::removal::Removal: is_conditional, sandbox }
methods! {
    towline_sdk::ssh_routes::SshRoutes:
    load, new, path, router, set_node, store, to_member, to_node
}
methods! { towline_sdk::storage::StorageOptions: apply }
methods! { towline_sdk::transit::Transit: differences, new }
methods! { towline_sdk::transport::Connector: wake }
methods! { towline_sdk::views::ShareView: all, created, new }
