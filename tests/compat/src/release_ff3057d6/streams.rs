//! The paths that release ff3057d6 added to `towline_streams`.

use towline_streams::{
    DetachReason as _, MemoryBudget as _, ReadinessNotifier as _, serve_requests as _,
};

methods! { towline_streams::Alarm: rearm, recheck }
methods! { towline_streams::GuestSessions: marker_setter }
methods! { towline_streams::LinkListener<_>: of_unix }
methods! {
    towline_streams::Pipe:
    abandon, attach, attached, first, is_in_ended, is_local_ended, locally_reset, new, next_first,
    on_first, received_offset
}
