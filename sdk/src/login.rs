//! Logging in: enrolling with a join token and storing the credentials as a context.

use towline_rpc::enroll::{self, EnrollError};
use towline_rpc::identity::check_name;

use crate::config::{self, Config, EMBEDDED};
use crate::session::store_enrolled;
use crate::ssh_routes::SshRoutes;
use crate::{Error, ErrorKind, Result};

pub use towline_rpc::enroll::JoinToken;

/// The result of a single sign-on, which a user copies from the browser to [`login`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignOnCode {
    /// The user's name in the cluster.
    pub user: String,
    /// `host:port` of the members.
    pub members: Vec<String>,
    /// A join token for that name.
    pub token: JoinToken,
}

impl SignOnCode {
    /// Returns the code as `USER@MEMBER,…/TOKEN`, which includes the token's secret.
    pub fn encode(&self) -> String {
        format!("{}@{}/{}", self.user, self.members.join(","), self.token)
    }

    /// Parses a code. Line breaks and spaces from copying it are ignored.
    pub fn decode(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        let (user, rest) = text.split_once('@')?;
        let (members, token) = rest.split_once('/')?;
        if check_name(user).is_err() || !members.split(',').all(is_address) {
            return None;
        }
        let members = members.split(',').map(str::to_owned).collect();
        Some(Self { user: user.to_owned(), members, token: token.parse().ok()? })
    }
}

fn is_address(text: &str) -> bool {
    text.contains(':') && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Fails unless `name` is valid for a new context.
pub fn check_context_name(name: &str) -> Result<()> {
    if check_name(name).is_err() || name == EMBEDDED {
        return Err(Error::new(ErrorKind::InvalidInput, format!("invalid context name `{name}`")));
    }
    Ok(())
}

/// Enrolls as `user` at one of `members` (`host:port`), stores the credentials as `context` in the
/// user's configuration and makes it the current one. Returns the name in the new certificate.
///
/// Fails with [`ErrorKind::Refused`] if the token is rejected, and with [`ErrorKind::Unreachable`]
/// if no member of the token's cluster completes the enrollment.
pub async fn login(
    context: &str,
    members: &[String],
    token: &JoinToken,
    user: &str,
) -> Result<String> {
    login_via(context, members, token, user, None).await
}

/// Like [`login`], for a cluster that may be reachable only through SSH. The context keeps `routes`.
pub async fn login_via(
    context: &str,
    members: &[String],
    token: &JoinToken,
    user: &str,
    routes: Option<&SshRoutes>,
) -> Result<String> {
    check_context_name(context)?;
    let router = routes.map(SshRoutes::router).unwrap_or_default();
    let enrolled = enroll::enroll_at_leader_via(members, token, user, &router).await;
    let (endpoint, enrolled) = enrolled.map_err(|error| convert(error, &members.join(", ")))?;

    let dir = config::login_dir(context)?;
    let stored =
        store_enrolled(&dir, &endpoint, &enrolled).map_err(|error| write_error(&dir, error))?;
    match routes {
        Some(routes) => routes.store(&stored).map_err(|error| write_error(&dir, error))?,
        // An earlier context of this name may have had routes.
        None => drop(std::fs::remove_file(SshRoutes::path(&stored))),
    }

    let mut config = Config::load()?;
    config.context.insert(context.to_owned(), stored);
    config.current = Some(context.to_owned());
    config.store()?;
    Ok(enrolled.identity.name().to_owned())
}

/// Removes a context and the credentials that [`login`] stored for it.
pub fn logout(context: &str) -> Result<()> {
    let mut config = Config::load()?;
    config.selected(Some(context))?;
    config.context.remove(context);
    config.current = config.current.filter(|current| current != context);
    // Store the configuration first, so that it never refers to deleted files.
    config.store()?;
    let dir = config::login_dir(context)?;
    match std::fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::io(format!("could not remove `{}`", dir.display()), error))
        }
        _ => Ok(()),
    }
}

/// Returns the error for a failure to store credentials in `dir`.
pub(crate) fn write_error(dir: &std::path::Path, error: std::io::Error) -> Error {
    Error::io(format!("could not write to `{}`", dir.display()), error)
}

pub(crate) fn convert(error: EnrollError, members: &str) -> Error {
    match error {
        EnrollError::Refused(error) if !error.may_retry() => Error::from_rpc(members, error, None),
        error => {
            let advice =
                crate::network::privacy_advice(towline_system::Platform::current(), members);
            let message = format!("could not join the cluster at {members}{advice}");
            Error::new(ErrorKind::Unreachable, message).with_source(error)
        }
    }
}
