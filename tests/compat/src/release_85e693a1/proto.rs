//! The paths that release 85e693a1 added to `towline_proto`.

use towline_proto::architecture::{AMD64 as _, normalize as _, of_this_machine as _, stated as _};
use towline_proto::builtin::{ENVD_FILES as _, LOGIN as _, RELAY as _, REPOSITORIES as _};
use towline_proto::limits::{
    CHECKPOINT_INTERVAL_MAX as _, CHECKPOINT_INTERVAL_MIN as _, CHECKPOINTS_MAX as _,
    DISK_MIB_MAX as _, DISK_MIB_MIN as _, DISK_MOUNTS_MAX as _, DISKS_MAX as _, IDLE_MAX as _,
    IDLE_MIN as _, JOURNAL_MIB_MIN as _, METADATA_BYTES_MAX as _, METADATA_ENTRIES_MAX as _,
    REPAIR_PROBLEMS_MAX as _, SHARE_LIFE_DEFAULT as _, SHARE_LIFE_MAX as _, SHARES_MAX as _,
    WAKE_TIMEOUT as _, journal_mib as _,
};
use towline_proto::purpose::is_open_to_former_member as _;
use towline_proto::services::name_of_label as _;
use towline_proto::shares::{
    host_label as _, parse_host_label as _, parse_short_id as _, short_id as _,
};
use towline_proto::signal::{
    CONT as _, HUP as _, INT as _, KILL as _, Numbering as _, PIPE as _, STOP as _, TERM as _,
    name as _,
};
use towline_proto::sleep::is_use as _;
use towline_proto::storage::{NodeBinding as _, PartRange as _};

methods! { towline_proto::mux::preamble::Marker: BOOT }
methods! { towline_proto::signal::Numbering: to_host, to_wire }
