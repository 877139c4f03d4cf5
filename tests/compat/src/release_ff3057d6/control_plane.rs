//! The paths that release ff3057d6 added to `towline_control_plane`.

use towline_control_plane::bootstrap::{init as _, summary as _};
use towline_control_plane::driver::WatchState as _;
use towline_control_plane::peers::LocalMember as _;
use towline_control_plane::recovery::backup_without_keys as _;

methods! {
    towline_control_plane::driver::Handle:
    fill_revocations, is_revoked, is_valid_sender, member_announced, metrics, scaled_pools,
    wait_until_revoked
}
methods! { towline_control_plane::peers::Peers: update_address }
