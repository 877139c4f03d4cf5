//! The paths that release 85e693a1 added to `towline_proxy`.

use towline_proxy::{
    InvalidDestination as _, SshDestination as _, SshRoute as _, inherit_ssh_agent as _,
    ssh_agent_variable as _,
};

methods! { towline_proxy::SshDestination: batch_command, command }
