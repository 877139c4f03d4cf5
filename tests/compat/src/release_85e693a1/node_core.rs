//! The paths that release 85e693a1 added to `towline_node_core`.

use towline_node_core::bounds::HIBERNATE_TIMEOUT as _;
use towline_node_core::space::{
    Amount as _, Class as _, HEADROOM as _, Inventory as _, Item as _, Mark as _, Marks as _,
    RECENT_USE as _, Space as _,
};
use towline_node_core::{
    Duties as _, Duty as _, DutyEffect as _, DutyInput as _, JobId as _, SleepTimer as _,
    UseSample as _,
};

methods! { towline_node_core::Assignment: brings_disk, has_sources, is_imported }
methods! { towline_node_core::Duties: next_deadline, roots, step }
methods! { towline_node_core::Duty: checkpoint_id }
methods! { towline_node_core::NodeAgent: is_asleep, is_unlisted, waking_services }
methods! { towline_node_core::Ready: layers }
methods! { towline_node_core::SleepTimer: interval, new, sample }
methods! { towline_node_core::space::Amount: covers, plus }
methods! { towline_node_core::space::Marks: has_pressure, is_short, plan }
methods! { towline_node_core::space::Space: has_room }
