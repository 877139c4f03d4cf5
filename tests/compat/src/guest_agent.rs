//! The paths that `towline_guest_agent` exported in release 476c286.

use towline_guest_agent as _;
use towline_guest_agent::agent::{log as _, run as _};
use towline_guest_agent::boot::{Kernel as _, finish as _, prepare as _, prepare_own_part as _};
use towline_guest_agent::configure::{configure as _, set_clock as _};
use towline_guest_agent::copy::{Copier as _, serve as _};
use towline_guest_agent::credentials::{RootFiles as _, complete as _, of_image as _};
use towline_guest_agent::diff::{Trees as _, serve as _};
use towline_guest_agent::exec::{ExecKey as _, ExecTable as _, serve as _};
use towline_guest_agent::files::serve as _;
use towline_guest_agent::forward::{Forwards as _, serve as _};
use towline_guest_agent::fuse::{Device as _, Requests as _, start as _};
use towline_guest_agent::gitconfig::with_identity as _;
use towline_guest_agent::layer::serve as _;
use towline_guest_agent::listening::{follow as _, of_workload as _};
use towline_guest_agent::net::fuzzing::{packets as _, question as _};
use towline_guest_agent::net::{
    Network as _, OWN_V4 as _, OWN_V6 as _, RESOLVER_V4 as _, RESOLVER_V6 as _, Tun as _,
    Wire as _, start as _,
};
use towline_guest_agent::nonblocking as _;
use towline_guest_agent::process::prepare as _;
use towline_guest_agent::refusal::Refusal as _;
use towline_guest_agent::root::{
    CHANGES as _, FOLDER as _, Mounted as _, ROOT as _, RootSpec as _, SPOOL as _, UPPER as _,
    announce_fork as _, bind_folder as _, make_home as _, mount_root as _, write_own_names as _,
};
use towline_guest_agent::serve::{Services as _, serve as _};
use towline_guest_agent::settings::{DEFAULT_PATH as _, Settings as _};
use towline_guest_agent::shutdown::{power_off as _, shut_down as _};
use towline_guest_agent::tcp::{TcpTable as _, serve as _};
use towline_guest_agent::udp::{Flows as _, serve as _};
use towline_guest_agent::vsock::Vsock as _;
use towline_guest_agent::workload::{
    Cgroups as _, INIT_NAME as _, Limits as _, Workload as _, run_init as _,
};

methods! { towline_guest_agent::credentials::RootFiles: beneath }
methods! {
    towline_guest_agent::exec::ExecTable:
    give_back, list, new, next_event, repeat_main_exit, workload
}
methods! { towline_guest_agent::fuse::Device: mounted }
methods! { towline_guest_agent::fuse::Requests: serve }
methods! { towline_guest_agent::net::Network: new, run, set_session }
methods! { towline_guest_agent::net::Tun: create, poll_receive, send }
methods! { towline_guest_agent::refusal::Refusal: to_message }
methods! { towline_guest_agent::serve::Services: new }
methods! { towline_guest_agent::settings::Settings: default_cwd, new }
methods! { towline_guest_agent::tcp::TcpTable: is_empty, len, new }
methods! { towline_guest_agent::vsock::Vsock: is_there, listen }
methods! { towline_guest_agent::workload::Cgroups: make_tree }
methods! { towline_guest_agent::workload::Workload: end, host, sandbox }
