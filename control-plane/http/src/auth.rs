//! Authentication by bearer token: the secret of a session, or a scoped token.
//!
//! There are no cookies. Browsers send those to every port of a host, and so to the ports that
//! sandboxes publish on the same machine.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::FromRequestParts;
use http::header::AUTHORIZATION;
use http::request::Parts;
use towline_control_core::{Answer, Caller, Inventory, Request, Role};
use towline_proto::v1;
use towline_rpc::enroll::{EnrollError, JoinToken, enroll_at_leader};
use towline_rpc::identity::{Identity, Role as LinkRole};
use towline_rpc::peer::Peer;
use towline_sdk::{Client, Reason, sessions};

use crate::backend::Credential;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::streams::Slot;

/// The caller that looks up sessions.
const MEMBER: Caller = Caller { role: Role::Member, name: String::new() };

/// The authenticated sender of a request.
#[derive(Debug, Clone)]
pub(crate) struct User {
    /// A client with the user's rights.
    pub(crate) client: Client,
    /// The user's session; `None` for a scoped token.
    pub(crate) session: Option<v1::SessionRecord>,
    pub(crate) gateway: Arc<Gateway>,
    credential: Credential,
}

impl FromRequestParts<Arc<Gateway>> for User {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        gateway: &Arc<Gateway>,
    ) -> Result<Self, ApiError> {
        authenticate(gateway, bearer_token(parts)?).await
    }
}

/// A user whose session is valid, or was valid when this member lost its leader. The session may
/// have ended since, so this is only for reading the cluster's health.
pub(crate) struct LastKnownUser(pub(crate) User);

impl FromRequestParts<Arc<Gateway>> for LastKnownUser {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        gateway: &Arc<Gateway>,
    ) -> Result<Self, ApiError> {
        let token = bearer_token(parts)?;
        let session = if token.starts_with(sessions::PREFIX) {
            Some(last_known_session(gateway, sessions::digest(token)).await?)
        } else {
            None
        };
        user_of(gateway, token, session).await.map(Self)
    }
}

fn bearer_token(parts: &Parts) -> Result<&str, ApiError> {
    let header = parts.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    match header.and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token.trim()),
        _ => Err(refused("send a token in the header `Authorization: Bearer TOKEN`")),
    }
}

/// Authenticates the token of a session, or a scoped token.
pub(crate) async fn authenticate(gateway: &Arc<Gateway>, token: &str) -> Result<User, ApiError> {
    let session = if token.starts_with(sessions::PREFIX) {
        Some(find_session(gateway, sessions::digest(token)).await?)
    } else {
        None
    };
    user_of(gateway, token, session).await
}

/// Returns the user of a token's session. A token without a session is a scoped token.
async fn user_of(
    gateway: &Arc<Gateway>,
    token: &str,
    session: Option<v1::SessionRecord>,
) -> Result<User, ApiError> {
    let digest = sessions::digest(token);
    if session.as_ref().is_some_and(|session| session.link) {
        return Err(refused("this is the code of a link: exchange it at POST /api/v1/session"));
    }

    let (client, credential) = match gateway.cached(&digest) {
        Some(cached) => cached,
        None => {
            let (client, credential) = match &session {
                Some(session) => connect(gateway, session)?,
                None => enroll(gateway, token).await?,
            };
            gateway.cache(digest, client.clone(), credential.clone());
            (client, credential)
        }
    };

    // The credential of a cached client may have been revoked since it was created.
    gateway.backend.check(&credential)?;
    Ok(User { client, session, gateway: Arc::clone(gateway), credential })
}

/// Looks up a valid session or link.
pub(crate) async fn find_session(
    gateway: &Gateway,
    digest: Vec<u8>,
) -> Result<v1::SessionRecord, ApiError> {
    session_in(gateway.read(MEMBER, Request::GetSession(digest)).await?)
}

/// Looks up a session without waiting for an election. If there is no leader, it reads only this
/// member's replica.
async fn last_known_session(
    gateway: &Gateway,
    digest: Vec<u8>,
) -> Result<v1::SessionRecord, ApiError> {
    let confirmed = gateway.backend.read(MEMBER, Request::GetSession(digest.clone())).await;
    session_in(match confirmed.map_err(ApiError::from) {
        Err(outage) if outage.is_temporary() => {
            // This replica may lack a new session, so report the outage and not a refusal then.
            let stored = gateway.backend.read(MEMBER, Request::GetStoredSession(digest)).await;
            stored.map_err(|_| outage)?
        }
        confirmed => confirmed?,
    })
}

/// Returns whether this member can look up sessions now, which takes a leader.
pub(crate) async fn can_authenticate(gateway: &Gateway) -> bool {
    let answer = gateway.backend.read(MEMBER, Request::GetSession(Vec::new())).await;
    !answer.is_err_and(|status| ApiError::from(status).is_temporary())
}

fn session_in(answer: Answer) -> Result<v1::SessionRecord, ApiError> {
    match answer {
        Answer::Session(session) => Ok(session),
        _ => Err(ApiError::internal("the core did not return a session")),
    }
}

/// Returns a client with the rights of the certificate that created a session or link.
pub(crate) fn connect(
    gateway: &Gateway,
    session: &v1::SessionRecord,
) -> Result<(Client, Credential), ApiError> {
    act_for(gateway, &session.user, session.operator, session.issued_ms)
}

/// Returns a client with the rights of a certificate that was issued at `issued_ms`.
pub(crate) fn act_for(
    gateway: &Gateway,
    name: &str,
    is_operator: bool,
    issued_ms: u64,
) -> Result<(Client, Credential), ApiError> {
    let role = if is_operator { LinkRole::Operator } else { LinkRole::User };
    let identity = Identity::new(gateway.backend.ca().cluster(), role, name);
    let credential = Credential {
        identity: identity.map_err(ApiError::internal)?,
        issued: UNIX_EPOCH + Duration::from_millis(issued_ms),
    };
    gateway.backend.check(&credential)?;
    Ok((gateway.client_for(&credential)?, credential))
}

/// Exchanges a scoped token for a certificate, as its holder would. The addresses in the token are
/// ignored, and the reserved name keeps a join token from being used.
async fn enroll(gateway: &Gateway, text: &str) -> Result<(Client, Credential), ApiError> {
    let token = text.split('@').next().and_then(|it| it.parse::<JoinToken>().ok());
    let Some(token) = token.filter(|token| !token.is_secret()) else {
        return Err(refused("the bearer token is neither a session's token nor a scoped token"));
    };

    let members = gateway.backend.members();
    let enrolled = enroll_at_leader(&members, &token, &token.id.to_string()).await;
    let (_, enrolled) = enrolled.map_err(|error| match error {
        EnrollError::Refused(error) if error.may_retry() => {
            ApiError::new(Reason::Unavailable, error.to_string())
        }
        _ => refused("the scoped token has ended or is not of this cluster: ask for a new one"),
    })?;

    let client = gateway.client_with(&enrolled.certificate_pem, &enrolled.key_pem)?;
    let peer =
        Peer { not_before: Some(client.session().store().info().not_before), ..Peer::default() };
    let issued = peer.issued_at().unwrap_or(UNIX_EPOCH);
    Ok((client, Credential { identity: enrolled.identity, issued }))
}

fn refused(message: &str) -> ApiError {
    ApiError::new(Reason::NotLoggedIn, message)
}

impl User {
    /// Counts a stream or a command. Those of scoped tokens count for the tokens' user.
    pub(crate) async fn take_slot(&self) -> Result<Slot, ApiError> {
        let inventory = self.inventory().await?;
        self.gateway.slots.take(&inventory.user.name)
    }

    /// Returns the nodes and the user's sandboxes.
    pub(crate) async fn inventory(&self) -> Result<Box<Inventory>, ApiError> {
        let is_operator = self.credential.identity.role() == LinkRole::Operator;
        let role = if is_operator { Role::Operator } else { Role::User };
        let caller = Caller { role, name: self.credential.identity.name().to_owned() };
        let answer = self.gateway.read(caller, Request::GetInventory).await?;
        // The read may have waited for the entry that revokes the user.
        self.gateway.backend.check(&self.credential)?;
        match answer {
            Answer::Inventory(inventory) => Ok(inventory),
            _ => Err(ApiError::internal("the core did not return an inventory")),
        }
    }

    /// Runs a scan of the user's inventory on another thread.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce(&Inventory) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let inventory = self.inventory().await?;
        self.gateway.scan(move || scan(&inventory)).await
    }

    /// Fails if the user's session has ended since the request began.
    pub(crate) async fn check_session(&self) -> Result<(), ApiError> {
        if let Some(session) = &self.session {
            find_session(&self.gateway, session.secret_sha256.clone()).await?;
        }
        Ok(self.gateway.backend.check(&self.credential)?)
    }
}
