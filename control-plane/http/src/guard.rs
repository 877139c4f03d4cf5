//! The middleware around all routes: refuses cross-site and oversized requests, and adds security
//! headers to responses.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use towline_sdk::{Reason, human};
use url::Url;

use crate::config::is_loopback;
use crate::error::ApiError;

/// Maximum size of a request's body.
const BODY_MAX: usize = 256 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of characters of a parser's message, which may quote the request.
const MESSAGE_MAX: usize = 400;

/// The headers of every response that does not set its own.
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", towline_console::CONTENT_SECURITY_POLICY),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// The names under which the server may be addressed.
#[derive(Debug)]
pub(crate) struct Site {
    /// The configured origin.
    pub(crate) url: String,
    pub(crate) tls: bool,
}

impl Site {
    fn check(&self, headers: &HeaderMap, is_api: bool) -> Result<(), &'static str> {
        let host = header_text(headers, "host").unwrap_or_default();
        let own = format!("{}://{host}", if self.tls { "https" } else { "http" });
        // With TLS, the certificate keeps other names from being pointed at this server.
        let is_known = self.tls
            || self.url.split_once("://").is_some_and(|(_, it)| it.eq_ignore_ascii_case(host))
            || Url::parse(&own).is_ok_and(|url| is_loopback(&url));
        if !is_known {
            return Err("this server is not known under that host name: set it in http.url");
        }

        let is_foreign = header_text(headers, "origin")
            .is_some_and(|origin| origin != own && origin != self.url)
            || header_text(headers, "sec-fetch-site")
                .is_some_and(|site| !matches!(site, "same-origin" | "none"));
        if is_api && is_foreign {
            return Err("cross-site requests are refused");
        }
        Ok(())
    }
}

/// Returns a header's value. One that is not text counts as present and empty.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

pub(crate) async fn guard(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let mut response = match admit(&site, request).await {
        Ok(request) => explain(next.run(request).await).await,
        Err(error) => error.into_response(),
    };
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Checks a request, and reads its body.
async fn admit(site: &Site, request: Request) -> Result<Request, ApiError> {
    let (mut parts, body) = request.into_parts();
    // Other sites may link to the console's pages, which contain no data.
    let is_api = parts.uri.path().starts_with("/api/");
    site.check(&parts.headers, is_api).map_err(|text| ApiError::new(Reason::Forbidden, text))?;

    let Ok(body) = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, BODY_MAX)).await else {
        let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
        return Err(ApiError::invalid(message).with_status(StatusCode::REQUEST_TIMEOUT));
    };
    let body = body.map_err(|_| {
        ApiError::invalid(format!("the body is larger than {} KiB", BODY_MAX >> 10))
            .with_status(StatusCode::PAYLOAD_TOO_LARGE)
    })?;

    if body.is_empty() {
        parts.headers.remove(header::CONTENT_TYPE);
    }
    // Windows tools start a file with a byte order mark.
    let start = if body.starts_with("\u{feff}".as_bytes()) { 3 } else { 0 };
    Ok(Request::from_parts(parts, Body::from(body.slice(start..))))
}

/// Turns the plain-text rejections of axum's router and extractors into JSON errors.
async fn explain(response: Response) -> Response {
    let status = response.status();
    let kind = response.headers().get(header::CONTENT_TYPE);
    if !status.is_client_error() || kind.is_some_and(|it| !it.as_bytes().starts_with(b"text/plain"))
    {
        return response;
    }

    let text = to_bytes(response.into_body(), 2 * BODY_MAX).await.unwrap_or_default();
    let message = if text.is_empty() {
        status.canonical_reason().unwrap_or_default().to_lowercase()
    } else {
        human::shortened(&String::from_utf8_lossy(&text), MESSAGE_MAX)
    };
    let status = match status {
        StatusCode::UNPROCESSABLE_ENTITY => StatusCode::BAD_REQUEST,
        status => status,
    };
    ApiError::invalid(message).with_status(status).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(is_api: bool, headers: &[(&'static str, &'static str)]) -> bool {
        let site = Site { url: "https://towline.example".into(), tls: false };
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, HeaderValue::from_static(value));
        }
        site.check(&map, is_api).is_ok()
    }

    #[test]
    fn only_loopback_and_the_configured_host_are_served() {
        for host in ["towline.example", "localhost:9000", "127.0.0.1:80", "[::1]:1"] {
            assert!(accepts(true, &[("host", host)]), "{host}");
        }
        for host in ["other.example", "localhost.other.example", "127.0.0.1.example", ""] {
            assert!(!accepts(false, &[("host", host)]), "{host}");
        }
    }

    #[test]
    fn other_sites_may_link_to_pages_but_not_call_the_api() {
        let host = ("host", "127.0.0.1:80");
        assert!(accepts(true, &[host, ("origin", "http://127.0.0.1:80")]));
        assert!(accepts(true, &[host, ("origin", "https://towline.example")]));
        let foreign = [
            ("origin", "http://127.0.0.1:3000"),
            ("origin", "null"),
            ("sec-fetch-site", "same-site"),
            ("sec-fetch-site", "cross-site"),
        ];
        for header in foreign {
            assert!(!accepts(true, &[host, header]) && accepts(false, &[host, header]));
        }
    }
}
