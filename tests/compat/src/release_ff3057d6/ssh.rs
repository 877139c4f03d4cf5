//! The paths that release ff3057d6 added to `towline_ssh`.

use towline_ssh::config::{
    ConfigError as _, FILE_NAME as _, HOST_SUFFIX as _, host_block as _, with_include as _,
    without_include as _,
};
use towline_ssh::{
    ConnectionError as _, HostKey as _, InvalidKey as _, Listening as _, Sandbox as _, serve as _,
};

methods! { towline_ssh::HostKey: encode, generate, known_hosts, parse }
