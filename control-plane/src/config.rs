//! The configuration file and its validation. Unknown keys are errors.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use towline_rpc::config_file;

/// Maximum length of `data_dir`: Linux's limit for a Unix socket path, less the socket's name.
const SOCKET_DIR_MAX: usize = 107 - "/admin.sock".len();

/// The contents of `control-plane.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The directory for the log, snapshots and keys. Created if it is missing.
    pub data_dir: PathBuf,
    /// The listen address for clients, nodes and members. Port 0 picks a free port, which is
    /// written to the file `endpoint` in the data directory.
    pub listen: SocketAddr,
    /// The name in this member's certificate.
    pub member_name: String,
    /// The `host:port` at which clients, nodes and other members reach this member, if it differs
    /// from `listen`.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The address for `/metrics` and `/healthz`, served over plain HTTP without authentication.
    /// Disabled by default.
    #[serde(default)]
    pub metrics_listen: Option<SocketAddr>,
    /// `host:port` of other members, used only while the data directory is empty. If there are
    /// none, a start founds a new cluster; otherwise only `init` does.
    #[serde(default)]
    pub join: Vec<String>,
    /// The file with the join token from `tow member add`, used at the first start.
    #[serde(default)]
    pub token_file: Option<PathBuf>,
    /// Whether to join as a learner and remain one until `tow member promote`.
    #[serde(default)]
    pub stays_learner: bool,
    /// The command, with its arguments, that the leader runs to resize an autoscaled pool.
    #[serde(default)]
    pub autoscale_hook: Vec<String>,
}

impl Config {
    /// Reads and validates a configuration file.
    pub fn load(path: &Path) -> Result<Self> {
        let text = config_file::read(path, config_file::CONFIG_BYTES_MAX)
            .with_context(|| format!("reading the configuration `{}`", path.display()))?;
        let config: Self = toml::from_str(&text)
            .map_err(|error| anyhow::Error::msg(config_file::shorten(&error.to_string())))
            .with_context(|| format!("in the configuration `{}`", path.display()))?;
        config.check()?;
        Ok(config)
    }

    fn check(&self) -> Result<()> {
        ensure!(
            self.data_dir.is_absolute(),
            "data_dir = \"{}\" must be an absolute path",
            self.data_dir.display()
        );
        ensure!(
            self.data_dir.as_os_str().len() <= SOCKET_DIR_MAX,
            "data_dir = \"{}\" is too long: a socket in it must have a path of at most 107 bytes, \
             so choose one of at most {SOCKET_DIR_MAX}",
            self.data_dir.display()
        );
        ensure!(
            !self.listen.ip().is_unspecified() || self.advertise.is_some(),
            "listen = \"{}\" is a wildcard address: set advertise = \"host:port\" to the address at \
             which clients, nodes and other members reach this member",
            self.listen
        );
        ensure!(
            self.autoscale_hook.first().is_none_or(|program| Path::new(program).is_absolute()),
            "autoscale_hook must start with the absolute path of a program"
        );
        towline_rpc::identity::check_name(&self.member_name).context("in member_name")
    }

    /// Returns the path of the admin socket, on which the machine's owner is an operator.
    pub fn admin_socket(&self) -> PathBuf {
        self.data_dir.join("admin.sock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), text)?;
        Config::load(file.path())
    }

    #[test]
    fn invalid_settings_are_named_in_errors() {
        let good = "data_dir = \"/x\"\nlisten = \"127.0.0.1:0\"\nmember_name = \"m1\"\n";
        assert_eq!(parse(good).unwrap().member_name, "m1");
        let fails = |text: &str, why: &str| {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(why), "{error}");
        };
        fails(&format!("{good}colour = 1\n"), "colour");
        fails(&good.replace("/x", "x"), "absolute");
        fails(&good.replace("/x", &format!("/{}", "x".repeat(120))), "too long");
        fails(&good.replace("\"m1\"", "\"a b\""), "member_name");
        let everywhere = good.replace("127.0.0.1:0", "[::]:7420");
        fails(&everywhere, "advertise");
        assert!(parse(&format!("{everywhere}advertise = \"cp1.corp:7420\"\n")).is_ok());
    }
}
