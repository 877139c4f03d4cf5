//! Registry credentials. They are never printed or stored.

use std::fmt;

/// A password or an identity token, for one pull or push.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// A username with a password, or with an access token in its place.
    Basic {
        /// The username.
        username: String,
        /// The password.
        password: String,
    },
    /// An OAuth2 refresh token, accepted only by a token service.
    Identity(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Credentials::Basic { .. } => "Credentials::Basic(redacted)",
            Credentials::Identity(_) => "Credentials::Identity(redacted)",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_is_redacted() {
        let basic = Credentials::Basic { username: "alice".into(), password: "s3cret".into() };
        let shown = format!("{basic:?} {:?}", Credentials::Identity("s3cret".into()));
        assert!(!shown.contains("s3cret") && !shown.contains("alice"), "{shown}");
    }
}
