//! The tokens of shares. They are derived, so any member can check them and no record holds one.

use ring::hmac;
use towline_audit::hex;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{Sandbox, Share};

/// The labels of the two kinds of token. Neither is a prefix of the other.
const PORT: &[u8] = b"port token ";
const ACCESS: &[u8] = b"access token ";

/// The key from which the tokens of all shares derive.
#[derive(Debug, Clone)]
pub struct ShareKey(hmac::Key);

impl ShareKey {
    /// Creates a key from a secret that all members have.
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Returns the token that opens a share's port, or all ports.
    pub fn port_token(&self, sandbox: SandboxId, share: &Share) -> String {
        self.token(PORT, sandbox.as_bytes(), share)
    }

    /// Returns the token that opens commands and files, if the share has port 0.
    pub fn access_token(&self, sandbox: SandboxId, share: &Share) -> String {
        self.token(ACCESS, sandbox.as_bytes(), share)
    }

    /// Returns the share that admits a request to a port: that of the token, or else a public one.
    /// `sandbox` is the answer to [`Request::GetShared`](crate::Request::GetShared).
    pub fn share_for_port<'a>(
        &self,
        sandbox: &'a Sandbox,
        port: u16,
        token: Option<&str>,
        allows_public: bool,
    ) -> Option<&'a Share> {
        // A share of port 0 covers all ports.
        let mut covering =
            sandbox.shares.iter().filter(|share| [0, u32::from(port)].contains(&share.port));
        if let Some(token) = token
            && let Some(share) =
                covering.clone().find(|share| self.matches(PORT, sandbox, share, token))
        {
            return Some(share);
        }

        if allows_public { covering.find(|share| share.public) } else { None }
    }

    /// Returns the share whose access token this is.
    pub fn share_for_access<'a>(&self, sandbox: &'a Sandbox, token: &str) -> Option<&'a Share> {
        let mut shares = sandbox.shares.iter();
        shares.find(|share| share.port == 0 && self.matches(ACCESS, sandbox, share, token))
    }

    fn token(&self, label: &[u8], sandbox: &[u8], share: &Share) -> String {
        hex(hmac::sign(&self.0, &[label, sandbox, &share.id].concat()).as_ref())
    }

    /// Compares in constant time, by verifying one text against the other's signature.
    fn matches(&self, label: &[u8], sandbox: &Sandbox, share: &Share, token: &str) -> bool {
        let expected = hmac::sign(&self.0, self.token(label, &sandbox.id, share).as_bytes());
        hmac::verify(&self.0, token.as_bytes(), expected.as_ref()).is_ok()
    }
}
