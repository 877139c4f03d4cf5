//! The paths that release 85e693a1 added to `towline_system`.

use towline_system::account::Account as _;
use towline_system::descriptors::{
    Operation as _, close_all_on_exec as _, raise_limit as _, wait as _,
};
use towline_system::files::{
    Pinned as _, Purpose as _, Writers as _, birth as _, changed_ns as _, copy_attributes as _,
    flush_drive as _, flush_file_system as _, is_unsupported as _, modified_ns as _, path_of as _,
    permissions as _, take_read_lease as _, to_mode as _,
};
use towline_system::memory::{trim_malloc as _, tune_malloc as _};
use towline_system::process::{Process as _, die_with as _};
use towline_system::routes::RouteMonitor as _;
use towline_system::socket::{
    enlarge_buffers as _, is_disconnected as _, limit_unsent as _, path_max as _, would_shadow as _,
};
use towline_system::watch::{
    DirectoryWatcher as _, Event as _, Hint as _, HintSink as _, TreeWatcher as _, is_local as _,
};
use towline_system::{
    CALLS_VARIABLE as _, Calls as _, Platform as _, boot_id as _, kernel_boot_id as _, random as _,
};

methods! { towline_system::Calls: open_without_symlinks, pin, selected }
methods! { towline_system::Platform: current, name }
methods! { towline_system::account::Account: of }
methods! { towline_system::files::Pinned: open, set_permissions, set_times, stat }
methods! { towline_system::files::Writers: contains, is_outdated_for, list }
methods! { towline_system::process::Process: open, signal, wait }
methods! { towline_system::routes::RouteMonitor: drain, open, wait }
methods! { towline_system::watch::DirectoryWatcher: add, add_at, events, new, remove }
methods! { towline_system::watch::TreeWatcher: start }
