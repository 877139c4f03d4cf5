//! The configuration file and its validation. Unknown keys are errors.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use towline_rpc::config_file;
use towline_settings::environment::Overrides;

/// Maximum length of `data_dir`: Linux's limit for a Unix socket path, less the socket's name.
const SOCKET_DIR_MAX: usize = 107 - "/admin.sock".len();

/// Maximum number of initial members, which is the largest group.
const INITIAL_MEMBERS_MAX: usize = 9;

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
    /// The address for `/metrics` and the health checks, served over plain HTTP without
    /// authentication. Disabled by default.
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
    /// `host:port` of all members, including this one. They found the cluster when all of them are
    /// running and empty. Otherwise an empty member joins the others.
    #[serde(default)]
    pub initial_members: Vec<String>,
    /// The file with the secrets that admit members, one per line.
    #[serde(default)]
    pub member_secret_file: Option<PathBuf>,
    /// The file with the secrets that admit nodes, one per line.
    #[serde(default)]
    pub node_secret_file: Option<PathBuf>,
    /// The file with the secrets that admit operators, one per line.
    #[serde(default)]
    pub operator_secret_file: Option<PathBuf>,
    /// The HTTP API and the console. Disabled by default.
    #[serde(default)]
    pub http: Option<towline_http::Config>,
    /// Single sign-on for `tow login` and the console. Disabled by default.
    #[serde(default)]
    pub oidc: Option<towline_http::OidcConfig>,
    /// The listener for previews and the E2B API. Disabled by default.
    #[serde(default)]
    pub ingress: Option<towline_http::IngressConfig>,
    /// Scheduled backups. Disabled by default.
    #[serde(default)]
    pub backup: Option<crate::backup::BackupConfig>,
}

impl Config {
    /// Reads and validates a configuration file, with the overrides of the environment.
    pub fn load(path: &Path) -> Result<Self> {
        let text = config_file::read(path, config_file::CONFIG_BYTES_MAX)
            .with_context(|| format!("reading the configuration `{}`", path.display()))?;
        let overrides = Overrides::from_env("TOWLINE_CONTROL_PLANE");
        let mut config = Self::parse(&text, &overrides)
            .map_err(|error| anyhow::Error::msg(config_file::shorten(&error.to_string())))
            .with_context(|| {
                format!("in the configuration `{}`{}", path.display(), overrides.remark())
            })?;

        config.check()?;
        if let Some(backup) = &mut config.backup {
            let dir = path.parent().unwrap_or(path);
            backup.resolve(dir, &config.data_dir).context("in the table [backup]")?;
        }
        Ok(config)
    }

    fn parse(text: &str, overrides: &Overrides) -> Result<Self> {
        Ok(towline_settings::from_toml(&overrides.apply(text)?)?)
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

        if !self.initial_members.is_empty() {
            self.check_initial_members()?;
        }

        if let Some(http) = &self.http {
            http.check()?;
        }
        ensure!(self.oidc.is_none() || self.http.is_some(), "oidc needs the table [http]: add it");
        if let Some(oidc) = &self.oidc {
            oidc.check()?;
        }
        if let Some(ingress) = &self.ingress {
            ingress.check(self.http.as_ref())?;
        }

        towline_rpc::identity::check_name(&self.member_name).context("in member_name")
    }

    fn check_initial_members(&self) -> Result<()> {
        let members = self.sorted_initial_members();
        ensure!(
            self.join.is_empty() && self.token_file.is_none() && !self.stays_learner,
            "initial_members cannot be combined with join, token_file or stays_learner: remove them"
        );
        ensure!(
            self.member_secret_file.is_some(),
            "initial_members needs member_secret_file: a file with the same random secret on every \
             member"
        );

        ensure!(
            members.len() <= INITIAL_MEMBERS_MAX && members.windows(2).all(|two| two[0] != two[1]),
            "initial_members must list 1 to {INITIAL_MEMBERS_MAX} different addresses"
        );
        for member in &members {
            let (host, port) = member.rsplit_once(':').unwrap_or_default();
            ensure!(
                !host.is_empty()
                    && host.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
                    && port.parse::<u16>().is_ok_and(|port| port != 0),
                "initial_members has {}: expected \"host:port\"",
                config_file::shorten(&format!("{member:?}"))
            );
        }

        let own = self.advertise.clone().unwrap_or_else(|| self.listen.to_string());
        ensure!(
            members.contains(&own),
            "initial_members does not list this member's address, \"{own}\": add it, or set \
             advertise to this member's entry"
        );
        Ok(())
    }

    pub(crate) fn sorted_initial_members(&self) -> Vec<String> {
        let mut members = self.initial_members.clone();
        members.sort();
        members
    }

    /// Returns whether an empty member uses the member secret to find its cluster.
    pub(crate) fn is_unattended(&self) -> bool {
        let has_peers = !self.initial_members.is_empty() || !self.join.is_empty();
        has_peers && self.member_secret_file.is_some() && self.token_file.is_none()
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

        let initial = |members: &str| {
            let more = "advertise = \"a:1\"\nmember_secret_file = \"/s\"";
            format!("{good}{more}\ninitial_members = [{members}]\n")
        };
        assert!(parse(&initial(r#""b:1", "a:1""#)).unwrap().is_unattended());
        fails(&initial(r#""b:1""#), "does not list this member");
        fails(&initial(r#""a:1", "a:1""#), "different addresses");
        fails(&initial(r#""a:1", "b""#), "host:port");
        fails(&format!("{}join = [\"b:1\"]", initial(r#""a:1""#)), "cannot be combined");
        fails(&initial(r#""a:1""#).replace("member_secret", "node_secret"), "member_secret_file");
    }
}
