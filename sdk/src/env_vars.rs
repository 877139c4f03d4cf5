//! The environment variables that the client reads, and the directories derived from them.
//!
//! The functions only compute paths. The code that writes to a directory creates it, with mode
//! 0700.

use std::ffi::OsString;
use std::path::PathBuf;

/// The user's home directory.
pub const HOME: &str = "HOME";
/// Base directory for configuration. Defaults to `~/.config`.
pub const XDG_CONFIG_HOME: &str = "XDG_CONFIG_HOME";
/// Base directory for data. Defaults to `~/.local/share`.
pub const XDG_DATA_HOME: &str = "XDG_DATA_HOME";
/// Base directory for caches. Defaults to `~/.cache`.
pub const XDG_CACHE_HOME: &str = "XDG_CACHE_HOME";
/// Base directory for state. Defaults to `~/.local/state`.
pub const XDG_STATE_HOME: &str = "XDG_STATE_HOME";
/// Base directory for the daemon's socket. If unset, a private temporary directory is used.
pub const XDG_RUNTIME_DIR: &str = "XDG_RUNTIME_DIR";
/// The context to use instead of the current one.
pub const TOWLINE_CONTEXT: &str = "TOWLINE_CONTEXT";
/// A scoped token to use instead of a context.
pub const TOWLINE_TOKEN: &str = "TOWLINE_TOKEN";
/// Cache directory for guest kernels and image layers. Defaults to `$XDG_CACHE_HOME/towline`.
pub const TOWLINE_CACHE: &str = "TOWLINE_CACHE";
/// The image for new sandboxes. Overrides the project's `towline.toml`.
pub const TOWLINE_IMAGE: &str = "TOWLINE_IMAGE";
/// Disables progress output if set and not empty.
pub const TOWLINE_NO_PROGRESS: &str = "TOWLINE_NO_PROGRESS";
/// The accelerator for the embedded node's microVMs: `auto`, `kvm` or `tcg`.
pub const TOWLINE_ACCEL: &str = "TOWLINE_ACCEL";
/// If `off`, the embedded node boots each sandbox instead of restoring a template.
pub const TOWLINE_WARM: &str = "TOWLINE_WARM";
/// If `1`, the embedded node allows `--isolation process`. It must then run as root.
pub const TOWLINE_ISOLATION_PROCESS: &str = "TOWLINE_ISOLATION_PROCESS";
/// The socket of a helper through which the embedded node starts its sandboxes.
pub const TOWLINE_HELPER: &str = "TOWLINE_HELPER";
/// Idle timeout of connections to nodes, in seconds (3 to 30). Defaults to 30.
pub const TOWLINE_LINK_TIMEOUT: &str = "TOWLINE_LINK_TIMEOUT";
/// The congestion controller for data sent to nodes: `towline` (the default) or `cubic`.
pub const TOWLINE_CONGESTION: &str = towline_link::congestion::CONGESTION_VARIABLE;
/// Path of the statically linked guest agent. Defaults to the file next to `tow`.
pub const TOWLINE_GUEST_AGENT: &str = "TOWLINE_GUEST_AGENT";
/// Docker's configuration directory, read for registry credentials. Defaults to `~/.docker`.
pub const DOCKER_CONFIG: &str = "DOCKER_CONFIG";
/// Registry credentials in the format of Docker's `config.json`. They take precedence over files.
pub const DOCKER_AUTH_CONFIG: &str = "DOCKER_AUTH_CONFIG";
/// Podman's registry credentials. Defaults to `$XDG_RUNTIME_DIR/containers/auth.json`.
pub const REGISTRY_AUTH_FILE: &str = "REGISTRY_AUTH_FILE";
/// Unix time to which timestamps in a saved image are clamped (reproducible-builds.org).
pub const SOURCE_DATE_EPOCH: &str = "SOURCE_DATE_EPOCH";
/// The W3C `traceparent` of the span under which `tow` records its own spans.
pub const TRACEPARENT: &str = "TRACEPARENT";
/// The program that opens links. Defaults to `xdg-open`.
pub const BROWSER: &str = "BROWSER";
/// Disables colour if set and not empty (no-color.org).
pub const NO_COLOR: &str = "NO_COLOR";

/// Returns the value of a variable, or `None` if it is unset or empty.
pub fn get(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The error returned when neither an XDG variable nor `HOME` is an absolute path.
#[derive(Debug, thiserror::Error)]
#[error("cannot locate Towline's files: neither {0} nor HOME is set to an absolute path")]
pub struct NoHome(&'static str);

fn base(variable: &'static str, below_home: &str) -> Result<PathBuf, NoHome> {
    if let Some(path) = absolute_path(variable) {
        return Ok(path);
    }
    let home = absolute_path(HOME).ok_or(NoHome(variable))?;
    Ok(home.join(below_home))
}

fn absolute_path(variable: &str) -> Option<PathBuf> {
    get(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

/// Returns `$XDG_CONFIG_HOME/towline`, which holds contexts and client keys.
pub fn config_dir() -> Result<PathBuf, NoHome> {
    Ok(base(XDG_CONFIG_HOME, ".config")?.join("towline"))
}

/// Returns `$XDG_DATA_HOME/towline`, which holds the data of the embedded cluster.
pub fn data_dir() -> Result<PathBuf, NoHome> {
    Ok(base(XDG_DATA_HOME, ".local/share")?.join("towline"))
}

/// Returns `$XDG_STATE_HOME/towline`, which holds sync state and published ports.
pub fn state_dir() -> Result<PathBuf, NoHome> {
    Ok(base(XDG_STATE_HOME, ".local/state")?.join("towline"))
}

/// Returns the cache directory for guest kernels and image layers.
pub fn cache_dir() -> Result<PathBuf, NoHome> {
    match get(TOWLINE_CACHE) {
        Some(path) => Ok(std::path::absolute(&path).unwrap_or_else(|_| path.into())),
        None => Ok(base(XDG_CACHE_HOME, ".cache")?.join("towline")),
    }
}
