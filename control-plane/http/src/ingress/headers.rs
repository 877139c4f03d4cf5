//! Rewrites the heads of requests and responses.
//!
//! A server in a sandbox sees a request as if a browser had opened `http://localhost:PORT`, which
//! is what development servers accept without configuration. A share may keep the public host name
//! instead. Responses cannot affect other previews, or a proxy in front of the ingress.

use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Version, request, response};

use super::proofs::is_own_cookie;
use super::target::{IngressTarget, PORT_HEADER, SANDBOX_HEADER};

/// The headers that concern only one connection, besides those that `Connection` names.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// The header that tells a server the origin under which clients reach it.
const ORIGIN_HEADER: &str = "x-towline-origin";
const REQUEST_REMOVED: [&str; 5] =
    ["expect", "forwarded", ORIGIN_HEADER, PORT_HEADER, SANDBOX_HEADER];
/// `Clear-Site-Data` clears the cookies of sibling previews too. The last two make a proxy serve
/// one of its own files.
const RESPONSE_REMOVED: [&str; 4] =
    ["alt-svc", "clear-site-data", "x-accel-redirect", "x-sendfile"];

/// Returns whether a request asks for a WebSocket, or a response grants one.
pub(super) fn is_websocket(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The host name that a server in a sandbox receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostName {
    Localhost,
    /// The one that the client has opened.
    Public,
}

/// Prepares a client's request for the sandbox.
pub(super) fn to_sandbox(
    parts: &mut request::Parts,
    target: &IngressTarget,
    name: HostName,
    websocket: bool,
) {
    parts.version = Version::HTTP_11;
    parts.extensions.clear();
    let headers = &mut parts.headers;
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    remove_hop_by_hop(headers, websocket);
    if is_chunked {
        // Without it, the body of a GET would be dropped.
        headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }

    // Frameworks would compare a forwarded host with their allowed hosts, and with `Origin`.
    let forwarded = headers.keys().filter(|name| name.as_str().starts_with("x-forwarded-"));
    let forwarded: Vec<HeaderName> = forwarded.cloned().collect();
    for name in forwarded.iter().map(HeaderName::as_str).chain(REQUEST_REMOVED) {
        headers.remove(name);
    }

    set(headers, header::HOST, &format!("localhost:{}", target.port));
    let Some(origin) = &target.origin else { return };
    set(headers, HeaderName::from_static(ORIGIN_HEADER), origin);
    if name == HostName::Public
        && let Some((scheme, host)) = origin.split_once("://")
    {
        set(headers, header::HOST, host);
        set(headers, HeaderName::from_static("x-forwarded-host"), host);
        set(headers, HeaderName::from_static("x-forwarded-proto"), scheme);
    } else {
        let inner = format!("http://localhost:{}", target.port);
        replace_origin(headers, header::ORIGIN, origin, &inner);
        replace_origin(headers, header::REFERER, origin, &inner);
    }
}

/// Prepares a sandbox's response for the client.
pub(super) fn to_client(parts: &mut response::Parts, target: &IngressTarget, websocket: bool) {
    parts.version = Version::HTTP_11;
    parts.extensions.clear();
    let headers = &mut parts.headers;
    remove_hop_by_hop(headers, websocket);
    for name in RESPONSE_REMOVED {
        headers.remove(name);
    }

    // A response may set cookies only on an origin of its own, and only for that host.
    let cookies: Vec<_> =
        headers.get_all(header::SET_COOKIE).iter().filter_map(host_only).collect();
    headers.remove(header::SET_COOKIE);
    if let Some(origin) = &target.origin {
        headers.extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
        for host in ["localhost", "127.0.0.1"] {
            let inner = format!("http://{host}:{}", target.port);
            replace_origin(headers, header::LOCATION, &inner, origin);
            replace_in_links(headers, &inner, origin);
        }
    }

    // This keeps nginx from buffering a stream.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
}

/// Removes the headers of one hop. The next hop frames the body anew.
fn remove_hop_by_hop(headers: &mut HeaderMap, websocket: bool) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    let lists = headers.get_all(header::CONNECTION).iter();
    let named = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let named: Vec<_> = named.flat_map(|name| HeaderName::from_bytes(name.trim_ascii())).collect();
    for name in named.iter().map(HeaderName::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if websocket {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
}

/// Returns a cookie without its `Domain`, unless it would replace the ingress's own.
fn host_only(cookie: &HeaderValue) -> Option<HeaderValue> {
    let mut pieces = cookie.as_bytes().split(|byte| *byte == b';');
    let pair = pieces.next()?;
    // A browser sends a cookie without a name as just its value, so check the value like a name.
    if pair.split(|byte| *byte == b'=').take(2).any(is_own_cookie) {
        return None;
    }

    let attributes = pieces.filter(|attribute| {
        let name = attribute.split(|byte| *byte == b'=').next().unwrap_or_default();
        !name.trim_ascii().eq_ignore_ascii_case(b"domain")
    });
    let remaining: Vec<&[u8]> = std::iter::once(pair).chain(attributes).collect();
    HeaderValue::from_bytes(&remaining.join(&b';')).ok()
}

/// Replaces the origin of the URL in a header, if it is `from`.
pub(super) fn replace_origin(headers: &mut HeaderMap, name: HeaderName, from: &str, to: &str) {
    let rest = headers.get(&name).and_then(|url| url.to_str().ok()?.strip_prefix(from));
    if let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#'])) {
        let url = format!("{to}{rest}");
        set(headers, name, &url);
    }
}

/// Replaces the origin of each URL in the `Link` headers, if it is `from`.
fn replace_in_links(headers: &mut HeaderMap, from: &str, to: &str) {
    let header::Entry::Occupied(mut links) = headers.entry(header::LINK) else { return };
    for link in links.iter_mut() {
        let Ok(text) = link.to_str() else { continue };
        let replaced = ['/', '?', '#', '>'].iter().fold(text.to_owned(), |text, next| {
            text.replace(&format!("<{from}{next}"), &format!("<{to}{next}"))
        });
        if let Ok(replaced) = HeaderValue::from_str(&replaced) {
            *link = replaced;
        }
    }
}

fn set(headers: &mut HeaderMap, name: HeaderName, text: &str) {
    if let Ok(value) = HeaderValue::from_str(text) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::SandboxId;

    use super::*;

    fn target() -> IngressTarget {
        let origin = Some("https://p.example".into());
        IngressTarget { sandbox: SandboxId::from_parts(1, [1; 10]), port: 80, origin }
    }

    fn map(lines: &[&str]) -> HeaderMap {
        let pairs = lines.iter().filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn forwarded(lines: &[&str]) -> HeaderMap {
        let mut parts = http::Request::new(()).into_parts().0;
        parts.headers = map(lines);
        to_sandbox(&mut parts, &target(), HostName::Localhost, false);
        assert_eq!(parts.headers.remove(header::HOST).unwrap(), "localhost:80");
        assert_eq!(parts.headers.remove(ORIGIN_HEADER).unwrap(), "https://p.example");
        parts.headers
    }

    fn returned(lines: &[&str]) -> HeaderMap {
        let mut parts = http::Response::new(()).into_parts().0;
        parts.headers = map(lines);
        to_client(&mut parts, &target(), false);
        parts.headers.remove("x-accel-buffering");
        parts.headers
    }

    #[test]
    fn only_the_previews_own_origin_becomes_localhost() {
        let own = forwarded(&["origin: https://p.example", "referer: https://p.example/a?b"]);
        assert_eq!(own, map(&["origin: http://localhost:80", "referer: http://localhost:80/a?b"]));
        for other in ["https://p.example.net", "https://p.example:1", "https://q.example", "null"] {
            let line = format!("origin: {other}");
            assert_eq!(forwarded(&[&line]), map(&[&line]));
        }
        let back = returned(&["location: http://localhost:80/a"]);
        assert_eq!(back, map(&["location: https://p.example/a"]));
        let other = ["location: http://localhost:8080/a"];
        assert_eq!(returned(&other), map(&other));
    }

    #[test]
    fn links_lead_to_the_preview() {
        let sent = [
            "link: <http://localhost:80/a>; rel=next, <http://localhost:8080>",
            "link: <http://127.0.0.1:80>",
        ];
        let expected = [
            "link: <https://p.example/a>; rel=next, <http://localhost:8080>",
            "link: <https://p.example>",
        ];
        assert_eq!(returned(&sent), map(&expected));
    }

    #[test]
    fn a_kept_host_name_comes_from_the_ingress_and_not_from_the_client() {
        let mut parts = http::Request::new(()).into_parts().0;
        parts.headers =
            map(&["x-forwarded-host: a", "x-forwarded-port: 1", "origin: https://p.example"]);
        to_sandbox(&mut parts, &target(), HostName::Public, false);
        let expected = [
            "host: p.example",
            "origin: https://p.example",
            "x-forwarded-host: p.example",
            "x-forwarded-proto: https",
            "x-towline-origin: https://p.example",
        ];
        assert_eq!(parts.headers, map(&expected));
    }

    #[test]
    fn a_message_has_one_framing_and_no_headers_of_the_other_hop() {
        let hop = [
            "connection: x-a, Host",
            "connection: X-B",
            "x-a: 1",
            "x-b: 1",
            "x-c: 1",
            "upgrade: h2c",
            "content-length: 3",
            "transfer-encoding: chunked",
        ];
        assert_eq!(forwarded(&hop), map(&["x-c: 1", "transfer-encoding: chunked"]));
        assert_eq!(returned(&hop), map(&["x-c: 1"]));
        assert!(forwarded(&["x-forwarded-host: a", "x-towline-origin: a"]).is_empty());
    }

    #[test]
    fn a_response_cannot_affect_other_previews() {
        let hostile = [
            "set-cookie: a=b; Domain=example;Path=/; \tdoMAIN = .example",
            "set-cookie: domain=1",
            "set-cookie: towline_preview=1",
            "set-cookie: __Host-towline_preview =1",
            "set-cookie: =towline_preview=1",
            "clear-site-data: \"cookies\"",
            "x-accel-redirect: /internal",
        ];
        assert_eq!(returned(&hostile), map(&["set-cookie: a=b;Path=/", "set-cookie: domain=1"]));
    }
}
