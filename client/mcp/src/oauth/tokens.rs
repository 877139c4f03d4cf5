//! Supplies, refreshes and revokes the tokens of a sign-in.
//!
//! The SDK can refresh only after it has discovered the server again, or else it misspells the
//! resource. A refresh therefore uses the SDK's OAuth library directly, with what the sign-in stored.

use std::collections::VecDeque;
use std::sync::Arc;

use oauth2::basic::{BasicClient, BasicErrorResponseType, BasicTokenResponse};
use oauth2::{
    AccessToken, AuthType, ClientId, ClientSecret, RefreshToken, RequestTokenError, RevocationUrl,
    StandardRevocableToken, TokenUrl,
};
use tokio::sync::Mutex;
use towline_sdk::human;

use super::http::Http;
use super::store::{Client, SignIn, SignIns, Token};
use super::{OAuthError, with_causes};

/// Maximum number of scopes that are remembered for the next sign-in.
const MISSING_SCOPES_MAX: usize = 64;
/// Maximum length in bytes of such a scope.
const SCOPE_MAX: usize = 2048;
/// Number of the latest access tokens that are masked. A stream of events outlasts its own token.
const MASKED_MAX: usize = 4;
/// The text that replaces a token in a server's answer.
const MASK: &str = "********";

/// The source of access tokens for one sign-in. It reads each anew, so a sign-out applies at once.
#[derive(Clone)]
pub(crate) struct Tokens {
    store: SignIns,
    server: String,
    url: String,
    signed_in_ms: u64,
    /// Held while this process refreshes.
    refreshing: Arc<Mutex<()>>,
    /// The access tokens that were handed out, the latest first.
    masked: Arc<parking_lot::Mutex<VecDeque<String>>>,
}

impl Tokens {
    pub(crate) fn new(store: SignIns, server: &str, url: &str, signed_in_ms: u64) -> Self {
        Self {
            store,
            server: server.to_owned(),
            url: url.to_owned(),
            signed_in_ms,
            refreshing: Arc::default(),
            masked: Arc::default(),
        }
    }

    /// Hides the tokens that a server repeats by accident, also where its JSON escapes the slashes.
    pub(crate) fn mask(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for token in self.masked.lock().iter() {
            text = text.replace(token, MASK).replace(&token.replace('/', "\\/"), MASK);
        }
        text
    }

    /// Returns an access token, and masks it from now on.
    fn hand_out(&self, token: String) -> String {
        let mut masked = self.masked.lock();
        if !token.is_empty() && !masked.contains(&token) {
            masked.push_front(token.clone());
            masked.truncate(MASKED_MAX);
        }
        token
    }

    fn read(&self) -> Result<SignIn, OAuthError> {
        // A later sign-in under the same name may be for another address or account.
        let stored = self.store.read(&self.server)?;
        let own = stored.filter(|it| it.url == self.url && it.signed_in_ms == self.signed_in_ms);
        own.ok_or_else(|| OAuthError::NotSignedIn(self.server.clone()))
    }

    /// Returns the access token as it is stored, even if it has expired.
    pub(crate) fn stored(&self) -> Result<String, OAuthError> {
        Ok(self.read()?.token.access)
    }

    /// Returns the access token, after refreshing it if it is about to expire.
    pub(crate) async fn current(&self) -> Result<String, OAuthError> {
        let token = self.read()?.token;
        let access = self.hand_out(token.access.clone());
        if !token.is_due(human::now_ms()) {
            return Ok(access);
        }

        match self.replace(&access).await {
            Err(OAuthError::Refresh(_)) if !token.has_expired(human::now_ms()) => Ok(access),
            replaced => replaced,
        }
    }

    /// Returns the successor of an access token that is due or was rejected.
    pub(crate) async fn replace(&self, outdated: &str) -> Result<String, OAuthError> {
        // Once the request is sent, only its response has a valid refresh token. The refresh runs as
        // a task, so that a cancelled call cannot keep that from being stored.
        let refreshing = Arc::clone(&self.refreshing).lock_owned().await;
        let tokens = self.clone();
        let outdated = outdated.to_owned();
        let task = tokio::spawn(async move {
            let _refreshing = refreshing;
            tokens.refresh(&outdated).await
        });
        let successor = task.await.map_err(OAuthError::protocol)??;
        Ok(self.hand_out(successor))
    }

    /// Waits until a refresh that this process has begun is stored.
    pub(crate) async fn settle(&self) {
        drop(self.refreshing.lock().await);
    }

    async fn refresh(&self, outdated: &str) -> Result<String, OAuthError> {
        // Another gateway may have refreshed the token while this one waited for the lock.
        let lock = self.store.lock(&self.server).await?;
        let mut sign_in = self.read()?;
        if sign_in.token.access != outdated {
            return Ok(sign_in.token.access);
        }

        let Some(response) = request_refresh(&sign_in).await? else {
            sign_in.token.refresh = None;
            sign_in.token.expires_ms = Some(0);
            lock.write(&sign_in)?;
            return Err(OAuthError::Expired(self.server.clone()));
        };

        // A server that does not rotate its refresh tokens sends no new one.
        let token = Token::new(&response, human::now_ms());
        sign_in.token = Token { refresh: token.refresh.or(sign_in.token.refresh), ..token };
        lock.write(&sign_in)?;
        Ok(sign_in.token.access)
    }

    /// Remembers the scopes that the server asks for, so that the next sign-in requests them.
    pub(crate) async fn note_missing(&self, scopes: &str) -> Result<(), OAuthError> {
        let lock = self.store.lock(&self.server).await?;
        let mut sign_in = self.read()?;

        let missing = &mut sign_in.missing_scopes;
        for scope in scopes.split_whitespace().filter(|scope| scope.len() <= SCOPE_MAX) {
            if missing.len() < MISSING_SCOPES_MAX && !missing.iter().any(|known| known == scope) {
                missing.push(scope.to_owned());
            }
        }
        lock.write(&sign_in)
    }
}

/// Exchanges the refresh token. Returns nothing if the sign-in can no longer be refreshed.
async fn request_refresh(sign_in: &SignIn) -> Result<Option<BasicTokenResponse>, OAuthError> {
    let Some(token) = sign_in.token.refresh.clone().map(RefreshToken::new) else { return Ok(None) };
    let endpoint = TokenUrl::new(sign_in.client.token_endpoint.clone());
    let client = client(&sign_in.client).set_token_uri(endpoint.map_err(OAuthError::protocol)?);
    let http = http(sign_in).await?;

    let request = client.exchange_refresh_token(&token);
    match request.add_extra_param("resource", &sign_in.resource).request_async(&http).await {
        Ok(response) => Ok(Some(response)),
        // Some servers quote the token in an error's description, so only its code is shown.
        Err(RequestTokenError::ServerResponse(refusal)) => match refusal.error() {
            BasicErrorResponseType::InvalidGrant
            | BasicErrorResponseType::InvalidClient
            | BasicErrorResponseType::UnauthorizedClient => Ok(None),
            code => Err(OAuthError::Refresh(human::excerpt(code.as_ref()))),
        },
        Err(RequestTokenError::Parse(..)) => {
            Err(OAuthError::Refresh("the response is not a token".into()))
        }
        Err(error) => Err(OAuthError::Refresh(with_causes(&error))),
    }
}

fn client(stored: &Client) -> BasicClient {
    let method = if stored.posts_secret { AuthType::RequestBody } else { AuthType::BasicAuth };
    let client = BasicClient::new(ClientId::new(stored.id.clone())).set_auth_type(method);
    match &stored.secret {
        Some(secret) => client.set_client_secret(ClientSecret::new(secret.clone())),
        None => client,
    }
}

async fn http(sign_in: &SignIn) -> Result<Http, OAuthError> {
    let url = sign_in.url.parse().map_err(OAuthError::protocol)?;
    Http::new(&url, sign_in.is_private).await.map_err(OAuthError::protocol)
}

/// A sign-in that has been removed from this machine.
#[derive(Debug)]
pub struct SignedOut {
    /// The reason why the authorisation server may still accept its tokens.
    pub unrevoked: Option<OAuthError>,
}

/// Removes a sign-in, and asks its authorisation server to revoke it. Returns nothing if there is none.
pub async fn sign_out(store: &SignIns, server: &str) -> Result<Option<SignedOut>, OAuthError> {
    if !store.servers()?.iter().any(|known| known == server) {
        return Ok(None);
    }

    // The file goes first, so that signing out also works without a network.
    let lock = store.lock(server).await?;
    let stored = store.read(server);
    lock.remove()?;

    Ok(match stored {
        Ok(Some(sign_in)) => Some(SignedOut { unrevoked: revoke(&sign_in).await.err() }),
        Ok(None) => None,
        Err(error) => Some(SignedOut { unrevoked: Some(error) }),
    })
}

async fn revoke(sign_in: &SignIn) -> Result<(), OAuthError> {
    let Some(endpoint) = sign_in.client.revocation_endpoint.clone() else {
        return Err(OAuthError::Protocol("its authorisation server offers no revocation".into()));
    };
    let endpoint = RevocationUrl::new(endpoint).map_err(OAuthError::protocol)?;
    let client = client(&sign_in.client).set_revocation_url(endpoint);
    let http = http(sign_in).await?;

    // Revoking a refresh token also revokes its access tokens.
    let token: StandardRevocableToken = match sign_in.token.refresh.clone() {
        Some(token) => RefreshToken::new(token).into(),
        None => AccessToken::new(sign_in.token.access.clone()).into(),
    };
    let request = client.revoke_token(token).map_err(OAuthError::protocol)?;
    request.request_async(&http).await.map_err(OAuthError::protocol)
}
