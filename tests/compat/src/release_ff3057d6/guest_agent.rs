//! The paths that release ff3057d6 added to `towline_guest_agent`.

use towline_guest_agent::boot::prepare_shared_kernel as _;
use towline_guest_agent::builtin::run as _;
use towline_guest_agent::containers::{
    MODPROBE as _, is_runtime as _, run_modprobe as _, run_runtime as _,
};
use towline_guest_agent::events::start as _;
use towline_guest_agent::exec::{HELPER_NAME as _, run_helper as _};
use towline_guest_agent::files::close as _;
use towline_guest_agent::gpu::Gpus as _;
use towline_guest_agent::trust::Trust as _;

methods! { towline_guest_agent::exec::ExecTable: requeue_event }
methods! { towline_guest_agent::tcp::TcpTable: with_root }
methods! { towline_guest_agent::trust::Trust: apply, new }
methods! { towline_guest_agent::vsock::Vsock: is_present }
