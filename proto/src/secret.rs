//! Redacting `Debug` implementations for messages that contain secrets.
//!
//! The generator omits `Debug` for these messages (`SECRET` in `tests/tidy/src/lib.rs`).

use std::fmt;

use crate::v1::{CreateShareResponse, LineageKey, MemberKeys, RegistryCredentials, SecretSpec};

impl fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryCredentials(redacted)")
    }
}

impl fmt::Debug for CreateShareResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateShareResponse").field("share", &self.share).finish_non_exhaustive()
    }
}

impl fmt::Debug for LineageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LineageKey(redacted)")
    }
}

impl fmt::Debug for MemberKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberKeys(redacted)")
    }
}

impl fmt::Debug for SecretSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("SecretSpec");
        fields.field("hosts", &self.hosts).field("header", &self.header).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::ImagePullOpen;

    #[test]
    fn the_value_of_a_secret_is_not_printed() {
        let hosts = vec!["api.example".into()];
        let spec = SecretSpec { hosts, header: String::new(), value: vec![77], sealed: vec![88] };
        assert_eq!(format!("{spec:?}"), r#"SecretSpec { hosts: ["api.example"], header: "", .. }"#);
    }

    #[test]
    fn credentials_are_not_printed() {
        let credentials = RegistryCredentials {
            username: "alice".into(),
            password: "s3cret".into(),
            identity_token: "t0ken".into(),
        };
        let open = ImagePullOpen { credentials: Some(credentials), ..Default::default() };
        let shown = format!("{open:?}");
        assert!(shown.contains("redacted"), "{shown}");
        for secret in ["alice", "s3cret", "t0ken"] {
            assert!(!shown.contains(secret), "{shown}");
        }
    }
}
