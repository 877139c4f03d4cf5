//! Checks and normalises the head of a guest's request, without IO.

use http::header::{
    ACCEPT_ENCODING, CONNECTION, CONTENT_LENGTH, HOST, HeaderName, HeaderValue, IF_RANGE, RANGE,
    SEC_WEBSOCKET_EXTENSIONS, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, Method, Uri, Version};

use crate::failure::Failure;
use crate::{Destination, MAX_HEAD, RequestLine};

const HOP_BY_HOP: [&str; 7] = [
    "connection",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
/// Headers with which some servers let a client replace the host or the path.
const REROUTING: [&str; 3] = ["x-forwarded-host", "x-original-url", "x-rewrite-url"];
/// Headers with which some servers let a client replace the method.
const METHOD_OVERRIDES: [&str; 3] =
    ["x-http-method", "x-http-method-override", "x-method-override"];

pub(crate) fn line(head: &Parts) -> RequestLine {
    RequestLine { method: head.method.to_string(), path: head.uri.path().into() }
}

/// Returns each request that a server could take this one for. The rules must allow them all.
pub(crate) fn readings(head: &Parts) -> Vec<RequestLine> {
    let overrides = METHOD_OVERRIDES.iter().filter_map(|&name| head.headers.get(name));
    let overridden = overrides.map(|method| RequestLine {
        method: String::from_utf8_lossy(method.as_bytes()).to_ascii_uppercase(),
        path: head.uri.path().into(),
    });
    std::iter::once(line(head)).chain(overridden).collect()
}

/// Refuses a request that is too large, ambiguous or for another destination. `raw` is the head as
/// it was received, or empty.
pub(crate) fn check(
    head: &Parts,
    raw: &[u8],
    target: &Destination,
    tls: bool,
) -> Result<(), Failure> {
    let uri = &head.uri;
    let headers = &head.headers;
    if head.method == Method::CONNECT {
        return Err(Failure::Connect);
    }

    let size: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if size + uri.path_and_query().map_or(0, |path| path.as_str().len()) > MAX_HEAD {
        return Err(Failure::HeadTooLarge);
    }
    if !(uri.path().starts_with('/') || uri.path() == "*" && head.method == Method::OPTIONS) {
        return Err(Failure::Malformed("its path does not start with a slash"));
    }

    // The proxy and the server must not be able to read a request in different ways.
    let mut unique = ["host", "content-length"].iter().chain(&METHOD_OVERRIDES);
    if unique.any(|name| headers.get_all(*name).iter().nth(1).is_some()) {
        return Err(Failure::Malformed("it repeats Host, Content-Length or a method override"));
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        if tokens(headers, TRANSFER_ENCODING) != ["chunked"] {
            return Err(Failure::Malformed("its Transfer-Encoding is not just chunked"));
        }
        if headers.contains_key(CONTENT_LENGTH) || has_length(raw, &head.method) {
            return Err(Failure::Malformed("it has both Transfer-Encoding and Content-Length"));
        }
    }

    let host = headers.get(HOST).map(|host| Authority::try_from(host.as_bytes()));
    let host = host.transpose().map_err(|_| Failure::Malformed("its Host is not a host"))?;
    if host.is_none() && uri.authority().is_none() && head.version != Version::HTTP_10 {
        return Err(Failure::Malformed("it has no Host"));
    }

    let scheme = if tls { "https" } else { "http" };
    if host.iter().chain(uri.authority()).all(|authority| names_target(authority, target))
        && uri.scheme_str().is_none_or(|s| s == scheme)
    {
        return Ok(());
    }
    Err(Failure::Misdirected)
}

/// Returns whether an authority has the dialled host, no user, and no other port.
fn names_target(authority: &Authority, target: &Destination) -> bool {
    let port = authority.as_str().strip_prefix(authority.host());
    target.has_host(authority.host())
        && !authority.as_str().contains('@')
        && port.is_some_and(|port| port.is_empty() || port == format!(":{}", target.port))
}

/// Returns whether `raw` is the head of a request with this method and a `Content-Length`.
fn has_length(raw: &[u8], method: &Method) -> bool {
    const NAME: &[u8] = b"content-length:";
    let lines = raw.split(|&byte| byte == b'\n');
    raw.starts_with(method.as_str().as_bytes())
        && lines
            .take_while(|line| !line.trim_ascii().is_empty())
            .any(|line| line.get(..NAME.len()).is_some_and(|name| name.eq_ignore_ascii_case(NAME)))
}

/// Leaves a checked request with a URI in origin form, a `Host` and only end-to-end headers.
/// Returns whether it opens a WebSocket. Any other upgrade is ignored, as a server may do.
pub(crate) fn normalise(head: &mut Parts, target: &Destination) -> Result<bool, Failure> {
    let headers = &mut head.headers;
    let websocket = head.method == Method::GET
        && head.version == Version::HTTP_11
        && tokens(headers, UPGRADE) == ["websocket"];
    let trailers = tokens(headers, TE).iter().any(|token| token == "trailers");
    let host = match (head.uri.authority(), headers.get(HOST)) {
        (Some(authority), _) => HeaderValue::try_from(authority.as_str()),
        (None, Some(host)) => Ok(host.clone()),
        (None, None) => HeaderValue::try_from(target.to_string()),
    };

    remove_hop_by_hop(headers);
    for name in REROUTING {
        headers.remove(name);
    }

    // Add back the headers that the next hop needs. `Connection` may have named any of them.
    headers.insert(HOST, host.map_err(|_| Failure::Misdirected)?);
    if trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if websocket {
        add_upgrade(headers);
    }

    head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    head.extensions.clear();
    Ok(websocket)
}

/// Asks for a response in which a value would be whole and uncompressed.
pub(crate) fn ask_for_plain_response(headers: &mut HeaderMap) {
    for name in [RANGE, IF_RANGE, SEC_WEBSOCKET_EXTENSIONS] {
        headers.remove(name);
    }
    headers.remove("request-range");
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    if let Some(encodings) = headers.get_mut("grpc-accept-encoding") {
        *encodings = HeaderValue::from_static("identity");
    }
}

pub(crate) fn add_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in tokens(headers, CONNECTION).iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Returns the items of a comma-separated header, in lower case.
pub(crate) fn tokens(headers: &HeaderMap, name: HeaderName) -> Vec<String> {
    let values = headers.get_all(name).into_iter();
    let items = values.flat_map(|value| value.as_bytes().split(|&byte| byte == b','));
    items.map(|item| String::from_utf8_lossy(item.trim_ascii()).to_ascii_lowercase()).collect()
}
