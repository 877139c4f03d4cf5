//! Generic credentials: JWTs, passwords in URLs and on command lines, password hashes, and registry
//! and cluster logins.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

use super::{Format, token};
use crate::secrets::engine::Hit;
use crate::secrets::value;

/// URL schemes of databases and message queues.
const DATABASES: &str = "\
    postgres postgresql mysql mysql2 mariadb mongodb mongodb+srv redis rediss valkey amqp \
    amqps mssql sqlserver clickhouse cockroachdb cassandra neo4j bolt oracle db2 nats kafka \
    memcached couchdb";

pub(super) const ALL: &[Format] = &[
    token(
        "jwt",
        "A signed JSON Web Token.",
        &["eyJ"],
        r"eyJ[A-Za-z0-9_-]{10,}\.eyJ[A-Za-z0-9_-]{10,}\.[A-Za-z0-9_-]{20,}",
    )
    .check(is_jwt),
    token(
        "database-url",
        "A database or message queue URL with a password.",
        &["://"],
        r#"://[!-~&&[^:/@"'<>`{}]]{0,100}:([!-~&&[^:/@"'<>`{}]]{3,200})@[A-Za-z0-9\[_$-]"#,
    )
    .anywhere()
    .check(|hit| is_database_url(hit) && is_url_password(hit)),
    token(
        "url-password",
        "Any other URL with a password or token.",
        &["://"],
        r#"://(?:[!-~&&[^:/@"'<>`{}]]{0,100}:([!-~&&[^:/@"'<>`{}]]{3,200})|([A-Za-z0-9_-]{24,200}))@[A-Za-z0-9\[_$-]"#,
    )
    .anywhere()
    .check(|hit| !is_database_url(hit) && is_url_password(hit)),
    token(
        "authorization-header",
        "Credentials in an HTTP header: Basic, Bearer or token.",
        &["authorization"],
        r#"(?i:authorization)\\?["'`]{0,2}\s{0,4}(?:[=:,]|=>)\s{0,4}\\?["'`]?(?i:basic|bearer|token|apikey|bot)\s+([A-Za-z0-9._~+/=-]{16,})"#,
    )
    .check(is_authorization),
    token(
        "curl-user",
        "Credentials on a curl command line.",
        &["curl "],
        r#"curl\s[^\n|;&]{0,200}?\s?(?:-u|--user|--proxy-user|-U)[ =]?["']?[!-~&&[^:"'$]]{1,64}:([!-~&&[^"'$]]{4,100})"#,
    )
    .check(|hit| value::is_plausible_password(hit.value)),
    token(
        "sshpass-password",
        "A password on an sshpass command line.",
        &["sshpass "],
        r#"sshpass\s+-p\s?["']?([!-~&&[^"'$]]{4,100})"#,
    )
    .check(|hit| value::is_plausible_password(hit.value)),
    token(
        "password-hash",
        "A password hash, as in /etc/shadow or .htpasswd.",
        &[
            ":$1$", ":$5$", ":$6$", ":$7$", ":$y$", ":$gy$", ":$2a$", ":$2b$", ":$2y$", ":$apr1$",
            ":$argon2", ":{SHA}", ":{SSHA}",
        ],
        r":(?:\$(?:1|apr1)\$[./A-Za-z0-9]{1,8}\$[./A-Za-z0-9]{22}|\$5\$(?:rounds=[0-9]+\$)?[./A-Za-z0-9]{1,16}\$[./A-Za-z0-9]{43}|\$6\$(?:rounds=[0-9]+\$)?[./A-Za-z0-9]{1,16}\$[./A-Za-z0-9]{86}|\$g?y\$[./A-Za-z0-9]{1,8}\$[./A-Za-z0-9]{1,86}\$[./A-Za-z0-9]{43}|\$7\$[./A-Za-z0-9]{11,97}\$[./A-Za-z0-9]{43}|\$2[aby]\$[0-9]{2}\$[./A-Za-z0-9]{53}|\$argon2i?d?\$[A-Za-z0-9=,$+/]{40,}|\{S?SHA\}[A-Za-z0-9+/]{27,}={0,2})(?:[:\s\x00]|\z)",
    )
    .anywhere()
    .check(|hit| is_username(hit.before) && value::entropy(hit.text) > 3.5),
    token(
        "netrc-password",
        "Credentials in .netrc format.",
        &["machine "],
        r"machine\s+[\w.-]+\s+login\s+[!-~]{1,100}\s+password\s+([!-~]{4,200})",
    )
    .check(|hit| value::is_plausible_password(hit.value)),
    token(
        "docker-login",
        "Registry credentials stored by Docker or Podman.",
        &[r#""auth""#, r#""identitytoken""#],
        r#""(?:auth|identitytoken)"\s*:\s*"([A-Za-z0-9+/._=-]{8,})""#,
    )
    .anywhere()
    .check(is_docker_login),
    token(
        "kubeconfig-key",
        "A Kubernetes client key, token or password.",
        &["client-key-data", "user:"],
        r#"(?:client-key-data["']?\s*:\s*["']?[A-Za-z0-9+/]{40,}|user:\s*\n(?:[ \t]+[^\n]*\n){0,6}?[ \t]+(?:token|password):\s*["']?[!-~&&[^"']]{8,})"#,
    )
    .check(|hit| value::is_set(last_word(hit.text))),
];

/// Returns whether the header and claims decode, the token is signed, and it is not a well-known
/// example.
fn is_jwt(hit: &Hit<'_>) -> bool {
    let mut parts = hit.text.split(|b| *b == b'.').map(|part| URL_SAFE_NO_PAD.decode(part));
    let (Some(Ok(header)), Some(Ok(claims))) = (parts.next(), parts.next()) else { return false };
    let example_claims =
        [&b"John Doe"[..], b"1234567890", b"example.com", b"\"joe\"", b"\"payload\""];
    value::contains(&header, b"\"alg\"")
        && !value::contains(&header, b"\"none\"")
        && !example_claims.iter().any(|name| value::contains(&claims, name))
}

fn is_database_url(hit: &Hit<'_>) -> bool {
    let nearest_first = hit.before.iter().rev().take(20);
    let length =
        nearest_first.take_while(|b| b.is_ascii_alphanumeric() || b"+.-".contains(b)).count();
    let scheme = hit.before[hit.before.len() - length..].to_ascii_lowercase();
    // Ignore the driver's name, as in `postgresql+psycopg2` and `jdbc:mysql`.
    let name = scheme.split(|b| *b == b'+').next().unwrap_or_default();
    DATABASES
        .split(' ')
        .any(|database| name == database.as_bytes() || scheme == database.as_bytes())
}

/// Returns whether the URL's password, host and user all look real rather than like examples.
fn is_url_password(hit: &Hit<'_>) -> bool {
    const EXAMPLES: &[&str] =
        &["example", "host", "hostname", "server", "domain", "foo", "bar", "a.", "b.", "myhost"];
    let Some(at) = hit.text.iter().rposition(|b| *b == b'@') else { return false };
    let after = hit.after.iter().take(253).take_while(|b| !b":/?\"'`) \n".contains(b));
    let host: Vec<u8> =
        hit.text[at + 1..].iter().chain(after).map(u8::to_ascii_lowercase).collect();
    let example = EXAMPLES.iter().any(|name| {
        host == name.as_bytes() || name.ends_with('.') && host.starts_with(name.as_bytes())
    });
    let user = hit.text[3..at].split(|b| *b == b':').next().unwrap_or_default();
    let login = &hit.text[3..at];
    // A token in place of the username has no colon.
    let token = login.len() == user.len();
    let value = if token { login } else { &login[user.len() + 1..] };
    // The key in a Sentry DSN is public, and SSH takes no token in place of a user.
    let is_public = token && (host.ends_with(b".sentry.io") || hit.before.ends_with(b"ssh"));
    !example
        && !is_public
        && !value::contains(&host, b"example")
        && !host.ends_with(b".test")
        && (token || user != value)
        && if token { value::is_random(value) } else { value::is_plausible_password(value) }
}

fn is_authorization(hit: &Hit<'_>) -> bool {
    let basic = hit.text.to_ascii_lowercase();
    if !value::contains(&basic, b"basic") {
        return value::is_random(hit.value) || value::contains(hit.value, b".eyJ");
    }
    STANDARD.decode(hit.value).is_ok_and(|login| is_login(&login))
}

fn is_docker_login(hit: &Hit<'_>) -> bool {
    if hit.text.starts_with(br#""identitytoken""#) {
        return value::is_random(hit.value) || value::contains(hit.value, b".eyJ");
    }
    STANDARD.decode(hit.value).is_ok_and(|login| is_login(&login))
}

/// Returns whether `login` is a `user:password` pair and not an example, such as that of RFC 7617.
fn is_login(login: &[u8]) -> bool {
    if login.ends_with(b":open sesame") {
        return false;
    }
    let colon = login.iter().position(|b| *b == b':');
    let printable = login.iter().all(|b| b.is_ascii_graphic() || *b == b' ');
    colon.is_some_and(|colon| {
        printable && colon > 0 && value::is_plausible_password(&login[colon + 1..])
    })
}

/// Returns whether the line so far is a username.
fn is_username(before: &[u8]) -> bool {
    let nearest_first = before.iter().rev().take(64);
    let length =
        nearest_first.take_while(|b| b.is_ascii_alphanumeric() || b"_.@-".contains(b)).count();
    let rest = &before[..before.len() - length];
    length > 0 && rest.last().is_none_or(|b| !b.is_ascii_graphic() || b"\"'(".contains(b))
        || rest.ends_with(b"\\n")
}

fn last_word(text: &[u8]) -> &[u8] {
    let start = text.iter().rposition(|b| b.is_ascii_whitespace() || b"\"':".contains(b));
    &text[start.map_or(0, |at| at + 1)..]
}
