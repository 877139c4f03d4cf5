//! Finds the root helper through which an ordinary user's embedded cluster starts `process`
//! sandboxes. The unit `towline-node-helper@UID` runs it, and defines the path of its socket.

use std::path::{Path, PathBuf};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};
use towline_sdk::env_vars;

/// Returns the socket of this user's helper, if it runs.
pub(super) fn find() -> Option<PathBuf> {
    // The user has chosen another helper, which the node agent finds in its environment.
    if env_vars::get(env_vars::TOWLINE_HELPER).is_some() {
        return None;
    }

    let uid = rustix::process::geteuid().as_raw();
    let socket = PathBuf::from(format!("/run/towline/users/{uid}/helper.sock"));

    // A helper that was stopped leaves its socket behind, and the node agent would not start with it.
    if connect(&socket).is_ok() { Some(socket) } else { None }
}

fn connect(path: &Path) -> rustix::io::Result<()> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)
}

/// Returns the table `[gpus]` that offers all GPUs of the machine's CDI spec.
pub(super) fn all_gpus() -> toml::Table {
    toml::Table::from_iter([
        ("isolation".to_owned(), "process".into()),
        ("devices".to_owned(), "auto".into()),
    ])
}
