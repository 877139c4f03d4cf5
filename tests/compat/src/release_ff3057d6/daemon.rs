//! The paths that release ff3057d6 added to `towline_daemon`.

use towline_daemon::client::{DaemonClient as _, Lease as _, OpenError as _, OpenedStream as _};
use towline_daemon::file_rules::{ServedByImage as _, is_in_local_image as _};
use towline_daemon::runtime_dir::{RuntimeDir as _, RuntimeDirError as _};
use towline_daemon::tcp::{
    Dialer as _, Ended as _, NoStream as _, Stream as _, Target as _, forward as _,
};
use towline_daemon::{MANIFEST as _, VERSION as _, port_label as _, run as _};

methods! {
    towline_daemon::client::DaemonClient:
    lend, list_ports, new, open, publish, shutdown, status, unpublish, with_config, with_program
}
methods! { towline_daemon::client::Lease: lost }
methods! { towline_daemon::client::OpenError: may_retry }
methods! { towline_daemon::runtime_dir::RuntimeDir: at, discover, lock, log, ports, socket }
