//! Looks up registry credentials in Docker's and Podman's configuration and in Docker's credential
//! helpers.
//!
//! Credentials are read for one operation and sent inside its stream; they are never printed or
//! stored. An unreadable configuration only causes a warning, because most images need no login.

use std::fmt;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use towline_proto::v1::RegistryCredentials;
use towline_sdk::{env_vars, small_file};

use crate::user;

/// Maximum size of a configuration file.
const CONFIG_MAX: u64 = 4 << 20;
/// Maximum size of a helper's output.
const HELPER_OUTPUT_MAX: u64 = 64 << 10;
/// Maximum number of characters quoted from a failed helper's output.
const HELPER_MESSAGE_MAX: usize = 300;
/// Timeout for a helper, which may prompt the user to unlock a keyring.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a helper's name, because errors repeat it.
const HELPER_NAME_MAX: usize = 200;
/// Docker Hub's registry name, and its legacy key in configuration files.
const HUB: &str = "docker.io";
const HUB_KEY: &str = "https://index.docker.io/v1/";
/// The path of Podman's file in the runtime and configuration directories.
const PODMAN_FILE: &str = "containers/auth.json";
/// The user name by which a helper marks its secret as an identity token.
const TOKEN_USER: &str = "<token>";

/// A failure to read credentials from a configuration file or a helper.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The file cannot be read.
    #[error("could not read `{path}`")]
    Read {
        /// The file's path.
        path: PathBuf,
        /// The IO error.
        #[source]
        source: std::io::Error,
    },
    /// The file is not a valid Docker or Podman configuration.
    #[error("{0} in the docker configuration")]
    Config(String),
    /// A helper failed.
    #[error("`{program}` returned no credentials for {registry}: {why}")]
    Helper {
        /// The helper's program name.
        program: String,
        /// The registry that was looked up.
        registry: String,
        /// A description of the failure.
        why: String,
    },
}

/// Looks up the credentials for an image's registry. Also returns errors to show as warnings.
pub async fn find(
    registry: &str,
    repository: &str,
) -> (Option<RegistryCredentials>, Vec<LoginError>) {
    let mut warnings = Vec::new();
    if let Some(value) = env_vars::get(env_vars::DOCKER_AUTH_CONFIG) {
        match in_variable(value.as_encoded_bytes(), registry, repository) {
            Ok(Some(credentials)) => return (Some(credentials), warnings),
            Ok(None) => {}
            Err(error) => warnings.push(error),
        }
    }

    for path in config_files() {
        match in_file(path, registry, repository).await {
            Ok(Some(credentials)) => return (Some(credentials), warnings),
            Ok(None) => {}
            Err(error) => warnings.push(error),
        }
    }
    (None, warnings)
}

/// Looks up credentials in the value of `DOCKER_AUTH_CONFIG`. As in Docker, it names no helpers.
fn in_variable(
    value: &[u8],
    registry: &str,
    repository: &str,
) -> Result<Option<RegistryCredentials>, LoginError> {
    let credentials = Config::parse(value).and_then(|config| config.stored(registry, repository));
    credentials.map_err(|error| match error {
        LoginError::Config(why) => {
            LoginError::Config(format!("{}: {why}", env_vars::DOCKER_AUTH_CONFIG))
        }
        other => other,
    })
}

/// Returns the configuration files in search order: Docker's, then Podman's in their documented
/// order.
fn config_files() -> Vec<PathBuf> {
    let home = user::home();
    let docker = match env_vars::get(env_vars::DOCKER_CONFIG) {
        Some(folder) => Some(PathBuf::from(folder)),
        None => home.as_ref().map(|home| home.join(".docker")),
    };
    let config = path_variable(env_vars::XDG_CONFIG_HOME).or_else(|| Some(home?.join(".config")));

    let files = [
        docker.map(|folder| folder.join("config.json")),
        path_variable(env_vars::REGISTRY_AUTH_FILE),
        path_variable(env_vars::XDG_RUNTIME_DIR).map(|folder| folder.join(PODMAN_FILE)),
        config.map(|folder| folder.join(PODMAN_FILE)),
    ];
    files.into_iter().flatten().collect()
}

fn path_variable(name: &str) -> Option<PathBuf> {
    env_vars::get(name).map(PathBuf::from)
}

async fn in_file(
    path: PathBuf,
    registry: &str,
    repository: &str,
) -> Result<Option<RegistryCredentials>, LoginError> {
    let reading = tokio::task::spawn_blocking({
        let path = path.clone();
        move || small_file::read(&path, CONFIG_MAX)
    });
    let bytes = match reading.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(LoginError::Read { path, source }),
    };

    let config = Config::parse(&bytes)?;

    // A helper takes precedence. If it has nothing, the file's own entries apply.
    if let Some(helper) = config.helper(registry)
        && let Some(credentials) = run_helper(&helper, registry).await?
    {
        return Ok(Some(credentials));
    }
    config.stored(registry, repository)
}

/// The credential fields of Docker's `config.json` and Podman's `auth.json`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    #[serde(default)]
    auths: std::collections::BTreeMap<String, Entry>,
    #[serde(default)]
    creds_store: String,
    #[serde(default)]
    cred_helpers: std::collections::BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
struct Entry {
    #[serde(default)]
    auth: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
    #[serde(default)]
    identitytoken: String,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("auths", &self.auths.len()).finish_non_exhaustive()
    }
}

impl Config {
    /// Parses a configuration file. Errors contain only a position, because the parser's message
    /// could include a secret.
    pub fn parse(bytes: &[u8]) -> Result<Self, LoginError> {
        serde_json::from_slice(&towline_proto::text::transcode(bytes)).map_err(|error| {
            LoginError::Config(format!(
                "invalid JSON at line {}, column {}",
                error.line(),
                error.column()
            ))
        })
    }

    /// Returns the program name of the credential helper for a registry.
    pub fn helper(&self, registry: &str) -> Option<String> {
        let matching = self
            .cred_helpers
            .iter()
            .filter_map(|(key, name)| Some((match_key(key, registry, "")?, name)));
        let best = matching.max_by_key(|(key_match, _)| *key_match);
        let name = best.map_or(&self.creds_store, |(_, name)| name);

        // The name becomes part of a program name that is looked up in `PATH`, so it must not be a
        // path.
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !is_plain || !(1..=HELPER_NAME_MAX).contains(&name.len()) {
            return None;
        }
        Some(format!("docker-credential-{name}"))
    }

    /// Returns the credentials stored in the file itself. The key that matches best wins.
    pub fn stored(
        &self,
        registry: &str,
        repository: &str,
    ) -> Result<Option<RegistryCredentials>, LoginError> {
        let matching = self.auths.iter().filter_map(|(key, entry)| {
            let key_match = match_key(key, registry, repository)?;
            (!entry.is_empty()).then_some((key_match, entry))
        });
        let best = matching.max_by_key(|(key_match, _)| *key_match);
        best.map(|(_, entry)| entry.credentials(registry)).transpose()
    }
}

impl Entry {
    /// Whether the entry is a placeholder, which Docker writes when it uses a helper.
    fn is_empty(&self) -> bool {
        [&self.auth, &self.username, &self.password, &self.identitytoken]
            .iter()
            .all(|part| part.is_empty())
    }

    fn credentials(&self, registry: &str) -> Result<RegistryCredentials, LoginError> {
        let mut credentials = RegistryCredentials {
            username: self.username.clone(),
            password: self.password.clone(),
            identity_token: self.identitytoken.clone(),
        };
        if !self.auth.is_empty() {
            let Some((name, password)) = decode_auth(&self.auth) else {
                return Err(LoginError::Config(format!("invalid `auth` for {registry}")));
            };
            credentials.username = name;
            credentials.password = password;
        }
        Ok(credentials)
    }
}

/// Decodes `USER:PASSWORD` from Base64, with or without padding.
fn decode_auth(auth: &str) -> Option<(String, String)> {
    let text = auth.trim();
    let decoded = STANDARD.decode(text).or_else(|_| STANDARD_NO_PAD.decode(text)).ok()?;
    let decoded = String::from_utf8(decoded).ok()?;
    let (name, password) = decoded.split_once(':')?;
    Some((name.to_owned(), password.trim_end_matches('\0').to_owned()))
}

/// How closely a key of a configuration file matches an image, from the worst match to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeyMatch {
    /// The key is a URL of the registry with an unusual path. Docker uses it for want of another.
    OtherUrl,
    /// The key is another spelling of the registry, such as a URL with the protocol's version.
    Host,
    /// The key is the one that Docker looks up first.
    Exact,
    /// The key has Podman's form, and names a prefix of the repository with this length.
    Namespace(usize),
}

fn match_key(key: &str, registry: &str, repository: &str) -> Option<KeyMatch> {
    let exact_key = if registry == HUB { HUB_KEY } else { registry };
    if key == exact_key {
        return Some(KeyMatch::Exact);
    }

    let url = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://"));
    let location = url.unwrap_or(key).trim_end_matches('/');
    let (host, path) = location.split_once('/').unwrap_or((location, ""));
    let is_hub = registry == HUB && ["index.docker.io", "registry-1.docker.io"].contains(&host);
    if host != registry && !is_hub {
        return None;
    }

    if matches!(path, "" | "v1" | "v2") {
        return Some(KeyMatch::Host);
    }
    if url.is_some() {
        // The web-based `docker login` stores its OAuth tokens under such keys. They give access to
        // the whole account, and are not meant for the registry.
        let is_oauth_token = path.ends_with("access-token") || path.ends_with("refresh-token");
        return if is_oauth_token { None } else { Some(KeyMatch::OtherUrl) };
    }

    let rest = repository.strip_prefix(path)?;
    let is_in_namespace = rest.is_empty() || rest.starts_with('/');
    is_in_namespace.then_some(KeyMatch::Namespace(path.len()))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    #[serde(default)]
    username: String,
    #[serde(default)]
    secret: String,
}

/// Runs a helper's `get`.
async fn run_helper(
    program: &str,
    registry: &str,
) -> Result<Option<RegistryCredentials>, LoginError> {
    ask_helper(program, registry).await.map_err(|why| LoginError::Helper {
        program: program.to_owned(),
        registry: registry.to_owned(),
        why,
    })
}

/// Like [`run_helper`], with only the reason as the error.
async fn ask_helper(program: &str, registry: &str) -> Result<Option<RegistryCredentials>, String> {
    let running = async {
        // The errors go to a file. A helper may start an agent that inherits its standard error, and
        // the end of a pipe would then never be reached.
        let errors = tempfile::tempfile()?;
        let mut child = Command::new(program)
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::from(errors.try_clone()?))
            .kill_on_drop(true)
            .spawn()?;

        if let Some(mut stdin) = child.stdin.take() {
            let server = if registry == HUB { HUB_KEY } else { registry };
            // Ignore write errors: if the helper reads nothing, its exit status gives the reason.
            let _ = stdin.write_all(server.as_bytes()).await;
        }

        let mut output = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(HELPER_OUTPUT_MAX).read_to_end(&mut output).await?;
        }
        let status = child.wait().await?;
        let mut stderr = vec![0; 4 * HELPER_MESSAGE_MAX];
        let length = errors.read_at(&mut stderr, 0)?;
        stderr.truncate(length);
        std::io::Result::Ok((status, output, stderr))
    };

    let (status, output, stderr) = match tokio::time::timeout(HELPER_TIMEOUT, running).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_) => return Err(format!("timed out after {} s", HELPER_TIMEOUT.as_secs())),
    };

    if !status.success() {
        // The protocol reports missing credentials as an error with this text.
        if String::from_utf8_lossy(&output).contains("credentials not found") {
            return Ok(None);
        }
        let why = helper_message(&output).or_else(|| helper_message(&stderr));
        return Err(why.unwrap_or_else(|| format!("it failed with {status}")));
    }

    let response: HelperResponse = serde_json::from_slice(&output)
        .map_err(|_| "its output is not a valid credential helper response")?;
    Ok(match response {
        HelperResponse { secret, .. } if secret.is_empty() => None,
        HelperResponse { username, secret } if username == TOKEN_USER => {
            Some(RegistryCredentials { identity_token: secret, ..Default::default() })
        }
        HelperResponse { username, secret } => {
            Some(RegistryCredentials { username, password: secret, ..Default::default() })
        }
    })
}

/// Returns a failed helper's output as one short line, unless it is empty or has credentials.
fn helper_message(output: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(output);
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    let is_quotable = !line.is_empty() && !line.to_ascii_lowercase().contains("\"secret\"");
    is_quotable.then(|| line.chars().take(HELPER_MESSAGE_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(config: &str, registry: &str, repository: &str) -> Option<(String, String)> {
        let config = Config::parse(config.as_bytes()).unwrap();
        let found = config.stored(registry, repository).unwrap();
        found.map(|found| (found.username, found.password + &found.identity_token))
    }

    fn pair(name: &str, secret: &str) -> Option<(String, String)> {
        Some((name.to_owned(), secret.to_owned()))
    }

    #[test]
    fn every_registry_key_format_matches() {
        // alice:s3cret, bob:x:y
        let config = r#"{"auths":{
            "https://index.docker.io/v1/":{"auth":"YWxpY2U6czNjcmV0"},
            "127.0.0.1:5000":{"auth":"Ym9iOng6eQ=="},
            "https://ghcr.io":{"username":"carol","password":"p"},
            "quay.io":{"identitytoken":"t"},
            "quay.io/team":{"auth":"YWxpY2U6czNjcmV0"},
            "empty.io":{}}}"#;
        assert_eq!(stored(config, "docker.io", "library/debian"), pair("alice", "s3cret"));
        assert_eq!(stored(config, "127.0.0.1:5000", "x"), pair("bob", "x:y"));
        assert_eq!(stored(config, "ghcr.io", "a/b"), pair("carol", "p"));
        assert_eq!(stored(config, "quay.io", "other/x"), pair("", "t"));
        assert_eq!(stored(config, "quay.io", "team/x"), pair("alice", "s3cret"));
        assert_eq!(stored(config, "quay.io", "teamster/x"), pair("", "t"));
        for other in ["empty.io", "127.0.0.1:5001", "127.0.0.1", "evil-ghcr.io", "io"] {
            assert_eq!(stored(config, other, "x"), None, "{other}");
        }
    }

    #[test]
    fn the_key_that_docker_prefers_wins_and_oauth_tokens_are_never_used() {
        let hub = [HUB_KEY, "docker.io", "https://index.docker.io/other"];
        let other = ["r.example", "https://r.example/v1/", "https://r.example/x/api"];

        for (registry, url, keys) in
            [(HUB, HUB_KEY, hub), ("r.example", "https://r.example/v1/", other)]
        {
            let tokens = [format!("{url}access-token"), format!("{url}refresh-token")];

            // The keys are in order of preference. Each round leaves out the best one that is left.
            for first in 0..=keys.len() {
                let entries: Vec<String> = keys[first..]
                    .iter()
                    .copied()
                    .chain(tokens.iter().map(String::as_str))
                    .map(|key| format!(r#""{key}":{{"username":"user","password":"{key}"}}"#))
                    .collect();
                let config = format!(r#"{{"auths":{{{}}}}}"#, entries.join(","));

                let expected = keys.get(first).and_then(|key| pair("user", key));
                assert_eq!(stored(&config, registry, "library/debian"), expected, "{config}");
            }
        }
    }

    #[test]
    fn the_variable_holds_a_configuration() {
        let value = br#"{"auths":{"ghcr.io":{"auth":"YWxpY2U6czNjcmV0"}}}"#;
        assert_eq!(in_variable(value, "ghcr.io", "x").unwrap().unwrap().password, "s3cret");
        assert!(in_variable(value, "quay.io", "x").unwrap().is_none());
        let error = in_variable(b"s3cret", "ghcr.io", "x").unwrap_err().to_string();
        assert!(error.contains("DOCKER_AUTH_CONFIG") && !error.contains("s3cret"), "{error}");
    }

    #[tokio::test]
    async fn a_failed_helper_is_quoted() {
        use std::os::unix::fs::PermissionsExt as _;
        let folder = tempfile::tempdir().unwrap();
        let helper = folder.path().join("helper");
        for (script, expected) in [
            ("printf 'the keyring\\n\\033is locked'", "the keyring is locked"),
            ("echo run gcloud auth login >&2", "run gcloud auth login"),
            (r#"echo '{"Secret":"s3cret"}'"#, "it failed with exit status: 1"),
        ] {
            std::fs::write(&helper, format!("#!/bin/sh\n{script}\nexit 1\n")).unwrap();
            std::fs::set_permissions(&helper, std::fs::Permissions::from_mode(0o755)).unwrap();
            let error = run_helper(helper.to_str().unwrap(), "ghcr.io").await.unwrap_err();
            assert!(matches!(&error, LoginError::Helper { why, .. } if why == expected), "{error}");
        }
    }

    #[test]
    fn helper_names_cannot_be_paths() {
        let helper =
            |text: &str, registry: &str| Config::parse(text.as_bytes()).unwrap().helper(registry);
        let config = r#"{"credsStore":"pass","credHelpers":{"gcr.io":"gcloud"}}"#;
        assert_eq!(helper(config, "gcr.io").as_deref(), Some("docker-credential-gcloud"));
        assert_eq!(helper(config, "ghcr.io").as_deref(), Some("docker-credential-pass"));
        assert_eq!(helper("{}", "ghcr.io"), None);
        assert_eq!(helper(r#"{"credsStore":"../../tmp/x"}"#, "ghcr.io"), None);
    }

    #[test]
    fn errors_do_not_leak_secrets() {
        let error = Config::parse(br#"{"auths":{"x":{"auth":5, "s3cret"}}}"#).unwrap_err();
        assert!(!error.to_string().contains("s3cret"), "{error}");
        let config = Config::parse(br#"{"auths":{"x":{"auth":"s3cret!"}}}"#).unwrap();
        let error = config.stored("x", "y").unwrap_err();
        assert!(!format!("{error} {config:?}").contains("s3cret"), "{error}");
    }

    #[test]
    fn a_utf16_file_is_read() {
        let text = "\u{feff}{\"credsStore\": \"pass\"}\r\n";
        let file: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let helper = Config::parse(&file).unwrap().helper("registry.example");
        assert_eq!(helper.as_deref(), Some("docker-credential-pass"));
    }
}
