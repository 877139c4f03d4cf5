//! The paths that release 85e693a1 added to `towline_control_plane`.

use towline_control_plane::backup::{BackupConfig as _, list as _, restore as _, summary as _};
use towline_control_plane::recovery::DryRun as _;
