//! Scoped tokens, with which an agent or a CI job acts for a user within limits.
//!
//! A token's text also names the control plane, so its holder needs nothing else. On first use it is
//! exchanged for a certificate, which is stored as a context that is named after the token's id.

use std::fmt;
use std::fs::{self, File};
use std::str::FromStr;
use std::time::SystemTime;

use rustix::fs::{FlockOperation, flock};
use towline_proto::ids::TokenId;
use towline_proto::v1;
use towline_rpc::enroll::{JoinToken, enroll_at_leader};
use towline_rpc::identity::CertificateInfo;

use crate::config::{self, Config, ConfigError, Context};
use crate::rpc::call;
use crate::session::{new_key, store_enrolled};
use crate::{Admin, Error, Result, env_vars, login, small_file};

/// Maximum length of a token's text.
const TEXT_MAX: usize = 4096;

/// A token with its secret: `tow1.<id>.<secret>.<pin>@<host:port>,…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScopedToken {
    credential: JoinToken,
    members: Vec<String>,
}

/// The error for text that is not a scoped token. It omits the text, which may hold a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a scoped token, which has the form `tow1.…@HOST:PORT`")]
pub struct InvalidToken;

impl FromStr for ScopedToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let (credential, members) = text.trim().split_once('@').ok_or(InvalidToken)?;
        let credential: JoinToken = credential.parse().map_err(|_| InvalidToken)?;
        if text.len() > TEXT_MAX || credential.is_secret() || !members.split(',').all(is_address) {
            return Err(InvalidToken);
        }
        Ok(Self { credential, members: members.split(',').map(str::to_owned).collect() })
    }
}

impl fmt::Display for ScopedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.credential, self.members.join(","))
    }
}

impl ScopedToken {
    /// Returns the token in `TOWLINE_TOKEN`, if that is set.
    pub fn from_env() -> Result<Option<Self>, ConfigError> {
        let text = env_vars::get(env_vars::TOWLINE_TOKEN);
        Ok(text.map(|text| text.to_string_lossy().parse()).transpose()?)
    }

    /// Returns the token's id.
    pub fn id(&self) -> TokenId {
        self.credential.id
    }

    /// Makes `member` (`host:port`) the first address that the holder tries.
    #[must_use]
    pub fn via(mut self, member: &str) -> Self {
        self.members.retain(|other| other != member);
        self.members.insert(0, member.to_owned());
        self
    }

    /// Enrolls unless this user has a certificate for the token, and returns the name of its context.
    /// The current context does not change.
    pub async fn log_in(&self) -> Result<String> {
        let name = self.id().to_string();
        if has_valid_context(&name)? {
            return Ok(name);
        }

        let enrolled = enroll_at_leader(&self.members, &self.credential, &name).await;
        let (endpoint, enrolled) =
            enrolled.map_err(|error| login::convert(error, &self.members.join(", ")))?;

        let dir = config::login_dir(&name)?;
        // The steps of a job may start at the same time, so another process may have stored the
        // context meanwhile. Check again under the lock.
        let _lock = lock(&dir).map_err(|error| login::write_error(&dir, error))?;
        if !has_valid_context(&name)? {
            let mut config = Config::load()?;
            forget_expired(&mut config);
            let context = store_enrolled(&dir, &endpoint, &enrolled)
                .map_err(|error| login::write_error(&dir, error))?;
            config.context.insert(name.clone(), context);
            config.store()?;
        }
        Ok(name)
    }
}

/// Logs in with `TOWLINE_TOKEN` if that is set and no context is `wanted`.
pub async fn log_in_from_env(wanted: Option<&str>) -> Result<()> {
    if wanted.is_none_or(str::is_empty)
        && let Some(token) = ScopedToken::from_env()?
    {
        token.log_in().await?;
    }
    Ok(())
}

/// Locks the directory of all contexts, until the file is dropped.
fn lock(context_dir: &std::path::Path) -> std::io::Result<File> {
    let all = context_dir.parent().unwrap_or(context_dir);
    config::ensure_private_dir(all)?;
    let file = File::open(all)?;
    flock(&file, FlockOperation::LockExclusive)?;
    Ok(file)
}

fn is_address(member: &str) -> bool {
    let is_plain = member.bytes().all(|byte| byte.is_ascii_graphic());
    is_plain && member.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

fn has_valid_context(name: &str) -> Result<bool> {
    Ok(Config::load()?.context.get(name).is_some_and(is_valid))
}

fn is_valid(context: &Context) -> bool {
    let certificate = small_file::read_config(&context.cert_file).unwrap_or_default();
    CertificateInfo::from_pem(&certificate).is_ok_and(|info| info.not_after > SystemTime::now())
}

/// Removes the contexts of tokens whose certificates have expired. A valid token enrolls again.
fn forget_expired(config: &mut Config) {
    config.context.retain(|name, context| {
        let is_expired = name.parse::<TokenId>().is_ok()
            && config.current.as_ref() != Some(name)
            && !is_valid(context);
        if is_expired && let Ok(dir) = config::login_dir(name) {
            let _ = fs::remove_dir_all(dir);
        }
        !is_expired
    });
}

/// The properties of a new scoped token.
#[derive(Debug, Clone, Default)]
pub struct ScopedTokenOptions {
    /// The token's rights.
    pub scope: v1::TokenScope,
    /// Lifetime in seconds; 0 for an hour, or less if the parent token expires sooner.
    pub ttl_s: u64,
    /// A note for listings.
    pub description: String,
    /// For an operator, the user for whom the holder acts; empty for the caller.
    pub user: String,
}

/// These calls need no operator. The holder of a token can create only narrower ones.
impl Admin {
    /// Creates a scoped token. Its secret appears only in this response.
    pub async fn create_scoped_token(&self, options: &ScopedTokenOptions) -> Result<ScopedToken> {
        let members = self.list_members().await?.into_iter().filter_map(|member| member.record);
        let members = members.map(|member| member.address).collect();
        let request = v1::CreateScopedTokenRequest {
            idempotency_key: new_key(),
            scope: Some(options.scope.clone()),
            ttl_s: options.ttl_s,
            description: options.description.clone(),
            user: options.user.clone(),
        };
        let created = call!(self.control_plane(), create_scoped_token, request).await?;
        let credential = created
            .token
            .parse()
            .map_err(|_| Error::protocol("the control plane sent an invalid token"))?;
        Ok(ScopedToken { credential, members })
    }

    /// Lists the caller's valid scoped tokens, or all of them for an operator.
    pub async fn list_scoped_tokens(&self) -> Result<Vec<v1::ScopedToken>> {
        let request = v1::ListScopedTokensRequest {};
        let response = call!(self.control_plane(), list_scoped_tokens, request).await?;
        Ok(self.selection.filter(response.tokens, |token| &token.project))
    }

    /// Revokes a scoped token and all that derive from it. Their sandboxes stay.
    pub async fn revoke_scoped_token(&self, id: TokenId) -> Result<()> {
        let request = v1::RevokeTokenRequest { idempotency_key: new_key(), token_id: id.to_vec() };
        call!(self.control_plane(), revoke_scoped_token, request).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_members_and_hides_its_secret() {
        let join = format!("tow1.{}.hunter2.{}", TokenId::from_bytes([7; 16]), "ab".repeat(32));
        let token: ScopedToken = format!(" {join}@a.example:1,[::1]:2\r\n").parse().unwrap();
        assert!(!format!("{token:?}").contains("hunter2"));
        assert_eq!(token.via("[::1]:2").to_string(), format!("{join}@[::1]:2,a.example:1"));
        for text in [join.clone(), format!("{join}@"), format!("{join}@a"), "x".repeat(40) + "@a:1"]
        {
            assert_eq!(text.parse::<ScopedToken>(), Err(InvalidToken));
        }
    }
}
