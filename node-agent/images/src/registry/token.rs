//! Fetches bearer tokens from a registry's token service, following Docker's token specification
//! and, for identity tokens, its OAuth2 variant.

use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use reqwest::{Method, Request, StatusCode, Url};
use serde::Deserialize;

use super::credentials::Credentials;
use super::error::PullError;
use super::retry::RetryPolicy;
use super::session::basic;
use super::transport::{Transport, display_host, read};

/// Maximum size of a token response.
const ANSWER_MAX: u64 = 256 << 10;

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
    /// The service requires credentials, or rejected the given ones.
    Unauthorized,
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
    let protocol = |why: &str| PullError::Protocol { host: registry.to_owned(), why: why.into() };
    let realm: Url =
        wanted.realm.parse().map_err(|_| protocol("token realm is not a valid URL"))?;
    match realm.scheme() {
        "https" => {}
        "http" if wanted.plain => {}
        _ => return Err(protocol("token realm is not an https URL").into()),
    }
    let host = display_host(&realm);
    let response = transport.send(request(realm, wanted)?).await?;
    match response.status() {
        status if status.is_success() => {}
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => {
            return Err(TokenError::Unauthorized);
        }
        status => {
            let (what, said) = ("a token".into(), String::new());
            let status = status.as_u16();
            return Err(PullError::Status { host, status, what, said }.into());
        }
    }
    let bytes = read(response, ANSWER_MAX, retry.document, "the token").await?;
    Ok(header(&bytes).ok_or_else(|| protocol("token service returned no token"))?)
}

/// Parses a token response into an `Authorization` header value.
fn header(bytes: &[u8]) -> Option<HeaderValue> {
    let answer: TokenResponse = serde_json::from_slice(bytes).ok()?;
    let token = answer.token.filter(|token| !token.is_empty()).or(answer.access_token)?;
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

fn request(mut realm: Url, wanted: &TokenRequest<'_>) -> Result<Request, PullError> {
    let mut fields = Vec::new();
    fields.extend(wanted.service.map(|service| ("service", service)));
    let Some(Credentials::Identity(token)) = wanted.credentials else {
        fields.extend(wanted.scopes.iter().map(|scope| ("scope", *scope)));
        realm.query_pairs_mut().extend_pairs(fields);
        let mut request = Request::new(Method::GET, realm);
        if let Some(Credentials::Basic { username, password }) = wanted.credentials {
            request.headers_mut().insert(AUTHORIZATION, basic(username, password));
        }
        return Ok(request);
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
    Ok(request)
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
