//! Fetches bearer tokens from a registry's token service, following Docker's token specification
//! and, for identity tokens, its OAuth2 variant.

use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, LOCATION};
use reqwest::{Method, Request, Response, StatusCode, Url};
use serde::Deserialize;

use super::credentials::Credentials;
use super::error::PullError;
use super::retry::RetryPolicy;
use super::session::{
    ERROR_BODY_MAX, REDIRECTS_MAX, basic, error_message, resolve_location, retry_after,
};
use super::transport::{Transport, display_host, read};

/// Maximum size of a token response.
const ANSWER_MAX: u64 = 256 << 10;
/// The username that marks a password as an identity token.
const TOKEN_USER: &str = "<token>";

/// Parameters of a token request.
#[derive(Debug)]
pub(crate) struct TokenRequest<'a> {
    pub(crate) realm: &'a str,
    pub(crate) service: Option<&'a str>,
    /// The requested scopes. Never empty.
    pub(crate) scopes: &'a [&'a str],
    pub(crate) credentials: Option<&'a Credentials>,
    /// Whether plain HTTP is allowed, which is the case if the registry itself uses it.
    pub(crate) plain: bool,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// A token request failed.
pub(crate) enum TokenError {
    /// The service requires credentials, or rejected the given ones. Contains its message.
    Unauthorized(String),
    /// Any other failure.
    Failed(PullError),
}

impl From<PullError> for TokenError {
    fn from(error: PullError) -> TokenError {
        TokenError::Failed(error)
    }
}

/// Requests a token and returns it as an `Authorization` header value.
pub(crate) async fn fetch(
    transport: &Transport,
    retry: &RetryPolicy,
    registry: &str,
    wanted: &TokenRequest<'_>,
) -> Result<HeaderValue, TokenError> {
    let realm: Url = wanted
        .realm
        .parse()
        .map_err(|_| PullError::protocol(registry, "token realm is not a valid URL"))?;
    match realm.scheme() {
        "https" => {}
        "http" if wanted.plain => {}
        _ => return Err(PullError::protocol(registry, "token realm is not an https URL").into()),
    }

    let mut response = follow(transport, request(realm.clone(), wanted), wanted.plain).await?;
    if let (404 | 405, Some(Credentials::Identity(token))) =
        (response.status().as_u16(), wanted.credentials)
    {
        // The service does not support OAuth2. Send the identity token as a password instead.
        let login = Credentials::Basic { username: TOKEN_USER.into(), password: token.clone() };
        let by_get = request(realm, &TokenRequest { credentials: Some(&login), ..*wanted });
        response = follow(transport, by_get, wanted.plain).await?;
    }

    if !response.status().is_success() {
        return Err(error_for(response, retry, wanted.credentials).await);
    }
    let bytes = read(response, ANSWER_MAX, retry.document, "the token").await?;
    Ok(header(&bytes)
        .ok_or_else(|| PullError::protocol(registry, "token service returned no token"))?)
}

/// Sends a request and follows redirects. Credentials are sent only to the realm's origin.
async fn follow(
    transport: &Transport,
    mut request: Request,
    plain: bool,
) -> Result<Response, PullError> {
    let host = display_host(request.url());
    for _ in 0..=REDIRECTS_MAX {
        let repeat = request.try_clone();
        let response = transport.send(request).await?;
        let (301 | 302 | 303 | 307 | 308, Some(location)) =
            (response.status().as_u16(), response.headers().get(LOCATION))
        else {
            return Ok(response);
        };

        let to = resolve_location(response.url(), location, plain)
            .map_err(|what| PullError::protocol(&host, format!("token redirect {what}")))?;
        request = match repeat.filter(|repeat| repeat.url().origin() == to.origin()) {
            Some(mut repeat) => {
                *repeat.url_mut() = to;
                repeat
            }
            None => Request::new(Method::GET, to),
        };
    }
    Err(PullError::protocol(&host, "too many redirects"))
}

async fn error_for(
    response: Response,
    retry: &RetryPolicy,
    credentials: Option<&Credentials>,
) -> TokenError {
    let host = display_host(response.url());
    let status = response.status();
    let retry_after = retry_after(response.headers());
    let body = read(response, ERROR_BODY_MAX, retry.read, "error response").await;
    let body = body.unwrap_or_default();

    // A service may quote the secret that it rejects. Its message must then not reach the user.
    let secret = credentials.map(|credentials| match credentials {
        Credentials::Basic { password: secret, .. } | Credentials::Identity(secret) => secret,
    });
    let has_secret = secret.is_some_and(|s| String::from_utf8_lossy(&body).contains(s.as_str()));
    let said = if has_secret { String::new() } else { error_message(&body) };

    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => {
            TokenError::Unauthorized(said)
        }
        StatusCode::TOO_MANY_REQUESTS => PullError::TooMany { host, retry_after, said }.into(),
        _ => {
            PullError::Status { host, status: status.as_u16(), what: "a token".into(), said }.into()
        }
    }
}

/// Parses a token response into an `Authorization` header value.
fn header(bytes: &[u8]) -> Option<HeaderValue> {
    let answer: TokenResponse = serde_json::from_slice(bytes).ok()?;
    let token = answer.token.filter(|token| !token.is_empty()).or(answer.access_token)?;
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Builds a token request: a GET, or for an identity token the POST of OAuth2.
fn request(mut realm: Url, wanted: &TokenRequest<'_>) -> Request {
    let mut fields = Vec::new();
    fields.extend(wanted.service.map(|service| ("service", service)));
    let Some(Credentials::Identity(token)) = wanted.credentials else {
        fields.extend(wanted.scopes.iter().map(|scope| ("scope", *scope)));
        realm.query_pairs_mut().extend_pairs(fields);
        let mut request = Request::new(Method::GET, realm);
        if let Some(Credentials::Basic { username, password }) = wanted.credentials {
            request.headers_mut().insert(AUTHORIZATION, basic(username, password));
        }
        return request;
    };

    let scopes = wanted.scopes.join(" ");
    fields.extend([
        ("scope", &scopes[..]),
        ("grant_type", "refresh_token"),
        ("client_id", "towline"),
        ("refresh_token", token),
    ]);

    let form = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    let mut request = Request::new(Method::POST, realm);
    let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, kind);
    *request.body_mut() = Some(form.into());
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_token_and_access_token_fields() {
        let shown = |text: &str| header(text.as_bytes()).map(|h| h.to_str().unwrap().to_owned());
        assert_eq!(shown(r#"{"token":"a","access_token":"b"}"#).as_deref(), Some("Bearer a"));
        assert_eq!(shown(r#"{"token":"","access_token":"b"}"#).as_deref(), Some("Bearer b"));
        for bad in ["{}", "[]", "", r#"{"token":"a\nb"}"#, r#"{"token":1}"#] {
            assert_eq!(shown(bad), None, "{bad}");
        }
    }
}
