//! The calls to the identity provider: discovery, the code exchange and the user's claims.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim, CoreProviderMetadata,
};
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret,
    CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce,
    OAuth2TokenResponse as _, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope,
    TokenResponse as _, UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;
use towline_rpc::config_file;
use towline_sdk::human;
use url::Url;

use super::claims::{Claims, is_complete, merge};
use super::config::{OidcConfig, OidcConfigError};
use super::fetch::{FETCH_TIMEOUT, Fetcher};
use super::flow::Flow;
use crate::config::is_loopback;

/// Time for which the provider's endpoints and keys are reused.
const METADATA_LIFE: Duration = Duration::from_secs(60);

/// A client whose endpoints come from discovery.
type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

/// A failed step of a sign-on. Anybody can cause one, so only the member's log has the cause.
#[derive(Debug, thiserror::Error)]
#[error("could not {0}: try again, or ask an operator to read the member's log")]
pub(super) struct ProviderError(&'static str);

/// Returns a function that logs the cause of a failed step.
fn failed<E: Error>(step: &'static str) -> impl FnOnce(E) -> ProviderError {
    move |error| {
        let sources = std::iter::successors(error.source(), |&cause| cause.source());
        let causes = sources.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
        let cause = human::printable(&human::shortened(&causes, 500));
        tracing::warn!(step, cause, "single sign-on failed");
        ProviderError(step)
    }
}

/// The claims that OpenID Connect does not define, such as groups.
#[derive(Debug, Serialize, Deserialize)]
struct OtherClaims {
    #[serde(flatten)]
    all: Claims,
}

impl AdditionalClaims for OtherClaims {}

/// The configured identity provider. It is first contacted when somebody signs on.
#[derive(Debug)]
pub struct OidcProvider {
    config: OidcConfig,
    issuer: IssuerUrl,
    secret: Option<ClientSecret>,
    http: Fetcher,
    metadata: Mutex<Option<(Instant, CoreProviderMetadata)>>,
}

impl OidcProvider {
    /// Checks the settings, and reads the files that they name.
    pub fn open(config: OidcConfig) -> Result<Self, OidcConfigError> {
        config.check()?;
        let issuer = IssuerUrl::new(config.issuer.clone()).map_err(|_| OidcConfigError::Issuer)?;
        let secret = config.client_secret_file.as_deref().map(read_secret).transpose();
        let secret =
            secret.map_err(|reason| OidcConfigError::File { key: "client_secret_file", reason })?;
        let http = Fetcher::new(config.ca_file.as_deref(), is_loopback(issuer.url()))
            .map_err(|reason| OidcConfigError::File { key: "ca_file", reason })?;
        Ok(Self { config, issuer, secret, http, metadata: Mutex::default() })
    }

    pub(super) fn config(&self) -> &OidcConfig {
        &self.config
    }

    /// Returns the provider's page for a new flow.
    pub(super) async fn authorize_url(
        &self,
        callback: &str,
        flow: &Flow,
    ) -> Result<Url, ProviderError> {
        let client = self.client(callback).await?;
        let state = CsrfToken::new(flow.state.clone());
        let nonce = Nonce::new(flow.nonce.clone());
        let verifier = PkceCodeVerifier::new(flow.verifier.clone());
        let (url, ..) = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, || state, || nonce)
            .add_scopes(self.config.scopes.iter().cloned().map(Scope::new))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier))
            .url();
        Ok(url)
    }

    /// Redeems an authorization code, and returns the verified claims.
    pub(super) async fn claims(
        &self,
        callback: &str,
        flow: &Flow,
        code: String,
    ) -> Result<Claims, ProviderError> {
        const REDEEM: &str = "redeem the identity provider's code";
        const VERIFY: &str = "verify the identity provider's ID token";
        const TRUST: &str = "accept the ID token's audiences under oidc.trusted_audiences";
        const READ: &str = "read the user's claims from the identity provider";

        let client = self.client(callback).await?;
        let exchange =
            client.exchange_code(AuthorizationCode::new(code)).map_err(failed(REDEEM))?;
        let exchange = exchange.set_pkce_verifier(PkceCodeVerifier::new(flow.verifier.clone()));
        let tokens = exchange.request_async(&self.http).await.map_err(failed(REDEEM))?;

        let id_token = tokens.id_token().ok_or(ProviderError(VERIFY))?;
        let verifier = client.id_token_verifier().set_other_audience_verifier_fn(|audience| {
            self.config.trusted_audiences.contains(audience)
        });
        let verified = match id_token.claims(&verifier, &Nonce::new(flow.nonce.clone())) {
            Err(error @ ClaimsVerificationError::InvalidAudience(_)) => Err(failed(TRUST)(error)),
            other => other.map_err(failed(VERIFY)),
        }?;
        // A token with several audiences may have been issued to one of the others.
        if verified.audiences().len() > 1
            && let Some(party) = verified.authorized_party()
            && **party != self.config.client_id
        {
            let cause = format!("the token was issued to the client `{}`", **party);
            return Err(failed(VERIFY)(ClaimsVerificationError::InvalidAudience(cause)));
        }

        let subject = verified.subject().clone();
        let mut claims = payload(&id_token.to_string()).ok_or(ProviderError(VERIFY))?;
        if is_complete(&self.config, &claims) || client.user_info_url().is_none() {
            return Ok(claims);
        }

        // Some providers give the user's name or groups only at the userinfo endpoint.
        let request = client.user_info(tokens.access_token().clone(), Some(subject));
        let request = request.map_err(failed(READ))?;
        let more: UserInfoClaims<OtherClaims, CoreGenderClaim> =
            request.request_async(&self.http).await.map_err(failed(READ))?;
        if let Value::Object(more) = serde_json::to_value(more).map_err(failed(READ))? {
            merge(&mut claims, more);
        }
        Ok(claims)
    }

    async fn client(&self, callback: &str) -> Result<Client, ProviderError> {
        const DISCOVER: &str = "reach the identity provider";
        let metadata = tokio::time::timeout(FETCH_TIMEOUT, self.metadata(DISCOVER)).await;
        let metadata = metadata.map_err(failed(DISCOVER))??;

        let methods = metadata.token_endpoint_auth_methods_supported();
        let has_basic_auth =
            methods.is_none_or(|it| it.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let auth_type = if has_basic_auth { AuthType::BasicAuth } else { AuthType::RequestBody };

        let callback = RedirectUrl::new(callback.to_owned()).map_err(failed(DISCOVER))?;
        let id = ClientId::new(self.config.client_id.clone());
        let client = CoreClient::from_provider_metadata(metadata, id, self.secret.clone());
        Ok(client.set_redirect_uri(callback).set_auth_type(auth_type))
    }

    /// Returns the provider's endpoints and keys. One request for them is in flight at a time.
    async fn metadata(&self, step: &'static str) -> Result<CoreProviderMetadata, ProviderError> {
        let mut cached = self.metadata.lock().await;
        if let Some((_, metadata)) = cached.as_ref().filter(|(at, _)| at.elapsed() < METADATA_LIFE)
        {
            return Ok(metadata.clone());
        }
        let discovered =
            CoreProviderMetadata::discover_async(self.issuer.clone(), &self.http).await;
        let metadata = discovered.map_err(failed(step))?;
        *cached = Some((Instant::now(), metadata.clone()));
        Ok(metadata)
    }
}

/// Returns all claims of a verified JWT, including those that the library's type omits.
fn payload(jwt: &str) -> Option<Claims> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(jwt.split('.').nth(1)?).ok()?).ok()
}

fn read_secret(path: &Path) -> Result<ClientSecret, String> {
    let text = config_file::read(path, config_file::TOKEN_BYTES_MAX)
        .map_err(|error| format!("`{}`: {error}", path.display()))?;
    match text.trim() {
        "" => Err(format!("`{}` is empty", path.display())),
        secret => Ok(ClientSecret::new(secret.to_owned())),
    }
}
