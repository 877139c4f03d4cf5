//! The `[oidc]` table of a member's configuration.

use std::path::PathBuf;

use serde::Deserialize;
use url::Url;

use crate::config::is_loopback;

/// The range of `session_s`.
const SESSION_MAX_S: u64 = 90 * 24 * 3600;

/// The settings of single sign-on.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcConfig {
    /// The provider's URL, exactly as its discovery document states it.
    pub issuer: String,
    /// The client id that the provider has assigned.
    pub client_id: String,
    /// The file with the client secret. Absent for a public client.
    #[serde(default)]
    pub client_secret_file: Option<PathBuf>,
    /// The CAs (PEM) to trust for the provider, instead of the system's.
    #[serde(default)]
    pub ca_file: Option<PathBuf>,
    /// The audiences besides `client_id` that an ID token may have.
    #[serde(default)]
    pub trusted_audiences: Vec<String>,
    /// The scopes to request besides `openid`.
    #[serde(default = "default_scopes")]
    pub scopes: Vec<String>,
    /// The claim with the user's name.
    #[serde(default = "default_user_claim")]
    pub user_claim: String,
    /// The claim with the user's groups.
    #[serde(default = "default_groups_claim")]
    pub groups_claim: String,
    /// The groups that may sign on. The first one that a user belongs to applies.
    pub groups: Vec<OidcGroup>,
    /// The time after which a user must sign on again.
    #[serde(default = "default_session_s", deserialize_with = "towline_settings::field::seconds")]
    pub session_s: u64,
    /// Whether a sign-on takes over a user of the same name who has enrolled with a join token.
    #[serde(default)]
    pub adopt_users: bool,
}

/// The project and the role of a group's users.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcGroup {
    /// The group's name at the provider.
    pub group: String,
    /// An existing project.
    pub project: String,
    /// The role.
    #[serde(default)]
    pub role: OidcRole,
}

/// The role of a group's users.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OidcRole {
    /// A user of sandboxes.
    #[default]
    User,
    /// An administrator of the cluster.
    Operator,
}

fn default_scopes() -> Vec<String> {
    vec!["profile".to_owned(), "email".to_owned()]
}

fn default_user_claim() -> String {
    "preferred_username".to_owned()
}

fn default_groups_claim() -> String {
    "groups".to_owned()
}

fn default_session_s() -> u64 {
    24 * 3600
}

/// A mistake in the `[oidc]` table, or in a file that it names.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OidcConfigError {
    /// The issuer is not a URL that protects the client secret.
    #[error(
        "oidc.issuer must have the form \"https://HOST[:PORT][/PATH]\"; \"http://\" is only for a \
         loopback address"
    )]
    Issuer,
    /// A required value is empty.
    #[error("oidc.{0} is empty: set it")]
    Empty(&'static str),
    /// The session's length is out of range.
    #[error("oidc.session_s must be 1 to {SESSION_MAX_S}")]
    Session,
    /// A file is unusable.
    #[error("could not use oidc.{key}: {reason}")]
    File {
        /// The key that names the file.
        key: &'static str,
        /// The problem with it.
        reason: String,
    },
}

impl OidcConfig {
    /// Checks the settings, without reading any file.
    pub fn check(&self) -> Result<(), OidcConfigError> {
        if !Url::parse(&self.issuer).is_ok_and(|url| is_issuer(&url)) {
            return Err(OidcConfigError::Issuer);
        }

        let empty = [
            ("client_id", self.client_id.is_empty()),
            ("trusted_audiences[]", self.trusted_audiences.iter().any(String::is_empty)),
            ("user_claim", self.user_claim.is_empty()),
            ("groups_claim", self.groups_claim.is_empty()),
            ("groups", self.groups.is_empty()),
            ("groups.group", self.groups.iter().any(|it| it.group.is_empty())),
            ("groups.project", self.groups.iter().any(|it| it.project.is_empty())),
        ];
        if let Some((key, _)) = empty.into_iter().find(|(_, is_empty)| *is_empty) {
            return Err(OidcConfigError::Empty(key));
        }

        match self.session_s {
            1..=SESSION_MAX_S => Ok(()),
            _ => Err(OidcConfigError::Session),
        }
    }
}

fn is_issuer(url: &Url) -> bool {
    let has_extras = url.query().or(url.fragment()).or(url.password()).is_some();
    is_protected(url) && !has_extras
}

/// Returns whether requests to a URL are encrypted, or stay on this machine.
pub(super) fn is_protected(url: &Url) -> bool {
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url))
}
