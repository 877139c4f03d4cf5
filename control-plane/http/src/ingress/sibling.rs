//! Requests that a page sends to another port of its own sandbox, such as an application's API.
//!
//! The ports of a sandbox share its files and processes, so nothing is gained by isolating them from
//! each other. Each still needs its own token.

use axum::response::{IntoResponse as _, Response};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use towline_proto::shares::parse_host_label;
use towline_sdk::shares::ENVD_PORT;

use super::headers::replace_origin;
use super::refusal::add_own_headers;
use super::target::IngressTarget;

/// Seconds for which a browser may reuse the answer to a preflight.
const PREFLIGHT_MAX_AGE: &str = "600";

/// The preview from which a request comes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sibling {
    origin: String,
    /// The origin that the page would have without the ingress.
    local_origin: String,
}

impl Sibling {
    /// Returns the sender of a request, if it is another preview of the target's sandbox.
    pub(super) fn of(headers: &HeaderMap, target: &IngressTarget) -> Option<Self> {
        let (scheme, own_host) = target.origin.as_deref()?.split_once("://")?;
        let (_, own_domain) = own_host.split_once('.')?;

        // A request for an image, a script or a frame has no `Origin`.
        let url = headers.get(header::ORIGIN).or_else(|| headers.get(header::REFERER))?;
        let rest = url.to_str().ok()?.strip_prefix(scheme)?.strip_prefix("://")?;
        let host = rest.split('/').next()?;
        let (label, domain) = host.split_once('.')?;
        let (sandbox, port) = parse_host_label(label)?;

        let is_other_port = port != target.port && port != ENVD_PORT && !target.is_envd();
        if domain != own_domain || sandbox != target.sandbox || !is_other_port {
            return None;
        }
        let local_origin = format!("http://localhost:{port}");
        Some(Self { origin: format!("{scheme}://{host}"), local_origin })
    }

    /// Answers the request if it is a CORS preflight.
    ///
    /// A preflight has no token, and anybody can forge its `Origin`, so it must neither reach nor
    /// wake the sandbox. The server still decides whether the page may read the real response.
    pub(super) fn answer_preflight(&self, request: &Parts) -> Option<Response> {
        let method = request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
        if request.method != Method::OPTIONS {
            return None;
        }

        let mut headers = HeaderMap::new();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, self.origin.parse().ok()?);
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
        if let Some(names) = request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_MAX_AGE));
        add_own_headers(&mut headers);
        Some((StatusCode::NO_CONTENT, headers).into_response())
    }

    /// Makes a request come from the page's local origin, which a development server allows.
    pub(super) fn rewrite_request(&self, headers: &mut HeaderMap) {
        for name in [header::ORIGIN, header::REFERER] {
            replace_origin(headers, name, &self.origin, &self.local_origin);
        }
    }

    /// Makes a response that names the page's local origin name its preview.
    pub(super) fn rewrite_response(&self, headers: &mut HeaderMap) {
        for name in [header::ACCESS_CONTROL_ALLOW_ORIGIN, header::LOCATION] {
            replace_origin(headers, name, &self.local_origin, &self.origin);
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::SandboxId;
    use towline_proto::shares::host_label;

    use super::*;

    fn origin(sandbox: SandboxId, port: u16) -> String {
        format!("https://{}.s.example:8443", host_label(sandbox, port))
    }

    #[test]
    fn only_another_port_of_the_same_sandbox_is_a_sibling() {
        let sandbox = SandboxId::from_parts(1, [1; 10]);
        let target = IngressTarget { sandbox, port: 80, origin: Some(origin(sandbox, 80)) };
        let page = origin(sandbox, 3000);

        let mut headers = HeaderMap::new();
        headers.insert(header::REFERER, format!("{page}/a").parse().unwrap());
        assert_eq!(Sibling::of(&headers, &target).unwrap().origin, page);

        // `Origin` overrides `Referer`.
        for other in [
            origin(SandboxId::from_parts(2, [2; 10]), 3000),
            origin(sandbox, 80),
            origin(sandbox, ENVD_PORT),
            page.replace("https", "http"),
            page.replace(":8443", ":8444"),
            page.replace(".example", ".example.net"),
            "null".to_owned(),
        ] {
            headers.insert(header::ORIGIN, other.parse().unwrap());
            assert_eq!(Sibling::of(&headers, &target), None, "{other}");
        }
    }
}
