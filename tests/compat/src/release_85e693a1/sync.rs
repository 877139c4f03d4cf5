//! The paths that release 85e693a1 added to `towline_sync`.

use towline_sync::{REPOSITORIES as _, UPLOAD_MARKER as _, memory as _};

methods! { towline_sync::review::Review: git_work, has_base_before, target }
