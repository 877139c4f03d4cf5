//! One catalog entry, and its validation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use towline_policy::{Pattern, PatternError, SecretError, check_secret_name};
use towline_sdk::human;
use towline_sdk::user::{InvalidUser, UserSpec};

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

/// An MCP server that speaks over stdio, or a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Entry {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// More words for searches.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The kind of service, if the entry is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Empty for a service's default image.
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
    #[error("a server needs an `image`")]
    NoImage,
    #[error("`service` is `postgres` or `redis`")]
    Service,
    #[error("a service has no `hosts`, `secrets`, `tools` or `user`")]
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
    #[error("its type is `{}`, and only servers in images are supported", human::excerpt(.0))]
    DockerType(String),
    #[error("it needs configuration values; `tow mcp catalog add --env` can supply them")]
    DockerConfig,
}

impl Entry {
    /// Returns `server` or `service`.
    pub fn kind(&self) -> &'static str {
        if self.service.is_some() { "service" } else { "server" }
    }

    /// Returns the name and description of each tool that is known without starting the server.
    pub fn tools(&self) -> impl Iterator<Item = (&str, &str)> {
        let own = self.service.iter().map(|_| (SERVICE_TOOL, SERVICE_TOOL_DESCRIPTION));
        own.chain(self.tools.iter().map(|(name, text)| (name.as_str(), text.as_str())))
    }

    /// Validates the entry under a name.
    pub fn check(&self, name: &str) -> Result<(), EntryError> {
        check_name(name)?;
        self.check_sizes()?;

        match &self.service {
            None if self.image.is_empty() => return Err(EntryError::NoImage),
            None => {}
            Some(kind) if !SERVICES.contains(&kind.as_str()) => return Err(EntryError::Service),
            Some(_) => {
                let is_plain = self.hosts.is_empty() && self.secrets.is_empty();
                if !is_plain || !self.tools.is_empty() || self.user.is_some() {
                    return Err(EntryError::ServiceKeys);
                }
            }
        }

        for host in &self.hosts {
            Pattern::parse(host)?;
        }
        for secret in &self.secrets {
            check_secret_name(secret)?;
        }
        if let Some(user) = &self.user {
            user.parse::<UserSpec>()?;
        }
        match self.env.keys().find(|name| name.is_empty() || name.contains(['=', '\0'])) {
            Some(name) => Err(EntryError::Variable(name.clone())),
            None => Ok(()),
        }
    }

    fn check_sizes(&self) -> Result<(), EntryError> {
        for (key, count, max) in [
            ("tags", self.tags.len(), LIST_MAX),
            ("command", self.command.len(), LIST_MAX),
            ("hosts", self.hosts.len(), LIST_MAX),
            ("secrets", self.secrets.len(), LIST_MAX),
            ("env", self.env.len(), LIST_MAX),
            ("tools", self.tools.len(), TOOLS_MAX),
        ] {
            if count > max {
                return Err(EntryError::TooMany(key, max));
            }
        }

        let mut texts = [("description", &self.description, DESCRIPTION_MAX)]
            .into_iter()
            .chain([("image", &self.image, WORD_MAX)])
            .chain(self.tags.iter().map(|tag| ("tags", tag, WORD_MAX)))
            .chain(self.tools.keys().map(|name| ("tools", name, WORD_MAX)))
            .chain(self.tools.values().map(|text| ("tools", text, DESCRIPTION_MAX)));
        match texts.find(|(_, text, max)| text.len() > *max && text.chars().count() > *max) {
            Some((key, _, max)) => Err(EntryError::TooLong(key, max)),
            None => Ok(()),
        }
    }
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
