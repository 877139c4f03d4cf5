//! The secrets of one sign-on, which a cookie binds to the browser that started it.

use http::{HeaderMap, header};
use openidconnect::CsrfToken;

const COOKIE_NAME: &str = "towline_oidc";
/// The `Set-Cookie` value that removes the cookie.
pub(super) const SPENT_COOKIE: &str = "towline_oidc=; Path=/auth/oidc; Max-Age=0";
/// Time for authenticating with the provider.
const FLOW_TIMEOUT_S: u32 = 600;
/// The random bytes in each secret, and their length in base64.
const SECRET_BYTES: u32 = 32;
const SECRET_LENGTH: usize = 43;

pub(super) struct Flow {
    pub(super) state: String,
    pub(super) nonce: String,
    /// The PKCE code verifier.
    pub(super) verifier: String,
    /// Whether `tow login` has started the flow, and not the console.
    pub(super) is_for_tow: bool,
}

impl Flow {
    pub(super) fn new(is_for_tow: bool) -> Self {
        Self { state: new_secret(), nonce: new_secret(), verifier: new_secret(), is_for_tow }
    }

    /// Returns the `Set-Cookie` value for the site at `url`.
    pub(super) fn cookie(&self, url: &str) -> String {
        let Self { state, nonce, verifier, is_for_tow } = self;
        let secure = if url.starts_with("https:") { "; Secure" } else { "" };
        format!(
            "{COOKIE_NAME}={state}.{nonce}.{verifier}.{is_for_tow}; Path=/auth/oidc; \
             Max-Age={FLOW_TIMEOUT_S}; HttpOnly; SameSite=Lax{secure}"
        )
    }

    /// Returns the browser's flow, if it is the one that the provider's `state` names.
    pub(super) fn resume(headers: &HeaderMap, state: &str) -> Option<Self> {
        let lines = headers.get_all(header::COOKIE).into_iter().filter_map(|it| it.to_str().ok());
        let cookies = lines.flat_map(|line| line.split(';'));
        let values =
            cookies.filter_map(|it| it.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='));
        values.filter_map(Self::parse).find(|flow| flow.state == state)
    }

    fn parse(value: &str) -> Option<Self> {
        let mut parts = value.split('.');
        let state = parse_secret(parts.next()?)?;
        let nonce = parse_secret(parts.next()?)?;
        let verifier = parse_secret(parts.next()?)?;
        Some(Self { state, nonce, verifier, is_for_tow: parts.next()?.parse().ok()? })
    }
}

fn new_secret() -> String {
    CsrfToken::new_random_len(SECRET_BYTES).secret().clone()
}

fn parse_secret(text: &str) -> Option<String> {
    if text.len() == SECRET_LENGTH { Some(text.to_owned()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_browser_that_started_a_flow_resumes_it() {
        let flow = Flow::new(true);
        let cookie = flow.cookie("https://towline.example");
        assert!(cookie.ends_with("HttpOnly; SameSite=Lax; Secure"));
        let sent = format!("a=b; towline_oidc=..; {}", cookie.split(';').next().unwrap());
        let headers = HeaderMap::from_iter([(header::COOKIE, sent.parse().unwrap())]);
        let resumed = Flow::resume(&headers, &flow.state).unwrap();
        assert!(resumed.is_for_tow && resumed.verifier == flow.verifier);
        assert!(Flow::resume(&headers, &Flow::new(true).state).is_none());
        assert!(Flow::resume(&headers, "").is_none());
        assert!(Flow::resume(&HeaderMap::new(), &flow.state).is_none());
    }
}
