//! The paths that release ff3057d6 added to `towline_node_core`.

use towline_node_core::bounds::{
    ADOPT_MAX as _, ADOPT_TIMEOUT as _, BOOT_MAX as _, BOOT_TIMEOUT as _, BOOT_TRIES_MAX as _,
    DESTROY_MAX as _, DESTROY_TIMEOUT as _, GPU_BOOT_TIMEOUT as _, INITIAL_BACKOFF as _,
    KILL_RETRY as _, KILL_RETRY_INTERVAL as _, PAUSE_MAX as _, PAUSE_TIMEOUT as _, PING_EVERY as _,
    PING_INTERVAL as _, PINGS_MISSED_MAX as _, PREPARE_MAX as _, PREPARE_TIMEOUT as _,
    PREPARE_TRIES_MAX as _, PROBE_MAX as _, PROBE_TIMEOUT as _, RESUME_MAX as _,
    RESUME_TIMEOUT as _, RETRY_PAUSE as _, STOP_GRACE as _, STOP_MAX as _, STOP_TIMEOUT as _,
};
use towline_node_core::{GpuIdleTimer as _, InvariantChecker as _, Metrics as _};

methods! { towline_node_core::Assignment: awaits_upload, pending_fork }
methods! { towline_node_core::GpuIdleTimer: new, sample }
methods! { towline_node_core::NodeAgent: metrics, sandboxes, with_ping_interval }
