//! The user's configuration file, `$XDG_CONFIG_HOME/towline/config.toml`.
//!
//! As in a kubeconfig, a *context* names a cluster and the credentials for it, and one context is
//! current. The file is replaced atomically and has mode 0600. Unknown keys are errors.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::scoped::ScopedToken;
use crate::{env_vars, human, small_file};

/// Name of the context that `tow up` writes.
pub const EMBEDDED: &str = "embedded";

/// The contents of the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The default context. `TOWLINE_CONTEXT` overrides it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// Contexts by name.
    #[serde(default)]
    pub context: BTreeMap<String, Context>,
}

/// The address of one cluster and the user's credentials for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// `host:port` of a control plane member.
    pub endpoint: String,
    /// Path of the cluster's CA certificate (PEM).
    pub ca_file: PathBuf,
    /// Path of the client certificate (PEM).
    pub cert_file: PathBuf,
    /// Path of the client's private key (PEM, mode 0600).
    pub key_file: PathBuf,
    /// The cluster's id.
    pub cluster_id: String,
}

impl Context {
    /// Returns the path of the cached member list, which has one `host:port` per line. The list is
    /// separate from the configuration because it is updated automatically.
    pub fn members_file(&self) -> PathBuf {
        self.cert_file.with_file_name("members")
    }
}

/// An error in reading, writing or querying the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration directory could not be determined.
    #[error(transparent)]
    NoHome(#[from] env_vars::NoHome),
    /// The file could not be read or written.
    #[error("could not {what} `{path}`")]
    Io {
        /// The failed operation: `read` or `write`.
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The file's contents are invalid.
    #[error("`{path}` is not a valid configuration: {message}")]
    Invalid {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        message: String,
    },
    /// `TOWLINE_TOKEN` is malformed.
    #[error("TOWLINE_TOKEN is {0}")]
    Token(#[from] crate::scoped::InvalidToken),
    /// The requested context does not exist.
    #[error("there is no context `{name}` in `{path}` (it has: {known})")]
    UnknownContext {
        /// The requested name.
        name: String,
        /// The path of the file.
        path: PathBuf,
        /// The names of the existing contexts, separated by commas.
        known: String,
    },
}

/// Returns the path of the configuration file.
pub fn path() -> Result<PathBuf, ConfigError> {
    Ok(env_vars::config_dir()?.join("config.toml"))
}

/// Returns the directory in which `tow login` stores the key and certificates of a context.
pub fn login_dir(name: &str) -> Result<PathBuf, ConfigError> {
    Ok(env_vars::config_dir()?.join("contexts").join(name))
}

/// Returns the path of the file that marks the embedded cluster as stopped by `tow down`.
pub fn down_marker(data_dir: &Path) -> PathBuf {
    data_dir.join("down")
}

/// Returns whether `context` is the embedded cluster's and `tow down` has stopped that cluster.
pub fn is_down(context: &str) -> bool {
    context == EMBEDDED && env_vars::data_dir().is_ok_and(|data| down_marker(&data).exists())
}

impl Config {
    /// Reads the configuration file. A missing file yields an empty configuration.
    pub fn load() -> Result<Self, ConfigError> {
        let path = path()?;
        let text = match small_file::read_config(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(source) => return Err(ConfigError::Io { what: "read", path, source }),
        };
        towline_settings::from_toml(&text).map_err(|error| ConfigError::Invalid {
            path,
            message: crate::suggest::explain_toml(&error),
        })
    }

    /// Replaces the configuration file atomically.
    pub fn store(&self) -> Result<(), ConfigError> {
        let path = path()?;
        let text = toml::to_string_pretty(self).map_err(|error| ConfigError::Invalid {
            path: path.clone(),
            message: error.to_string(),
        })?;
        write_private(&path, text.as_bytes()).map_err(|source| ConfigError::Io {
            what: "write",
            path,
            source,
        })
    }

    /// Returns the selected context and its name, or `None` if no context is selected.
    ///
    /// The order of precedence is `name`, `TOWLINE_TOKEN`, `TOWLINE_CONTEXT` and [`Self::current`].
    /// A token has a context only after [`crate::scoped::log_in_from_env`].
    pub fn selected(&self, name: Option<&str>) -> Result<Option<(String, &Context)>, ConfigError> {
        let from_env = env_vars::get(env_vars::TOWLINE_CONTEXT)
            .map(|value| value.to_string_lossy().into_owned());
        let explicit = match name.filter(|name| !name.is_empty()) {
            Some(name) => Some(name.to_owned()),
            None => ScopedToken::from_env()?.map(|token| token.id().to_string()).or(from_env),
        };
        let Some(wanted) = explicit.or_else(|| self.current.clone()) else {
            return Ok(None);
        };

        match self.context.get(&wanted) {
            Some(context) => Ok(Some((wanted, context))),
            None => Err(ConfigError::UnknownContext {
                name: human::excerpt(&wanted),
                path: path()?,
                known: if self.context.is_empty() {
                    "none".into()
                } else {
                    human::excerpt(&self.context.keys().cloned().collect::<Vec<_>>().join(", "))
                },
            }),
        }
    }
}

/// Creates a directory and its missing parents with mode 0700.
pub fn ensure_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Atomically replaces a file with one of mode 0600, and syncs the file and its directory.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or_else(|| io::Error::other("the path has no parent directory"))?;
    ensure_private_dir(dir)?;

    let mut file = tempfile::Builder::new().prefix(".new-").make_in(dir, |path| {
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
    })?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path).map_err(|error| error.error)?;
    fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_contexts() -> Config {
        let context = |n: u32| Context {
            endpoint: format!("127.0.0.1:{n}"),
            ca_file: "/c/ca.pem".into(),
            cert_file: "/c/cert.pem".into(),
            key_file: "/c/key.pem".into(),
            cluster_id: "cluster_x".into(),
        };
        Config {
            current: Some("b".into()),
            context: [("a".to_owned(), context(1)), ("b".to_owned(), context(2))].into(),
        }
    }

    #[test]
    fn round_trips_and_selects() {
        let text = toml::to_string_pretty(&two_contexts()).unwrap();
        let config: Config = toml::from_str(&text).unwrap();
        assert_eq!(config, two_contexts());
        assert_eq!(config.selected(None).unwrap().unwrap().0, "b");
        assert_eq!(config.selected(Some("a")).unwrap().unwrap().1.endpoint, "127.0.0.1:1");
        let error = config.selected(Some("c")).unwrap_err().to_string();
        assert!(error.contains("no context `c`") && error.contains("a, b"), "{error}");
    }

    #[test]
    fn an_unknown_key_is_an_error() {
        let error = toml::from_str::<Config>("curent = 'x'").unwrap_err();
        let text = crate::suggest::explain_toml(&error);
        assert!(text.contains("curent") && text.contains("`current`"), "{text}");
    }

    #[test]
    fn write_private_replaces_atomically_with_mode_0600() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        write_private(&path, b"one").unwrap();
        write_private(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
