//! A session with one repository of a registry: scheme selection, authentication, redirects and
//! error mapping.
//!
//! The user's credentials, and tokens obtained with them, are sent only to the registry's own origin
//! (scheme, host and port). A challenge from a redirect's target is answered anonymously.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, LOCATION, RANGE,
    RETRY_AFTER, WWW_AUTHENTICATE,
};
use reqwest::{Method, Request, Response, StatusCode, Url};
use serde::Deserialize;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::Mutex;
use url::Origin;

use super::address_policy::{self, PrivateRegistries};
use super::challenge::{Challenge, challenges};
use super::content::Content;
use super::credentials::Credentials;
use super::error::PullError;
use super::reference::Reference;
use super::retry::RetryPolicy;
use super::token::{self, TokenError, TokenRequest};
use super::transport::{Transport, display_host, is_tls_unsupported, read};

/// Maximum number of redirects per request.
pub(crate) const REDIRECTS_MAX: usize = 5;
/// Maximum size of an error body, and the number of characters quoted from its message.
pub(crate) const ERROR_BODY_MAX: u64 = 16 << 10;
const MESSAGE_MAX: usize = 200;

/// An open session with a registry.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) retry: RetryPolicy,
    transport: Transport,
    registry: String,
    repository: String,
    base: Url,
    credentials: Option<Credentials>,
    /// Scopes to request in tokens. The first is required and the others are optional.
    scopes: Vec<String>,
    /// The `Authorization` header for each request. One task at a time renews it.
    authorization: Mutex<Option<HeaderValue>>,
    /// The anonymous token of the last other origin that required one after a redirect.
    anonymous: Mutex<Option<(Origin, HeaderValue)>>,
}

/// Credentials and policies of a session.
#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) credentials: Option<Credentials>,
    pub(crate) insecure: bool,
    pub(crate) private: &'a PrivateRegistries,
    pub(crate) retry: RetryPolicy,
    /// Scopes in the syntax of Docker's token specification. Never empty.
    pub(crate) scopes: Vec<String>,
}

/// A request with any method.
#[derive(Debug)]
pub(crate) struct RegistryRequest<'a> {
    pub(crate) method: Method,
    pub(crate) url: Url,
    pub(crate) headers: Vec<(HeaderName, String)>,
    pub(crate) body: Body<'a>,
    /// Description of the requested object, for error messages.
    pub(crate) what: &'a str,
}

/// A request body that can be replayed on a retry.
#[derive(Debug)]
pub(crate) enum Body<'a> {
    Empty,
    Bytes(Bytes),
    /// A byte range of a blob.
    Part(&'a Content, Range<u64>),
}

/// A GET request for a document or blob.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Get<'a> {
    /// Path relative to `/v2/REPOSITORY/`.
    pub(crate) path: &'a str,
    /// Accepted media types.
    pub(crate) accept: Option<&'static str>,
    /// Offset of the first requested byte.
    pub(crate) from: u64,
    /// Description of the requested object, for error messages.
    pub(crate) what: &'a str,
}

impl Session {
    /// Opens a session over HTTPS, falling back to plain HTTP if that is allowed and HTTPS fails.
    pub(crate) async fn open(
        reference: &Reference,
        options: Options<'_>,
    ) -> Result<Session, PullError> {
        let Options { credentials, insecure, private, retry, scopes } = options;
        let host = &reference.host;
        let transport = Transport::to(reference, insecure, private, &retry).await?;

        // Without `insecure`, plain HTTP is allowed only to this machine, and only if the name says so
        // itself. A public name that resolves to a loopback address is not enough.
        let is_local = host
            .parse()
            .is_ok_and(|a| address_policy::class(a) == Some(address_policy::Class::Loopback))
            || address_policy::is_local_name(host);
        let allows_plain = insecure || (is_local && transport.is_loopback());

        let mut session = Session {
            retry,
            transport,
            registry: reference.registry.clone(),
            repository: reference.repository.clone(),
            base: base_url("https", reference)?,
            credentials,
            scopes,
            authorization: Mutex::new(None),
            anonymous: Mutex::new(None),
        };

        let mut result = session.ping().await;
        let lacks_https =
            matches!(result, Err(PullError::Unreachable { .. } | PullError::Slow { .. }));
        if allows_plain && lacks_https {
            session.base = base_url("http", reference)?;
            result = session.ping().await;
        }

        match result {
            Ok(()) => {}
            Err(error) if is_tls_unsupported(&error) => {
                let why = "TLS is not supported; `--insecure` allows plain HTTP, which is open to \
                 eavesdropping and tampering";
                return Err(session.protocol(why));
            }
            Err(error) => {
                // The failed ping counts as the first attempt. The retry policy thus decides whether
                // its error is transient, and waits before the second.
                let mut first_error = Some(error);
                let session = &session;
                session
                    .retrying(|| {
                        let first_error = first_error.take();
                        async move {
                            match first_error {
                                Some(error) => Err(error),
                                None => session.ping().await,
                            }
                        }
                    })
                    .await?;
            }
        }
        Ok(session)
    }

    /// Returns the registry's host, for error messages.
    pub(crate) fn host(&self) -> String {
        display_host(&self.base)
    }

    /// Checks the `/v2/` endpoint, and authenticates if it returns a challenge.
    async fn ping(&self) -> Result<(), PullError> {
        let url = self.join("/v2/")?;
        let response = self.transport.send(Request::new(Method::GET, url)).await?;
        match response.status() {
            StatusCode::UNAUTHORIZED => {
                // This endpoint needs no scope. ghcr.io names a placeholder, which is not ours.
                let mut offered = offered(&response);
                for challenge in &mut offered {
                    if let Challenge::Bearer { scope, .. } = challenge {
                        *scope = None;
                    }
                }
                self.authenticate(offered, None).await
            }
            StatusCode::TOO_MANY_REQUESTS => Err(self.error_for(response, "/v2/").await),
            status if status.is_server_error() => Err(self.error_for(response, "/v2/").await),
            // Some registries return 404 for this endpoint but still serve images.
            _ => Ok(()),
        }
    }

    /// Repeats `attempt` until it succeeds, fails permanently or exhausts the retry policy.
    pub(crate) async fn retrying<T, F: Future<Output = Result<T, PullError>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, PullError> {
        let mut failed = 0;
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };

            failed += 1;
            let Some(backoff) =
                error.transient().and_then(|requested| self.retry.backoff(failed, requested))
            else {
                return Err(error);
            };
            tracing::debug!(%error, failed, "registry request failed, retrying");
            tokio::time::sleep(backoff).await;
        }
    }

    /// Requests a document or blob. An unsuccessful status is an error.
    pub(crate) async fn get(&self, get: Get<'_>) -> Result<Response, PullError> {
        let url = self.url(get.path)?;
        let mut headers = Vec::new();
        headers.extend(get.accept.map(|accept| (ACCEPT, accept.to_owned())));
        if get.from > 0 {
            headers.push((RANGE, format!("bytes={}-", get.from)));
        }
        let method = Method::GET;
        let body = Body::Empty;
        self.send_request(&RegistryRequest { method, url, headers, body, what: get.what }).await
    }

    /// Sends a request, authenticating at most once. An unsuccessful status is an error.
    pub(crate) async fn send_request(
        &self,
        spec: &RegistryRequest<'_>,
    ) -> Result<Response, PullError> {
        let mut has_renewed = false;
        loop {
            let authorization = self.authorization.lock().await.clone();
            let response = self.follow(spec, authorization.as_ref()).await?;
            let is_own_origin = same_origin(response.url(), &self.base);
            if response.status() == StatusCode::UNAUTHORIZED && is_own_origin && !has_renewed {
                has_renewed = true;
                self.authenticate(offered(&response), authorization.as_ref()).await?;
                continue;
            }

            if response.status().is_success() {
                return Ok(response);
            }
            return Err(self.error_for(response, spec.what).await);
        }
    }

    /// Sends a request and follows redirects of GET and HEAD. No known registry redirects other
    /// methods.
    async fn follow(
        &self,
        spec: &RegistryRequest<'_>,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, PullError> {
        let mut url = spec.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let can_redirect = matches!(spec.method, Method::GET | Method::HEAD);
            let response = match (same_origin(&url, &self.base), can_redirect) {
                (true, _) => self.send(spec, url.clone(), authorization).await?,
                (false, true) => self.send_anonymously(spec, &url).await?,
                (false, false) => self.send(spec, url.clone(), None).await?,
            };

            match (response.status().as_u16(), response.headers().get(LOCATION)) {
                (301 | 302 | 303 | 307 | 308, Some(location)) if can_redirect => {
                    url = self.resolve_location(&url, location, "redirect location")?;
                }
                _ => return Ok(response),
            }
        }
        Err(self.protocol("too many redirects"))
    }

    /// Sends a request to another origin, with an anonymous token if it is a registry that asks for
    /// one. Gateways and renamed registries redirect to such origins.
    async fn send_anonymously(
        &self,
        spec: &RegistryRequest<'_>,
        url: &Url,
    ) -> Result<Response, PullError> {
        let cached_token = self.anonymous.lock().await.clone();
        let cached_token =
            cached_token.filter(|(origin, _)| *origin == url.origin()).map(|(_, token)| token);
        let response = self.send(spec, url.clone(), cached_token.as_ref()).await?;

        let (StatusCode::UNAUTHORIZED, Some(Challenge::Bearer { realm, service, scope })) =
            (response.status(), offered(&response).into_iter().next())
        else {
            return Ok(response);
        };

        // The repository may have another name there.
        let scopes: Vec<_> = scope.as_ref().unwrap_or(&self.scopes[0]).split(' ').collect();
        let wanted = TokenRequest {
            realm: &realm,
            service: service.as_deref(),
            scopes: &scopes,
            credentials: None,
            plain: self.is_plain(),
        };
        match token::fetch(&self.transport, &self.retry, &display_host(url), &wanted).await {
            Ok(token) => {
                *self.anonymous.lock().await = Some((url.origin(), token.clone()));
                self.send(spec, url.clone(), Some(&token)).await
            }
            Err(TokenError::Unauthorized(_)) => Ok(response),
            Err(TokenError::Failed(error)) => Err(error),
        }
    }

    /// Sends one request. `authorization` must belong to the URL's origin.
    async fn send(
        &self,
        spec: &RegistryRequest<'_>,
        url: Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, PullError> {
        let mut request = Request::new(spec.method.clone(), url);
        let headers = request.headers_mut();

        for (name, value) in &spec.headers {
            let value = HeaderValue::try_from(value);
            headers.insert(name, value.map_err(|e| self.protocol(&e.to_string()))?);
        }
        headers.extend(authorization.map(|value| (AUTHORIZATION, value.clone())));

        match &spec.body {
            Body::Empty => {
                if !matches!(spec.method, Method::GET | Method::HEAD) {
                    headers.insert(CONTENT_LENGTH, HeaderValue::from(0));
                }
            }
            Body::Bytes(bytes) => *request.body_mut() = Some(bytes.clone().into()),
            Body::Part(content, range) => {
                let length = range.end - range.start;
                headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
                *request.body_mut() = Some(content.body(range.clone()));
                let upload =
                    self.transport.upload(request, content.bytes_sent(), length, &self.retry);
                return upload.await.map_err(|error| content.classify_error(error, range.start));
            }
        }
        self.transport.send(request).await
    }

    /// Resolves a `Location` header. Plain HTTP is accepted only if the registry itself uses it.
    pub(crate) fn resolve_location(
        &self,
        from: &Url,
        location: &HeaderValue,
        subject: &str,
    ) -> Result<Url, PullError> {
        resolve_location(from, location, self.is_plain())
            .map_err(|what| self.protocol(&format!("{subject} {what}")))
    }

    /// Responds to a challenge. `rejected` is the header that the rejected request had: another task
    /// may have renewed it since.
    async fn authenticate(
        &self,
        offered: Vec<Challenge>,
        rejected: Option<&HeaderValue>,
    ) -> Result<(), PullError> {
        let mut authorization = self.authorization.lock().await;
        if authorization.as_ref() != rejected {
            return Ok(());
        }

        for challenge in offered {
            match (challenge, &self.credentials) {
                (Challenge::Bearer { realm, service, scope }, _) => {
                    match self.token(&realm, service.as_deref(), scope.as_deref()).await {
                        Ok(token) => *authorization = Some(token),
                        Err(TokenError::Unauthorized(said)) => return Err(self.unauthorized(said)),
                        Err(TokenError::Failed(error)) => return Err(error),
                    }
                    return Ok(());
                }
                (Challenge::Basic, Some(Credentials::Basic { username, password })) => {
                    let header = basic(username, password);
                    // The registry has just rejected this very password.
                    if rejected == Some(&header) {
                        break;
                    }
                    *authorization = Some(header);
                    return Ok(());
                }
                (Challenge::Basic, _) => {}
            }
        }
        Err(self.unauthorized(String::new()))
    }

    /// Requests a token for the session's scopes and the scope in the challenge. Some services
    /// grant either all scopes or none, so a refusal is followed by requests for fewer.
    async fn token(
        &self,
        realm: &str,
        service: Option<&str>,
        requested: Option<&str>,
    ) -> Result<HeaderValue, TokenError> {
        // First all scopes, then without our optional ones, then only the required one.
        let own_scopes: Vec<&str> = self.scopes.iter().map(String::as_str).collect();
        let requested = requested.into_iter().flat_map(|requested| requested.split(' '));
        let further: Vec<&str> = requested.filter(|scope| !own_scopes.contains(scope)).collect();
        let all = [&own_scopes[..], &further].concat();
        let required = &own_scopes[..1];
        let mut attempts = vec![all, [required, &further].concat(), required.to_vec()];
        attempts.dedup();

        let credentials = self.credentials.as_ref();
        let plain = self.is_plain();
        let mut said = String::new();
        for scopes in &attempts {
            let wanted = TokenRequest { realm, service, scopes, credentials, plain };
            match token::fetch(&self.transport, &self.retry, &self.registry, &wanted).await {
                Err(TokenError::Unauthorized(message)) => said = message,
                result => return result,
            }
        }

        // A login that has expired must not prevent the pull of a public image. If the image is
        // private, the registry refuses this token, and the error still names the login.
        let is_pull = required[0].ends_with(":pull");
        if is_pull && credentials.is_some() {
            let wanted =
                TokenRequest { realm, service, scopes: required, credentials: None, plain };
            let token = token::fetch(&self.transport, &self.retry, &self.registry, &wanted).await;
            if token.is_ok() {
                return token;
            }
        }
        Err(TokenError::Unauthorized(said))
    }

    fn unauthorized(&self, said: String) -> PullError {
        let with_credentials = self.credentials.is_some();
        PullError::Unauthorized { registry: self.registry.clone(), with_credentials, said }
    }

    /// Converts an unsuccessful response into an error. Messages are quoted only from the
    /// registry's own origin.
    async fn error_for(&self, response: Response, what: &str) -> PullError {
        let host = display_host(response.url());
        let what = what.to_owned();
        let status = response.status();
        let is_own_origin = same_origin(response.url(), &self.base);
        let retry_after = retry_after(response.headers());
        let body = if is_own_origin {
            read(response, ERROR_BODY_MAX, self.retry.read, "error response")
                .await
                .unwrap_or_default()
        } else {
            Vec::new()
        };
        let said = error_message(&body);

        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if is_own_origin => {
                self.unauthorized(said)
            }
            StatusCode::UNAUTHORIZED => {
                let said = format!(
                    ": {} refers to it, but a login is never passed on to another host; use the \
                     image's name at {host}",
                    self.registry
                );
                PullError::Status { host, status: status.as_u16(), what, said }
            }
            StatusCode::NOT_FOUND if is_own_origin => {
                PullError::NotFound { registry: self.registry.clone(), what, said }
            }
            StatusCode::TOO_MANY_REQUESTS => PullError::TooMany { host, retry_after, said },
            status => PullError::Status { host, status: status.as_u16(), what, said },
        }
    }

    fn is_plain(&self) -> bool {
        self.base.scheme() == "http"
    }

    /// Returns the URL of a path relative to `/v2/REPOSITORY/`.
    pub(crate) fn url(&self, path: &str) -> Result<Url, PullError> {
        self.join(&format!("/v2/{}/{path}", self.repository))
    }

    fn join(&self, path: &str) -> Result<Url, PullError> {
        self.base.join(path).map_err(|error| self.protocol(&error.to_string()))
    }

    pub(crate) fn protocol(&self, why: &str) -> PullError {
        PullError::protocol(&self.host(), why)
    }
}

/// Returns the URL of a registry's root.
fn base_url(scheme: &str, reference: &Reference) -> Result<Url, PullError> {
    let host = &reference.host;
    let port = reference.port.map_or_else(String::new, |port| format!(":{port}"));
    let url = format!("{scheme}://{host}{port}/").parse::<Url>();
    url.map_err(|error| PullError::protocol(host, error.to_string()))
}

/// Returns the `Authorization` header value for Basic authentication.
pub(crate) fn basic(username: &str, password: &str) -> HeaderValue {
    let encoded = STANDARD.encode(format!("{username}:{password}"));
    // Base64 is always a valid header value.
    let mut header = HeaderValue::try_from(format!("Basic {encoded}"))
        .unwrap_or_else(|_| HeaderValue::from_static("Basic"));
    header.set_sensitive(true);
    header
}

/// Returns the supported challenges of a response.
fn offered(response: &Response) -> Vec<Challenge> {
    let headers = response.headers().get_all(WWW_AUTHENTICATE).iter();
    headers.filter_map(|header| header.to_str().ok()).flat_map(challenges).collect()
}

/// Resolves a `Location` header, accepting plain HTTP only if `plain`.
pub(crate) fn resolve_location(
    from: &Url,
    location: &HeaderValue,
    plain: bool,
) -> Result<Url, LocationError> {
    let location = location.to_str().map_err(|_| LocationError::Invalid)?;
    let mut to = from.join(location).map_err(|_| LocationError::Invalid)?;
    match to.scheme() {
        "https" => {}
        "http" if plain => {}
        _ => return Err(LocationError::NotHttps),
    }

    // Strip user info from the URL, or it would be sent as credentials.
    let cleared = to.set_username("").and_then(|()| to.set_password(None));
    cleared.map_err(|()| LocationError::Invalid)?;
    Ok(to)
}

/// A `Location` header that cannot be followed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocationError {
    #[error("is not a valid URL")]
    Invalid,
    #[error("is not an https URL")]
    NotHttps,
}

fn same_origin(a: &Url, b: &Url) -> bool {
    a.origin() == b.origin()
}

/// Parses `Retry-After` as seconds. The date form is ignored.
pub(crate) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.trim().parse().ok().map(Duration::from_secs)
}

/// Formats the message in a registry's or token service's error body as ` (message)`, truncated
/// and without control characters.
pub(crate) fn error_message(bytes: &[u8]) -> String {
    #[derive(Deserialize)]
    struct ErrorBody {
        errors: Option<Vec<Message>>,
        /// The message of Docker Hub's token service, or of an OAuth2 one.
        #[serde(alias = "error_description")]
        details: Option<serde_json::Value>,
    }
    #[derive(Deserialize)]
    struct Message {
        message: String,
    }

    let Ok(body) = serde_json::from_slice::<ErrorBody>(bytes) else { return String::new() };
    let first = body.errors.iter().flatten().next().map(|first| first.message.as_str());
    let message = first.or_else(|| body.details.as_ref()?.as_str()).unwrap_or_default();

    let said: String =
        message.chars().take(MESSAGE_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect();
    if said.trim().is_empty() { String::new() } else { format!(" ({})", said.trim()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_are_truncated_and_sanitised() {
        let said =
            error_message(br#"{"errors":[{"code":"X","message":"no \u001b[31m way","detail":1}]}"#);
        assert_eq!(said, " (no  [31m way)");
        assert_eq!(error_message(b"<html>"), "");
        assert_eq!(error_message(br#"{"errors":[]}"#), "");
        let long = format!(r#"{{"errors":[{{"message":"{}"}}]}}"#, "x".repeat(1000));
        assert!(error_message(long.as_bytes()).len() < 220);
    }

    #[test]
    fn origins_are_scheme_host_and_port() {
        let url = |text: &str| text.parse::<Url>().unwrap();
        assert!(same_origin(&url("https://a/x"), &url("https://a:443/y")));
        for other in ["http://a/x", "https://b/x", "https://a:444/x"] {
            assert!(!same_origin(&url("https://a/x"), &url(other)), "{other}");
        }
    }
}
