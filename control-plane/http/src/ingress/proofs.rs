//! The tokens that a request presents. They are taken out of it, so that no sandbox sees them.

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Uri};
use towline_control_core::ShareKey;
use towline_proto::v1;
use towline_sdk::shares::{TOKEN_PARAMETER, time_left};

use super::refusal::Refusal;
use super::sibling::Sibling;
use super::signature::SignedUrl;
use super::target::IngressTarget;

const TOKEN_HEADERS: [&str; 2] = ["x-towline-token", "e2b-traffic-access-token"];
const ACCESS_HEADER: &str = "x-access-token";
const COOKIE: &str = "towline_preview";
/// The cookie's name with TLS. Its prefix keeps other hosts from setting it.
const SECURE_COOKIE: &str = "__Host-towline_preview";
/// Maximum number of a request's tokens that are checked.
const TOKENS_MAX: usize = 8;

/// The credentials of a request.
#[derive(Default)]
pub(super) struct Proofs {
    /// The token in the URL.
    pub(super) link: Option<String>,
    /// The tokens in headers and cookies.
    tokens: Vec<String>,
    /// E2B's access token.
    access: Option<String>,
    signed: Option<SignedUrl>,
}

/// The share that lets a request through.
#[derive(Debug)]
pub(super) struct Grant {
    pub(super) share: v1::Share,
    pub(super) by: Proof,
}

/// The way in which a request has proved its right.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    Link,
    Token,
    AccessToken,
    /// The share is public.
    None,
}

impl Proofs {
    /// Takes the proofs out of a request, except for the access token: see [`Grant::conceal`].
    pub(super) fn take(parts: &mut Parts, target: &IngressTarget) -> Result<Self, Refusal> {
        let link = take_link(&mut parts.uri);
        let access = parts.headers.get(ACCESS_HEADER).and_then(text);
        let headers = TOKEN_HEADERS.iter().filter_map(|name| text(&parts.headers.remove(*name)?));
        let mut tokens: Vec<String> = headers.collect();

        let cookies = take_cookies(&mut parts.headers, target.origin.as_deref());
        if target.origin.as_deref().is_some_and(|origin| is_first_party(parts, origin))
            || Sibling::of(&parts.headers, target).is_some()
        {
            tokens.extend(cookies);
        }
        tokens.truncate(TOKENS_MAX);

        let signed = if target.is_envd() { SignedUrl::take(parts)? } else { None };
        Ok(Self { link, tokens, access, signed })
    }

    /// Finds the share of `sandbox` that opens the target.
    pub(super) fn check(
        &self,
        key: &ShareKey,
        sandbox: &v1::Sandbox,
        target: &IngressTarget,
        allows_public: bool,
    ) -> Result<Grant, Refusal> {
        if let Some(token) = &self.access
            && let Some(share) = key.share_for_access(sandbox, token)
        {
            return Ok(Grant::new(share, Proof::AccessToken));
        }
        if let Some(signed) = &self.signed {
            return Ok(Grant::new(signed.check(key, sandbox, target)?, Proof::AccessToken));
        }

        // Commands and files are never open to a port's token, or to the public.
        if target.is_envd() {
            return Err(Refusal::Unauthorised);
        }

        if let Some(token) = &self.link
            && let Some(share) = key.share_for_port(sandbox, target.port, Some(token), false)
        {
            return Ok(Grant::new(share, Proof::Link));
        }
        for token in &self.tokens {
            if let Some(share) = key.share_for_port(sandbox, target.port, Some(token), false) {
                return Ok(Grant::new(share, Proof::Token));
            }
        }
        match key.share_for_port(sandbox, target.port, None, allows_public) {
            Some(share) => Ok(Grant::new(share, Proof::None)),
            None => Err(Refusal::Unauthorised),
        }
    }
}

impl Grant {
    fn new(share: &v1::Share, by: Proof) -> Self {
        Self { share: share.clone(), by }
    }

    /// Removes the access token. Any other value of its header belongs to the sandbox's server.
    pub(super) fn conceal(&self, headers: &mut HeaderMap) {
        if self.by == Proof::AccessToken {
            headers.remove(ACCESS_HEADER);
        }
    }

    /// Returns the `Set-Cookie` value that keeps the token of a link until the share expires.
    pub(super) fn cookie(&self, token: &str, origin: &str) -> String {
        let name = cookie_name(origin);
        let secure = if name == SECURE_COOKIE { "; Secure" } else { "" };
        let life = time_left(&self.share)
            .map(|remaining| format!("; Max-Age={}", remaining.as_secs() + 1));
        let life = life.unwrap_or_default();
        format!("{name}={token}; Path=/; HttpOnly; SameSite=Lax{secure}{life}")
    }
}

fn text(value: &HeaderValue) -> Option<String> {
    value.to_str().ok().map(str::to_owned)
}

fn cookie_name(origin: &str) -> &'static str {
    if origin.starts_with("https:") { SECURE_COOKIE } else { COOKIE }
}

/// Returns whether a cookie's name is one of the ingress's.
pub(super) fn is_own_cookie(name: &[u8]) -> bool {
    [COOKIE, SECURE_COOKIE].iter().any(|own| name.trim_ascii().eq_ignore_ascii_case(own.as_bytes()))
}

/// Returns whether a browser's request comes from the preview itself, or opens it as a page.
/// `SameSite` does not suffice, because all previews are one site.
fn is_first_party(parts: &Parts, origin: &str) -> bool {
    match parts.headers.get("sec-fetch-site").map(HeaderValue::as_bytes) {
        Some(b"same-origin" | b"none") => true,
        Some(_) => {
            parts.method == Method::GET
                && parts.headers.get("sec-fetch-dest").is_some_and(|dest| dest == "document")
        }
        // A WebSocket's handshake has only `Origin`.
        None => parts.headers.get("origin").is_none_or(|from| from == origin),
    }
}

/// Returns the value of a query's `NAME=VALUE` pair, if it is the token.
fn link_token(pair: &str) -> Option<&str> {
    pair.strip_prefix(TOKEN_PARAMETER)?.strip_prefix('=')
}

fn take_link(uri: &mut Uri) -> Option<String> {
    let pairs = uri.query()?.split('&');
    let link = pairs.clone().find_map(link_token)?.to_owned();
    let others: Vec<&str> = pairs.filter(|pair| link_token(pair).is_none()).collect();
    let separator = if others.is_empty() { "" } else { "?" };
    *uri = format!("{}{separator}{}", uri.path(), others.join("&")).parse().unwrap_or_default();
    Some(link)
}

/// Removes the ingress's cookies, and returns the values of those that `origin` can have.
fn take_cookies(headers: &mut HeaderMap, origin: Option<&str>) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut others = Vec::new();
    let lines = headers.get_all(header::COOKIE).iter();
    for pair in lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')) {
        let mut halves = pair.trim_ascii().splitn(2, |byte| *byte == b'=');
        let name = halves.next().unwrap_or_default();
        if !is_own_cookie(name) {
            others.push(pair.trim_ascii());
        } else if origin.is_some_and(|origin| name == cookie_name(origin).as_bytes()) {
            tokens.push(String::from_utf8_lossy(halves.next().unwrap_or_default()).into_owned());
        }
    }

    match HeaderValue::from_bytes(&others.join(&b"; "[..])) {
        Ok(rest) if !rest.is_empty() => headers.insert(header::COOKIE, rest),
        _ => headers.remove(header::COOKIE),
    };
    tokens
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::SandboxId;
    use towline_sdk::shares::ENVD_PORT;

    use super::*;

    const ORIGIN: &str = "https://p.example";

    struct Fixture {
        key: ShareKey,
        id: SandboxId,
        sandbox: v1::Sandbox,
    }

    impl Fixture {
        fn new(shares: &[(u16, bool)]) -> Self {
            let id = SandboxId::from_parts(1, [1; 10]);
            let share = |(&(port, public), number): (&(u16, bool), u8)| v1::Share {
                id: vec![number; 16],
                port: port.into(),
                public,
                ..Default::default()
            };
            let shares = shares.iter().zip(0..).map(share).collect();
            let sandbox = v1::Sandbox { id: id.to_vec(), shares, ..Default::default() };
            Self { key: ShareKey::new(b"key"), id, sandbox }
        }

        fn token(&self, share: usize) -> String {
            self.key.port_token(self.id, &self.sandbox.shares[share])
        }

        /// Returns how a request is let through, and what is left of it.
        fn ask(&self, port: u16, line: &str, headers: &[(&str, &str)]) -> (Option<Proof>, Parts) {
            let (method, uri) = line.split_once(' ').unwrap();
            let request = http::Request::builder().method(method).uri(uri);
            let request =
                headers.iter().fold(request, |all, (name, text)| all.header(*name, *text));
            let mut parts = request.body(()).unwrap().into_parts().0;
            let target = IngressTarget { sandbox: self.id, port, origin: Some(ORIGIN.into()) };
            let proofs = Proofs::take(&mut parts, &target).unwrap();
            let grant = proofs.check(&self.key, &self.sandbox, &target, true).ok();
            grant.iter().for_each(|grant| grant.conceal(&mut parts.headers));
            (grant.map(|grant| grant.by), parts)
        }
    }

    #[test]
    fn tokens_are_removed_and_the_rest_is_kept() {
        let fixture = Fixture::new(&[(80, false)]);
        let token = fixture.token(0);
        let cookie = format!("a=1; {SECURE_COOKIE}={token}; {COOKIE}=x;b=2");
        let headers = [("cookie", &*cookie), (TOKEN_HEADERS[0], &token), (ACCESS_HEADER, "app")];
        let (by, rest) =
            fixture.ask(80, &format!("GET //a?x=%20&towline_token={token}&y"), &headers);
        assert_eq!((by, rest.uri.to_string().as_str()), (Some(Proof::Link), "//a?x=%20&y"));
        assert_eq!(
            (rest.headers.len(), &rest.headers["cookie"]),
            (2, &"a=1; b=2".parse().unwrap())
        );
        assert_eq!(rest.headers[ACCESS_HEADER], "app");
        assert_eq!(fixture.ask(81, "GET /", &headers).0, None);
        // A sibling preview can set a cookie of this name.
        assert_eq!(fixture.ask(80, "GET /", &[("cookie", &format!("{COOKIE}={token}"))]).0, None);
    }

    #[test]
    fn another_page_can_only_link_to_a_preview() {
        let fixture = Fixture::new(&[(80, false)]);
        let cookie = format!("{SECURE_COOKIE}={}", fixture.token(0));
        let opens = |line: &str, headers: &[(&str, &str)]| {
            fixture.ask(80, line, &[headers, &[("cookie", &cookie)]].concat()).0.is_some()
        };
        assert!(opens("POST /", &[("sec-fetch-site", "same-origin"), ("origin", "null")]));
        assert!(opens("GET /", &[("origin", ORIGIN)]));
        assert!(!opens("GET /", &[("origin", "https://q.example")]));
        for site in ["same-site", "cross-site"] {
            let from = |destination| [("sec-fetch-site", site), ("sec-fetch-dest", destination)];
            assert!(opens("GET /", &from("document")) && !opens("POST /", &from("document")));
            for destination in ["empty", "script", "image", "iframe", "object", "websocket"] {
                assert!(!opens("GET /", &from(destination)), "{destination}");
            }
        }
    }

    #[test]
    fn only_the_access_token_opens_commands_and_files() {
        let fixture = Fixture::new(&[(0, true), (ENVD_PORT, true)]);
        assert_eq!(fixture.ask(80, "GET /", &[]).0, Some(Proof::None));
        for token in [fixture.token(0), fixture.token(1)] {
            let headers = [(TOKEN_HEADERS[1], &*token), (ACCESS_HEADER, &token)];
            let line = format!("GET /files?towline_token={token}");
            assert_eq!(fixture.ask(ENVD_PORT, &line, &headers).0, None);
        }
        let access = fixture.key.access_token(fixture.id, &fixture.sandbox.shares[0]);
        for port in [80, ENVD_PORT] {
            let (by, rest) = fixture.ask(port, "GET /", &[(ACCESS_HEADER, &access)]);
            assert!(by == Some(Proof::AccessToken) && rest.headers.is_empty());
        }
    }
}
