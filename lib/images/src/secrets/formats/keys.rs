//! Private keys in their common file formats.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::{Format, token};
use crate::secrets::engine::Hit;
use crate::secrets::value;

pub(super) const ALL: &[Format] = &[
    // Match the armor, any headers and the start of the key data, because programs that parse keys
    // contain the first line alone. Line breaks may be escaped as `\n`, and lines may be quoted or
    // indented.
    token(
        "private-key",
        "A PEM or OpenPGP private key: RSA, EC, DSA, OpenSSH or PGP, encrypted or not.",
        &["-----BEGIN "],
        r#"-----BEGIN (?:[A-Z0-9]+ ){0,3}PRIVATE KEY(?: BLOCK)?-----(?:\\+[rn]|\n[-<>|]|[\s"'+,#*/])+(?:[A-Za-z-]+:(?: [^\n\\]*)?(?:\\+[rn]|\s)+)*(?:[A-Za-z0-9+/=](?:\\+[rn]|\n[-<>|]|[\s"'+,#*])*){60}"#,
    )
    .anywhere()
    .check(|hit| !value::contains(hit.text, b"...")),
    token(
        "ssh2-private-key",
        "An SSH2 private key.",
        &["---- BEGIN SSH2 ENCRYPTED PRIVATE KEY ----"],
        r"[ -~]{42}\r?\n(?:[A-Za-z-]+: [^\n]*\n)*[A-Za-z0-9+/=]{20,}",
    )
    .anywhere(),
    token(
        "putty-private-key",
        "A PuTTY private key.",
        &["Private-Lines: "],
        r"Private-Lines: [0-9]+\r?\n[A-Za-z0-9+/=]{20,}",
    ),
    token(
        "age-secret-key",
        "An age secret key.",
        &["AGE-SECRET-KEY-"],
        r"AGE-SECRET-KEY-(?:PQ-)?1([AC-HJ-NP-Z02-9]{58,})",
    ),
    token(
        "jwk-private-key",
        "A private or symmetric JSON Web Key.",
        &[r#""d""#, r#""k""#],
        r#""[dk]"\s*:\s*"([A-Za-z0-9_-]{22,})""#,
    )
    .anywhere()
    .check(is_in_jwk),
    token(
        "wireguard-private-key",
        "A WireGuard private or preshared key.",
        &["PrivateKey", "PresharedKey"],
        r"(?i:PrivateKey|PresharedKey)\s*=\s*([A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=)",
    ),
    token(
        "tor-secret-key",
        "A Tor onion service secret key.",
        &["== ed25519v1-secret: type0 =="],
        r"== ed25519v1-secret: type0 ==\x00{3}",
    )
    .anywhere()
    .check(|_| true),
    token(
        "dnssec-private-key",
        "A DNSSEC private key in BIND format.",
        &["Private-key-format: v1"],
        r"Private-key-format: v1\.[0-9]\s+Algorithm: [^\n]*\n(?:[A-Za-z0-9]+: *[^\n]*\n)*?(?:PrivateKey|PrivateExponent|Key): *[A-Za-z0-9+/=]{20,}",
    ),
    token(
        "tsig-key",
        "A DNS TSIG key.",
        &["secret \""],
        r#"(?i:secret)\s+"([A-Za-z0-9+/]{22,}={0,2})"\s*;"#,
    ),
    token(
        "signify-secret-key",
        "A signify or minisign secret key.",
        &["untrusted comment: "],
        r"untrusted comment: (?:minisign encrypted |signify |rsign encrypted )?secret key[^\n]*\n([A-Za-z0-9+/=]{80,})",
    ),
];

/// Returns whether a JWK's `kty` member is nearby and the value is a plausible key.
fn is_in_jwk(hit: &Hit<'_>) -> bool {
    let symmetric = hit.text.starts_with(br#""k""#);
    hit.has_nearby(br#""kty""#, 2048)
        && hit.has_nearby(br#""oct""#, 2048) == symmetric
        && URL_SAFE_NO_PAD.decode(hit.value).is_ok()
        && value::is_token(hit.value)
}
