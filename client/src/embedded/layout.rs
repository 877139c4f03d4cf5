//! The paths of the embedded cluster's files. This module creates no directories.

use std::path::PathBuf;

use anyhow::Context as _;
use towline_sdk::env_vars;

/// The next step when one of Towline's binaries is missing or unusable.
pub(crate) const INSTALL_HINT: &str = "install all five of Towline's binaries in one directory; \
    on Debian, they are in the packages towline, towline-control-plane and towline-node";

/// The paths of one user's embedded cluster.
#[derive(Debug, Clone)]
pub struct Layout {
    /// `$XDG_DATA_HOME/towline`.
    pub data: PathBuf,
    /// `$XDG_CONFIG_HOME/towline/embedded`, which holds the user's certificate and key.
    pub keys: PathBuf,
    /// The node's `cache_dir`, with its images and guest kernels. It has the only copy of each saved
    /// image, so it lies in `data` unless `TOWLINE_CACHE` names another place.
    pub cache: PathBuf,
}

impl Layout {
    /// Derives the paths from the environment.
    pub fn new() -> anyhow::Result<Self> {
        let data = env_vars::data_dir()?;
        let cache = match env_vars::get(env_vars::TOWLINE_CACHE) {
            Some(_) => env_vars::cache_dir()?,
            None => data.join("store"),
        };
        Ok(Self { data, keys: env_vars::config_dir()?.join("embedded"), cache })
    }

    /// Returns the control plane's data directory.
    pub fn member(&self) -> PathBuf {
        self.data.join("member")
    }

    /// Returns the node agent's data directory.
    pub fn node(&self) -> PathBuf {
        self.data.join("node")
    }

    /// Returns the path of the control plane's admin socket.
    pub fn admin_socket(&self) -> PathBuf {
        self.member().join("admin.sock")
    }

    /// Returns the path of the control plane's generated configuration.
    pub fn member_config(&self) -> PathBuf {
        self.data.join("control-plane.toml")
    }

    /// Returns the path of the node agent's generated configuration.
    pub fn node_config(&self) -> PathBuf {
        self.data.join("node-agent.toml")
    }

    /// Returns the path of the user's node settings, such as `[[egress.allow]]`. `tow` never writes
    /// it.
    pub fn user_node_config(&self) -> PathBuf {
        self.keys.with_file_name("node-agent.toml")
    }

    /// Returns the path of the node agent's join token.
    pub fn node_token(&self) -> PathBuf {
        self.data.join("node.token")
    }

    /// Returns the path of the supervisor's lock file.
    pub fn lock(&self) -> PathBuf {
        self.data.join("supervisor.lock")
    }

    /// Returns the path of the marker that exists from `tow down` until the next start.
    pub fn down_mark(&self) -> PathBuf {
        towline_sdk::config::down_marker(&self.data)
    }

    /// Returns the path of a log: `supervisor`, `control-plane` or `node-agent`.
    pub fn log(&self, name: &str) -> PathBuf {
        self.data.join("log").join(format!("{name}.log"))
    }

    /// Returns the path of a binary in the same directory as the running `tow`.
    pub fn binary(name: &str) -> anyhow::Result<PathBuf> {
        let tow = std::env::current_exe().context("locating the `tow` executable")?;
        let path = tow.with_file_name(name);
        if !path.is_file() {
            let text = format!(
                "`{}` is missing: it must be in the same directory as `tow`",
                path.display()
            );
            return Err(crate::error::Failure::new(text).hint(INSTALL_HINT).into());
        }
        Ok(path)
    }
}
