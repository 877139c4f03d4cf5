//! The paths that `towline_control_plane` exported in release 476c286.

use towline_control_plane::config::Config as _;
use towline_control_plane::disk::{FileDisk as _, OpenError as _, lock as _};
use towline_control_plane::driver::{Directives as _, Driver as _, Handle as _, Watched as _};
use towline_control_plane::keys::{
    Keys as _, MemberFile as _, PeerEntry as _, is_member as _, random as _, secret_digest as _,
    unix_ms as _, write as _,
};
use towline_control_plane::log_store::{LogStore as _, ThreadEnded as _, Write as _, Written as _};
use towline_control_plane::metrics::Durations as _;
use towline_control_plane::offline::{dump as _, summary as _, verify as _};
use towline_control_plane::peers::{Own as _, Peers as _};
use towline_control_plane::recovery::{backup as _, recover as _, summary as _};
use towline_control_plane::{Config as _, Running as _, start as _};

methods! { towline_control_plane::Config: admin_socket, load }
methods! { towline_control_plane::Running: failed, shutdown }
methods! { towline_control_plane::config::Config: admin_socket, load }
methods! { towline_control_plane::disk::FileDisk: open }
methods! { towline_control_plane::driver::Driver: new }
methods! {
    towline_control_plane::driver::Handle:
    complete, durations, figures, heard_member, issue_at, may_speak_as, members, open_session,
    refusal, refuses, report, request, time, watch, watch_all
}
methods! {
    towline_control_plane::keys::Keys:
    dir, for_member, issue_own, join_token, load_or_create, own_store
}
methods! { towline_control_plane::log_store::LogStore: finish, write }
methods! { towline_control_plane::peers::Peers: heard, new, send, set }
