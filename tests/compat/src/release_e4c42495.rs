//! The paths that release e4c42495 added to those of the earlier releases.

use towline_proto::command_log::{Share as _, next_to_shorten as _};
use towline_proto::lifecycle::{
    Action as _, BootStep as _, Lifecycle as _, Memory as _, MoveStep as _, Obstacle as _,
    PausedBy as _, Target as _, Wakes as _,
};
use towline_proto::limits::{
    BUILD_IDS_MAX as _, COMMANDS_KEPT_MAX as _, INVENTORY_BATCH_MAX as _, LOG_TAIL as _,
    LOGS_MOVED_MAX as _, LOGS_TOTAL_MAX as _, RESTARTING_BYTES_MAX as _,
};
use towline_proto::start_command::{
    READY_VARIABLE as _, SNAPSHOT_VARIABLE as _, START_VARIABLE as _, TEMPLATE_KEY as _,
};
use towline_proto::storage::describe_last_copies as _;
use towline_proto::text::shortened as _;
use towline_sdk::disks::written_by as _;
use towline_sdk::exec::commands::{
    Command as _, State as _, default_for_log as _, find as _, list as _, signal as _,
    signal_and_find as _,
};
use towline_sdk::logs::{
    Follower as _, read_command as _, read_command_after as _, read_command_live as _,
    read_command_stored as _,
};
use towline_sdk::shares::ShareOptions as _;
use towline_sdk::views::CommandView as _;

methods! { towline_proto::command_log::CommandLog: shorten, size }
methods! { towline_proto::lifecycle::Action: ALL, verb }
methods! {
    towline_proto::lifecycle::Lifecycle:
    NAMES, is_interrupted, is_running, name, of, permits
}
methods! { towline_proto::lifecycle::Obstacle: cause, message, next_step, remedy }
methods! { towline_proto::lifecycle::Target: of }
methods! {
    towline_sdk::Client:
    create_share_with, current_project, put_image, rename_folder, request_displaced_checkpoint,
    restrict_network, stop_for_restart
}
methods! { towline_sdk::exec::commands::State: as_str }
methods! { towline_sdk::logs::Follower: new }

// The methods that the protocol adds to the types of its schema.
methods! { towline_proto::v1::AttemptState: is_final }
methods! { towline_proto::v1::CommandUpdate: position }
methods! { towline_proto::v1::Desired: action, is_up }
methods! { towline_proto::v1::LogPart: end }
methods! { towline_proto::v1::Observed: cause_of_phase }
methods! { towline_proto::v1::Phase: name }
methods! { towline_proto::v1::RunSetState: is_final }
methods! {
    towline_proto::v1::Sandbox:
    awaits_disk, boot_step, cause_of_desired, guest_is_frozen, guest_runs, guest_shuts_down,
    has_ended, has_failed, has_guest, has_requested, is_acknowledged, is_deleted, is_down, is_gone,
    is_live, is_lost, is_unreachable, lifecycle, node_binding, permits, phase, relocation,
    should_run, sleeping_memory, transit, wakes_on_use
}
methods! {
    towline_proto::v1::SandboxSpec:
    checkpoint_every_s, disk_mounts, idle_s, named_disks_mib, needs_lease, part_ranges
}
