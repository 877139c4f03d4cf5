//! E2B's signed URLs, each of which opens one file for reading or for writing.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::request::Parts;
use http::{Method, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use towline_control_core::ShareKey;
use towline_proto::v1;
use towline_system::time::unix_time;

use super::refusal::Refusal;
use super::target::IngressTarget;

const FILES_PATH: &str = "/files";

/// The signed part of a request.
pub(super) struct SignedUrl {
    /// `PATH:OPERATION:USER`.
    subject: String,
    /// Unix time in seconds.
    expiry: Option<u64>,
    signature: String,
}

impl SignedUrl {
    /// Takes the signature out of a request that has one, and leaves only what it covers.
    pub(super) fn take(parts: &mut Parts) -> Result<Option<Self>, Refusal> {
        if parts.uri.path() != FILES_PATH {
            return Ok(None);
        }
        let query = parts.uri.query().unwrap_or_default().as_bytes();
        let mut query: BTreeMap<_, _> = url::form_urlencoded::parse(query).into_owned().collect();
        let Some(signature) = query.remove("signature") else { return Ok(None) };

        let operation = match parts.method {
            Method::GET | Method::HEAD => "read",
            Method::POST => "write",
            _ => return Err(Refusal::Invalid("a signed URL is for GET or POST")),
        };
        let expiry = query.get("signature_expiration").map(|text| text.parse()).transpose();
        let expiry =
            expiry.map_err(|_| Refusal::Invalid("`signature_expiration` is no Unix time"))?;

        let covered =
            ["path", "username"].map(|name| (name, query.remove(name).unwrap_or_default()));
        let [(_, path), (_, user)] = &covered;
        // With a colon in it, one subject could stand for another path or operation.
        if user.contains(':') {
            return Err(Refusal::Invalid("a user's name cannot contain a colon"));
        }

        // Rebuild the URL from the signed parameters alone, so that no other reaches the guest.
        let pairs = covered.iter().filter(|(_, value)| !value.is_empty());
        let pairs = pairs.map(|(name, value)| {
            format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))
        });
        let uri = format!("{FILES_PATH}?{}", pairs.collect::<Vec<_>>().join("&"));
        parts.uri = uri.parse().map_err(|_| Refusal::Invalid("the path is too long"))?;
        // This header selects a user too.
        parts.headers.remove(header::AUTHORIZATION);
        Ok(Some(Self { subject: format!("{path}:{operation}:{user}"), expiry, signature }))
    }

    /// Returns the share whose access token made the signature.
    pub(super) fn check<'a>(
        &self,
        key: &ShareKey,
        sandbox: &'a v1::Sandbox,
        target: &IngressTarget,
    ) -> Result<&'a v1::Share, Refusal> {
        let mut shares = sandbox.shares.iter().filter(|share| share.port == 0);
        let share = shares.find(|share| self.is_by(&key.access_token(target.sandbox, share)));
        let share = share.ok_or(Refusal::Unauthorised)?;

        let now = unix_time().as_secs();
        if self.expiry.is_some_and(|expiry| expiry < now) {
            return Err(Refusal::SignatureExpired);
        }
        Ok(share)
    }

    fn is_by(&self, token: &str) -> bool {
        let expiry = self.expiry.map(|expiry| format!(":{expiry}")).unwrap_or_default();
        let signed = digest(&SHA256, format!("{}:{token}{expiry}", self.subject).as_bytes());
        let expected = format!("v1_{}", STANDARD_NO_PAD.encode(signed));
        // The time that it takes to compare two digests tells nothing about the signature.
        digest(&SHA256, expected.as_bytes()).as_ref()
            == digest(&SHA256, self.signature.as_bytes()).as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The signature of `a b:read:user:token:2000000000`.
    const SIGNATURE: &str = "v1_yNmt8y2PYYHfH1zTzpto9gPxXe4xxahHI3JySVG%2B1Ck";

    /// Returns the forwarded URL, if the signature fits.
    fn forwarded(method: Method, query: &str) -> Option<String> {
        let uri = format!("/files?signature={SIGNATURE}&{query}");
        let mut parts =
            http::Request::builder().method(method).uri(uri).body(()).ok()?.into_parts().0;
        let signed = SignedUrl::take(&mut parts).ok()??;
        (signed.is_by("token") && !signed.is_by("other")).then(|| parts.uri.to_string())
    }

    #[test]
    fn a_signature_opens_only_what_it_covers() {
        let query = "path=a+b&username=user&signature_expiration=2000000000";
        let covered = Some("/files?path=a%20b&username=user".to_owned());
        assert_eq!(forwarded(Method::GET, query), covered);
        assert_eq!(forwarded(Method::GET, &format!("path=other&more=1&{query}")), covered);
        assert_eq!(forwarded(Method::POST, query), None);
        for (old, new) in [("a+b", "a"), ("=user", "=root"), ("=2", "=3"), ("signature_", "")] {
            assert_eq!(forwarded(Method::GET, &query.replace(old, new)), None, "{old}");
        }
    }
}
