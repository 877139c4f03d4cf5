//! The paths that `towline_node_helper` exported in release 476c286.

use towline_node_helper as _;
use towline_node_helper::cgroups::{Cgroup as _, Limits as _, Tree as _};
use towline_node_helper::client::{Helper as _, HelperError as _};
use towline_node_helper::config::{Config as _, ConfigError as _, SOCKET as _};
use towline_node_helper::confine::{
    ABI_WANTED as _, Files as _, Limits as _, abi as _, apply as _, background_self as _,
    confine_self as _, end_with_starter as _, in_background as _, inherit as _, is_available as _,
    prepare as _,
};
use towline_node_helper::decide::{Connection as _, Refusal as _, Table as _, Vmm as _};
use towline_node_helper::process::start_time as _;
use towline_node_helper::protocol::{
    Access as _, Answer as _, Bounds as _, DESCRIPTORS_MAX as _, Given as _, LEASE_MAX_NS as _,
    Malformed as _, Name as _, PACKET_MAX as _, Request as _, Running as _, Spawn as _,
};
use towline_node_helper::server::Server as _;

methods! { towline_node_helper::cgroups::Cgroup: enter, freeze, kill, make, processes, remove }
methods! {
    towline_node_helper::cgroups::Tree:
    find, limits, limits_within, missing, named, names, of, sweep
}
methods! { towline_node_helper::client::Helper: end, lease, list, socket, spawn }
methods! { towline_node_helper::config::Config: load }
methods! {
    towline_node_helper::decide::Table:
    admit, bound_to, ended, expired, get, lease, new, renew, started
}
methods! { towline_node_helper::protocol::Name: as_str, of }
methods! { towline_node_helper::protocol::Request: parse }
methods! { towline_node_helper::server::Server: new, run }
