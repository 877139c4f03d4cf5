//! The paths that release 85e693a1 added to `towline_daemon`.

methods! { towline_daemon::runtime_dir::RuntimeDir: socket_named }
