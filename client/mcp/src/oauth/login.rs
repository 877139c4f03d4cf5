//! Signs in: discovers the authorisation server, registers a client, and exchanges the code that the
//! browser brings back. The SDK does each step, with PKCE and a resource indicator.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::header::{ACCEPT, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Method, StatusCode};
use rmcp::transport::auth::{
    AuthorizationManager, AuthorizationMetadata, OAuthClientConfig, OAuthTokenResponse,
};
use serde_json::Value;
use tokio::time::{Instant, timeout, timeout_at};
use towline_sdk::human;
use url::Url;

use super::OAuthError;
use super::callback::{Callback, Port};
use super::http::{Http, HttpError};
use super::store::{Client, SignIn, SignIns, Status, Token};
use crate::catalog::{self, CatalogFile, OAuth, parse_url};

/// Timeout for the user to finish in the browser.
pub(super) const BROWSER_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for all requests before that. A server's metadata can name any number of others.
pub(super) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The name under which the authorisation server shows the client.
const CLIENT_NAME: &str = "Towline";
/// The scope for which some authorisation servers issue a refresh token.
const OFFLINE_ACCESS: &str = "offline_access";

/// The parameters with which an authorisation server sends the browser back.
pub struct Answer(BTreeMap<String, String>);

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Answer {
    /// Parses the address to which the browser was sent, if it belongs to the sign-in with `state`.
    pub(super) fn parse(address: &str, state: &str) -> Result<Self, OAuthError> {
        let parameters = parameters(address);
        let has_outcome = parameters.contains_key("code") || parameters.contains_key("error");
        if !has_outcome || parameters.get("state").is_none_or(|own| own != state) {
            return Err(OAuthError::ForeignAnswer);
        }
        Ok(Self(parameters))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn code(&self) -> Result<&str, OAuthError> {
        let Some(error) = self.get("error") else {
            return Ok(self.get("code").unwrap_or_default());
        };
        let mut reason = human::excerpt(error);
        if let Some(description) = self.get("error_description") {
            reason = format!("{reason} ({})", human::excerpt(description));
        }
        Err(OAuthError::Refused(reason))
    }
}

/// Returns the last value of each parameter in the query of an address.
fn parameters(address: &str) -> BTreeMap<String, String> {
    let address = address.trim().split('#').next().unwrap_or_default();
    let query = address.split_once('?').map_or("", |(_, query)| query);
    url::form_urlencoded::parse(query.as_bytes()).into_owned().collect()
}

/// A sign-in that waits for the user's browser.
pub struct Login {
    store: SignIns,
    server: String,
    url: String,
    is_private: bool,
    manager: AuthorizationManager,
    client: Client,
    address: String,
    callback: Callback,
    deadline: Instant,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("server", &self.server).finish_non_exhaustive()
    }
}

impl Login {
    /// Prepares a sign-in to a server of the catalog. An earlier one stays valid until this finishes.
    pub async fn begin(catalog: &CatalogFile, server: &str) -> Result<Self, OAuthError> {
        let entries = catalog.all_definitions().map_err(OAuthError::protocol)?;
        let entry = entries.get(server).ok_or(OAuthError::NoEntry)?;
        let unset = entry.unset_config();
        if !unset.is_empty() {
            return Err(OAuthError::Unconfigured(catalog::set_command(server, &unset)));
        }

        let entry = entry.resolved();
        let url = entry.url.ok_or(OAuthError::NotHttps)?;
        if url.contains("{{") {
            return Err(OAuthError::IncompleteUrl);
        }

        let settings = entry.oauth.unwrap_or_default();
        let preparing = Box::pin(Self::prepare(SignIns::of(catalog), server, url, settings));
        timeout(DISCOVERY_TIMEOUT, preparing).await.map_err(|_| OAuthError::DiscoveryTimeout)?
    }

    async fn prepare(
        store: SignIns,
        server: &str,
        url: String,
        settings: OAuth,
    ) -> Result<Self, OAuthError> {
        let parsed = parse_url(&url).filter(|url| url.scheme() == "https");
        let parsed = parsed.ok_or(OAuthError::NotHttps)?;
        let mut http = Http::new(&parsed, false).await.map_err(OAuthError::protocol)?;
        let is_private = http.locate(&parsed).await.map_err(OAuthError::protocol)?;
        let (mut manager, metadata) = discover(&parsed, Arc::new(http)).await?;

        let earlier = store.read(server).ok().flatten().filter(|earlier| earlier.url == url);
        if let Some(earlier) = &earlier
            && would_leak_secret(&settings, &earlier.client, &metadata)
        {
            let endpoint = metadata.token_endpoint;
            return Err(OAuthError::OtherIssuer { server: server.to_owned(), endpoint });
        }

        let suggested = manager.select_initial_scopes(&[]).await;
        let scopes = scopes(&settings, suggested, earlier.as_ref(), &metadata);
        let scope_names: Vec<&str> = scopes.iter().map(String::as_str).collect();

        let port = Port::bind(settings.redirect_uri.as_deref()).await?;
        let client = register(&mut manager, &metadata, settings, &port.uri, &scope_names).await?;
        let address = manager.get_authorization_url(&scope_names).await;
        let address = address.map_err(OAuthError::protocol)?;

        Ok(Self {
            store,
            server: server.to_owned(),
            url,
            is_private,
            manager,
            client,
            callback: port.serve(parameter(&address, "state")),
            address,
            deadline: Instant::now() + BROWSER_TIMEOUT,
        })
    }

    /// Returns the address that the user opens in a browser.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Waits until a browser on this machine returns. The future may be dropped and made again.
    pub async fn returned(&mut self) -> Result<Answer, OAuthError> {
        let answer = timeout_at(self.deadline, self.callback.answers.recv()).await;
        answer.ok().flatten().ok_or(OAuthError::Timeout)
    }

    /// Reads the address at which a browser on another machine has ended.
    pub fn pasted(&self, address: &str) -> Result<Answer, OAuthError> {
        Answer::parse(address, &parameter(&self.address, "state"))
    }

    /// Exchanges the answer for tokens, and stores them in place of an earlier sign-in.
    pub async fn finish(self, answer: &Answer) -> Result<Status, OAuthError> {
        let state = parameter(&self.address, "state");
        let exchange = self.manager.exchange_code_for_token_with_issuer(
            answer.code()?,
            &state,
            answer.get("iss"),
        );
        let response = exchange.await.map_err(OAuthError::protocol)?;

        let now_ms = human::now_ms();
        let sign_in = SignIn {
            signed_in_ms: now_ms,
            url: self.url,
            resource: parameter(&self.address, "resource"),
            is_private: self.is_private,
            account: account(&response),
            scopes: self.manager.get_current_scopes().await,
            missing_scopes: Vec::new(),
            client: self.client,
            token: Token::new(&response, now_ms),
        };
        self.store.lock(&self.server).await?.write(&sign_in)?;
        Ok(sign_in.status(&self.server))
    }
}

fn parameter(address: &str, name: &str) -> String {
    parameters(address).remove(name).unwrap_or_default()
}

/// Finds the authorisation server of a remote server, and checks the addresses that it names.
async fn discover(
    url: &Url,
    http: Arc<Http>,
) -> Result<(AuthorizationManager, AuthorizationMetadata), OAuthError> {
    // The SDK would ask with GET, which many servers refuse before they look for a token.
    let response = http.send(ping(url)).await.map_err(OAuthError::protocol)?;
    let is_protected = response.status() == StatusCode::UNAUTHORIZED;
    let challenge = response.headers().get(WWW_AUTHENTICATE).and_then(|it| it.to_str().ok());

    let manager = AuthorizationManager::new_with_oauth_http_client(url.clone(), http.clone()).await;
    let mut manager = manager.map_err(OAuthError::protocol)?;
    let found = manager.resolve_metadata_from_challenge(challenge).await;
    let found = found.map_err(OAuthError::protocol)?;
    if !is_protected && !found.source.is_discovered() {
        return Err(OAuthError::NotOffered);
    }

    // The browser opens the first address from this machine too. The second would be checked only
    // after the user had given their consent.
    for endpoint in [&found.metadata.authorization_endpoint, &found.metadata.token_endpoint] {
        let parsed = endpoint.parse().map_err(|_| HttpError::NotHttps(endpoint.clone()));
        http.check(&parsed.map_err(OAuthError::protocol)?).await.map_err(OAuthError::protocol)?;
    }

    manager.set_metadata(found.metadata.clone());
    Ok((manager, found.metadata))
}

/// Returns a request that starts no session.
fn ping(url: &Url) -> reqwest::Request {
    let mut request = reqwest::Request::new(Method::POST, url.clone());
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(ACCEPT, HeaderValue::from_static("application/json, text/event-stream"));
    *request.body_mut() = Some(r#"{"jsonrpc":"2.0","id":0,"method":"ping"}"#.into());
    request
}

/// Returns whether the client's password would go to another address than in the earlier sign-in.
/// The remote server names that address, and could otherwise collect the password for itself.
fn would_leak_secret(settings: &OAuth, earlier: &Client, metadata: &AuthorizationMetadata) -> bool {
    let has_same_secret = earlier.secret.is_some() && settings.client_secret == earlier.secret;
    has_same_secret && metadata.token_endpoint != earlier.token_endpoint
}

/// Returns the scopes to ask for: the entry's, or else all that the server has asked for so far.
fn scopes(
    settings: &OAuth,
    suggested: Vec<String>,
    earlier: Option<&SignIn>,
    metadata: &AuthorizationMetadata,
) -> Vec<String> {
    let mut scopes = settings.scopes.clone();
    if scopes.is_empty() {
        scopes = suggested;
        if let Some(earlier) = earlier {
            scopes.extend(earlier.scopes.iter().chain(&earlier.missing_scopes).cloned());
        }
    }

    // Without any scope the authorisation server applies its default, which this one would replace.
    let is_supported = metadata.scopes_supported.iter().flatten().any(|it| it == OFFLINE_ACCESS);
    if is_supported && !scopes.is_empty() {
        scopes.push(OFFLINE_ACCESS.to_owned());
    }

    scopes.sort();
    scopes.dedup();
    scopes
}

/// Makes the manager use the entry's client, or else a newly registered one.
async fn register(
    manager: &mut AuthorizationManager,
    metadata: &AuthorizationMetadata,
    settings: OAuth,
    redirect_uri: &str,
    scopes: &[&str],
) -> Result<Client, OAuthError> {
    let config = if let Some(id) = settings.client_id {
        let mut config = OAuthClientConfig::new(id, redirect_uri);
        config.client_secret = settings.client_secret;
        manager.configure_client(config.clone()).map_err(OAuthError::protocol)?;
        config
    } else if metadata.registration_endpoint.is_some() {
        match manager.register_client(CLIENT_NAME, redirect_uri, scopes).await {
            Ok(config) => config,
            // Without metadata, the SDK has only guessed the endpoint, as older servers expect.
            Err(_) if metadata.issuer.is_none() => return Err(OAuthError::NoMetadata),
            Err(error) => return Err(OAuthError::protocol(error)),
        }
    } else {
        return Err(OAuthError::NoRegistration);
    };

    let fields = &metadata.additional_fields;
    let methods = fields.get("token_endpoint_auth_methods_supported").and_then(Value::as_array);
    let methods = methods.map(Vec::as_slice).unwrap_or_default();
    Ok(Client {
        issuer: metadata.issuer.clone(),
        token_endpoint: metadata.token_endpoint.clone(),
        revocation_endpoint: fields
            .get("revocation_endpoint")
            .and_then(Value::as_str)
            .map(Into::into),
        id: config.client_id,
        secret: config.client_secret,
        posts_secret: methods.contains(&"client_secret_post".into())
            && !methods.contains(&"client_secret_basic".into()),
    })
}

/// Returns the user's name from an ID token. It is only shown, so its signature is not checked.
fn account(response: &OAuthTokenResponse) -> Option<String> {
    let token = response.extra_fields().0.get("id_token")?.as_str()?;
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let name = ["email", "preferred_username", "sub"].iter().find_map(|key| claims[key].as_str());
    name.map(human::excerpt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_to_this_sign_in_counts() {
        for address in ["", "code", "/callback?code=a", "/?code=a&state=other", "/?state=s"] {
            assert!(Answer::parse(address, "s").is_err(), "{address}");
        }

        let pasted = Answer::parse(" http://127.0.0.1:1/callback?state=s&code=a%2Bb#_=_\n", "s");
        assert_eq!(pasted.unwrap().code().unwrap(), "a+b");
        let refusal = Answer::parse("/callback?error=access_denied&state=s", "s").unwrap();
        assert!(matches!(refusal.code(), Err(OAuthError::Refused(_))));
    }

    #[test]
    fn the_scopes_of_an_entry_replace_those_of_the_server() {
        let mut metadata = AuthorizationMetadata::default();
        metadata.scopes_supported = Some(vec!["admin".into(), OFFLINE_ACCESS.into()]);
        let narrow = OAuth { scopes: vec!["read".into()], ..OAuth::default() };

        assert_eq!(
            scopes(&narrow, vec!["write".into()], None, &metadata),
            [OFFLINE_ACCESS, "read"]
        );
        assert!(scopes(&OAuth::default(), Vec::new(), None, &metadata).is_empty());
    }
}
