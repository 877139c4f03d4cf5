//! The paths that release ff3057d6 added to `towline_sync`.

use towline_sync::git::{identity as _, notices as _, state as _};
use towline_sync::memory::{trim_malloc as _, tune_malloc as _};
use towline_sync::review::{
    Applied as _, Change as _, Changes as _, FILE_BYTES_MAX as _, Mode as _, Review as _,
    ReviewError as _, Selection as _, Skipped as _, TOTAL_BYTES_MAX as _, Version as _,
};
use towline_sync::{
    Aside as _, Asker as _, CONFLICTS as _, ConflictCopy as _, DEPENDENCIES_MARKER as _,
    DEPENDENCIES_RECORD as _, Direction as _, Live as _, NoStream as _, OpenError as _,
    Opener as _, Progress as _, Report as _, RestrictionSource as _, State as _, Stream as _,
    SyncError as _, SyncHandle as _, SyncRequest as _, SyncSession as _, Target as _,
    Uploadable as _, Wait as _, Wish as _, conflict_reason as _, forget as _, is_fork as _,
    mark_fork as _, pause_mark as _, state_directory as _, upload_dependencies as _,
    volume_state as _,
};

methods! { towline_sync::Aside: at }
methods! { towline_sync::Asker: ask, request }
methods! { towline_sync::Live: asker, end, handle, has_ended }
methods! { towline_sync::Report: lines }
methods! { towline_sync::SyncError: may_retry }
methods! { towline_sync::Target: is_paused, new, sandbox_state }
methods! { towline_sync::Uploadable: list }
methods! { towline_sync::review::Change: is_binary, status }
methods! {
    towline_sync::review::Changes:
    digest, is_empty, lines, load, oversized, patch, readable, store
}
methods! { towline_sync::review::Mode: octal }
methods! { towline_sync::review::Review: apply, commit, has_base, inherit, is_unsaved, new, record }
methods! { towline_sync::review::Selection: excludes }
