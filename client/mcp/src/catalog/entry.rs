//! One catalog entry, and its validation.

use std::collections::BTreeMap;

use axum::http::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use towline_policy::{Pattern, PatternError, SecretError, check_secret_name};
use towline_proto::limits::{DISK_MOUNTS_MAX, VOLUMES_MAX};
use towline_sdk::user::{InvalidUser, UserSpec};
use towline_sdk::{disks, human};

use super::launch::parse_url;
use super::{Folder, OAuth};

/// The gateway's own names, which no entry may shadow.
pub const RESERVED_NAMES: [&str; 5] = ["gateway", "find", "describe", "exec", "release"];
/// The only tool of a service.
pub const SERVICE_TOOL: &str = "start";
const SERVICE_TOOL_DESCRIPTION: &str =
    "Starts the service unless it is running, and returns its URL. Takes no arguments.";
const SERVICES: [&str; 2] = ["postgres", "redis"];
const NAME_MAX: usize = 48;
/// Maximum length of a description in characters.
pub(super) const DESCRIPTION_MAX: usize = 1024;
/// Maximum number of hosts, secrets, variables, tags or arguments.
const LIST_MAX: usize = 64;
/// Maximum number of tools that an entry lists.
pub(super) const TOOLS_MAX: usize = 1024;
/// Maximum length in bytes of an image's name, a tool's name or a tag.
const WORD_MAX: usize = 512;
/// Maximum length of a URL, a header or a configuration value, and of a text that may refer to one.
pub(super) const VALUE_MAX: usize = 8192;

/// All settings of an entry: an MCP server that speaks over stdio, a remote one, or a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Definition {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// More words for searches.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The kind of service, if the entry is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Empty for the default image of a service, a remote server, or a command of `npx` or `uvx`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// The arguments that replace the image's command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "towline_settings::field::mebibytes")]
    pub memory_mib: Option<u64>,
    /// The destinations that the server may reach, as in a policy's `allow`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// The names of the project's secrets whose placeholders the server gets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Descriptions by tool name, for searches. The running server's list is authoritative.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tools: BTreeMap<String, String>,
    /// Secrets without which the server starts too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub optional_secrets: Vec<String>,
    /// Named disks, as in `--disk-mount`. A missing one is created.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<String>,
    /// The address of a remote server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The protocol of `url`. Without it, a path that ends in `/sse` selects SSE.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transport: Option<RemoteTransport>,
    /// The headers of each request to `url`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Present if `url` is known to need a sign-in. A user can also sign in to an entry without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oauth: Option<OAuth>,
    /// The values that `{{NAME}}` stands for in `command`, `env`, `url`, `headers` and `oauth`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub config: BTreeMap<String, ConfigValue>,
    /// The folders that the server asks for. `{{NAME}}` stands for their paths in its sandbox.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, Folder>,
}

/// The protocol of a remote server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RemoteTransport {
    /// Streamable HTTP.
    Http,
    /// Its predecessor, HTTP with server-sent events.
    Sse,
}

/// A value with which the user configures a server. Unlike a secret, the server sees it.
///
/// A value with the name of one of the entry's secrets takes that secret's place. This serves a
/// credential that no placeholder can stand for, such as a database's password.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConfigValue {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The server does not start without it. Otherwise, whatever refers to it is left out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub required: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// The reason why an entry is unusable.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    #[error(
        "a name has 1 to {NAME_MAX} lower-case letters, digits, `-`, `_` and `.`, and starts with a \
         letter or digit"
    )]
    Name,
    #[error("the name would shadow the gateway or one of its tools; choose another")]
    Reserved,
    #[error("an earlier entry has the same name in lower case")]
    Duplicate,
    #[error("a server needs an `image`, a `url`, or a command that starts with `npx` or `uvx`")]
    NoImage,
    #[error("`service` is `postgres` or `redis`")]
    Service,
    #[error(
        "a service has no `hosts`, `secrets`, `tools`, `user`, `disks`, `folders`, `url` or \
         `config`"
    )]
    ServiceKeys,
    #[error("`{0}` has more than {1} items")]
    TooMany(&'static str, usize),
    #[error("a text in `{0}` is longer than {1} characters")]
    TooLong(&'static str, usize),
    #[error("`{}` is not the name of an environment variable", human::excerpt(.0))]
    Variable(String),
    #[error(transparent)]
    Host(#[from] PatternError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    User(#[from] InvalidUser),
    #[error("its type is `{}`, and only servers in images and remote ones are supported", human::excerpt(.0))]
    DockerType(String),
    /// No longer returned, because entries have configuration values.
    #[error("it needs configuration values; `tow mcp catalog add --env` can supply them")]
    DockerConfig,
    #[error("`url` must be an `https://` or `http://` address without a user or password")]
    Url,
    #[error(
        "`headers`, `oauth` and `transport` need a `url`, and a server with a `url` has no \
         `command`, `disks` or `folders`"
    )]
    RemoteKeys,
    #[error("the header `{}` has an invalid name or value", human::excerpt(.0))]
    Header(String),
    #[error("in `disks`: {0}")]
    Disk(String),
    #[error(
        "`{}` cannot name a configuration value or a folder; use letters, digits, `-`, `_` and `.`, \
         and a name that the entry does not have yet",
        human::excerpt(.0)
    )]
    ConfigName(String),
    #[error("{0} must be {1}")]
    Shape(&'static str, &'static str),
    #[error("it is disabled in the file")]
    Disabled,
    #[error(
        "`{}` is a program on this machine, which a server's sandbox does not have; put the server \
         in an image, and use `tow mcp catalog add`",
        human::excerpt(.0)
    )]
    LocalProgram(String),
    #[error(
        "its transport is `{}`; only stdio, and Streamable HTTP or SSE for a remote server, are \
         supported",
        human::excerpt(.0)
    )]
    Transport(String),
    #[error("its package is from `{}`; only npm, PyPI and images are supported", human::excerpt(.0))]
    Registry(String),
    #[error("it has settings that `Entry` cannot hold; use `tow mcp catalog import`")]
    NotPlain,
}

impl Definition {
    /// Returns `server` or `service`.
    pub fn kind(&self) -> &'static str {
        if self.service.is_some() { "service" } else { "server" }
    }

    /// Returns the name and description of each tool that is known without starting the server.
    pub fn tools(&self) -> impl Iterator<Item = (&str, &str)> {
        known_tools(self.service.as_deref(), &self.tools)
    }

    /// Validates the entry under a name.
    pub fn check(&self, name: &str) -> Result<(), EntryError> {
        check_name(name)?;
        self.check_sizes()?;

        match &self.service {
            None if self.image.is_empty() && self.url.is_none() && !self.runs_package() => {
                return Err(EntryError::NoImage);
            }
            None => {}
            Some(kind) if !SERVICES.contains(&kind.as_str()) => return Err(EntryError::Service),
            Some(_) => {
                let is_plain = self.hosts.is_empty()
                    && self.secrets.is_empty()
                    && self.optional_secrets.is_empty()
                    && self.disks.is_empty()
                    && self.folders.is_empty()
                    && self.url.is_none()
                    && self.config.is_empty();
                if !is_plain || !self.tools.is_empty() || self.user.is_some() {
                    return Err(EntryError::ServiceKeys);
                }
            }
        }

        for host in &self.hosts {
            Pattern::parse(host)?;
        }
        for secret in self.all_secrets() {
            check_secret_name(secret)?;
        }
        for disk in &self.disks {
            let mount = disks::parse_mount(disk).map_err(EntryError::Disk)?;
            if !mount.name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
                return Err(EntryError::Disk("a disk's name starts with a letter or digit".into()));
            }
        }
        self.check_config()?;
        self.folders.values().try_for_each(Folder::check)?;
        self.check_remote()?;

        if let Some(user) = &self.user {
            user.parse::<UserSpec>()?;
        }
        match self.env.keys().find(|name| name.is_empty() || name.contains(['=', '\0'])) {
            Some(name) => Err(EntryError::Variable(name.clone())),
            None => Ok(()),
        }
    }

    /// Iterates over the names of the required and the optional secrets.
    pub(crate) fn all_secrets(&self) -> impl Iterator<Item = &String> {
        self.secrets.iter().chain(&self.optional_secrets)
    }

    /// Returns whether a name is that of a required or an optional secret.
    #[doc(hidden)] // internal
    pub fn has_secret(&self, name: &str) -> bool {
        self.all_secrets().any(|secret| secret == name)
    }

    fn check_config(&self) -> Result<(), EntryError> {
        for name in self.config.keys().chain(self.folders.keys()) {
            let is_ambiguous = self.folders.contains_key(name)
                && (self.config.contains_key(name) || self.has_secret(name));
            if name.is_empty() || !name.chars().all(is_config_character) || is_ambiguous {
                return Err(EntryError::ConfigName(name.clone()));
            }
        }
        Ok(())
    }

    fn check_remote(&self) -> Result<(), EntryError> {
        if self.url.is_none() {
            let has_remote_keys =
                !self.headers.is_empty() || self.oauth.is_some() || self.transport.is_some();
            return if has_remote_keys { Err(EntryError::RemoteKeys) } else { Ok(()) };
        }
        if !self.command.is_empty() || !self.disks.is_empty() || !self.folders.is_empty() {
            return Err(EntryError::RemoteKeys);
        }

        // An address that waits for a configuration value is checked once it has one.
        let resolved = self.resolved();
        let url = resolved.url.unwrap_or_default();
        let is_waiting = self.config.values().any(|it| it.value.is_none()) && url.contains("{{");
        if !is_waiting && parse_url(&url).is_none() {
            return Err(EntryError::Url);
        }

        if let Some(oauth) = &self.oauth {
            oauth.check()?;
            if parse_url(&url).is_some_and(|url| url.scheme() != "https") {
                return Err(EntryError::Shape("the `url` of a server with OAuth", "HTTPS"));
            }
        }

        for (name, value) in &resolved.headers {
            if name.parse::<HeaderName>().is_err() || value.parse::<HeaderValue>().is_err() {
                return Err(EntryError::Header(name.clone()));
            }
        }
        Ok(())
    }

    pub(super) fn check_sizes(&self) -> Result<(), EntryError> {
        for (key, count, max) in [
            ("tags", self.tags.len(), LIST_MAX),
            ("command", self.command.len(), LIST_MAX),
            ("hosts", self.hosts.len(), LIST_MAX),
            ("secrets", self.secrets.len(), LIST_MAX),
            ("env", self.env.len(), LIST_MAX),
            ("tools", self.tools.len(), TOOLS_MAX),
            ("optional_secrets", self.optional_secrets.len(), LIST_MAX),
            ("disks", self.disks.len(), DISK_MOUNTS_MAX),
            ("headers", self.headers.len(), LIST_MAX),
            ("config", self.config.len(), LIST_MAX),
            ("folders", self.folders.len(), VOLUMES_MAX),
        ] {
            if count > max {
                return Err(EntryError::TooMany(key, max));
            }
        }

        // Each reference is replaced with a whole value, so a long text could grow without bound.
        let command = self.command.iter().map(|word| ("command", word, VALUE_MAX));
        let env = self.env.values().map(|value| ("env", value, VALUE_MAX));
        let has_values = !self.config.is_empty() || !self.folders.is_empty();
        let templates = command.chain(env).take(if has_values { usize::MAX } else { 0 });

        let mut texts = [("description", &self.description, DESCRIPTION_MAX)]
            .into_iter()
            .chain([("image", &self.image, WORD_MAX)])
            .chain(self.tags.iter().map(|tag| ("tags", tag, WORD_MAX)))
            .chain(self.disks.iter().map(|disk| ("disks", disk, WORD_MAX)))
            .chain(self.url.iter().map(|url| ("url", url, VALUE_MAX)))
            .chain(self.headers.values().map(|value| ("headers", value, VALUE_MAX)))
            .chain(self.config.keys().map(|name| ("config", name, WORD_MAX)))
            .chain(self.config.values().map(|it| ("config", &it.description, DESCRIPTION_MAX)))
            .chain(
                self.config.values().flat_map(|it| &it.value).map(|it| ("config", it, VALUE_MAX)),
            )
            .chain(self.folders.keys().map(|name| ("folders", name, WORD_MAX)))
            .chain(self.folders.values().map(|it| ("folders", &it.description, DESCRIPTION_MAX)))
            .chain(templates)
            .chain(self.tools.keys().map(|name| ("tools", name, WORD_MAX)))
            .chain(self.tools.values().map(|text| ("tools", text, DESCRIPTION_MAX)));
        match texts.find(|(_, text, max)| text.len() > *max && text.chars().count() > *max) {
            Some((key, _, max)) => Err(EntryError::TooLong(key, max)),
            None => Ok(()),
        }
    }
}

/// Iterates over a service's own tool and the listed ones, with their descriptions.
pub(super) fn known_tools<'a>(
    service: Option<&str>,
    listed: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    let own = service.map(|_| (SERVICE_TOOL, SERVICE_TOOL_DESCRIPTION));
    own.into_iter().chain(listed.iter().map(|(name, text)| (name.as_str(), text.as_str())))
}

/// Returns whether a character may be in the name of a configuration value.
pub(super) fn is_config_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.".contains(character)
}

fn check_name(name: &str) -> Result<(), EntryError> {
    let is_valid = name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'));
    if !is_valid {
        return Err(EntryError::Name);
    }
    if RESERVED_NAMES.contains(&name) {
        return Err(EntryError::Reserved);
    }
    Ok(())
}
