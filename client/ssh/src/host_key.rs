//! The host key, which all of a user's sandboxes share. It identifies the local server, and
//! protects nothing: the streams to the sandbox have their own authentication.

use russh::keys::PrivateKey;
use russh::keys::ssh_key::private::Ed25519Keypair;
use russh::keys::ssh_key::{self, LineEnding};

/// An Ed25519 key.
#[derive(Debug)]
pub struct HostKey(pub(crate) PrivateKey);

/// A key that cannot be decoded or encoded.
#[derive(Debug, thiserror::Error)]
#[error("invalid SSH host key")]
pub struct InvalidKey(#[from] ssh_key::Error);

impl HostKey {
    /// Generates a key.
    pub fn generate() -> Self {
        Self(Ed25519Keypair::from_seed(&towline_sdk::ids::random()).into())
    }

    /// Parses a private key in OpenSSH's format.
    pub fn parse(text: &[u8]) -> Result<Self, InvalidKey> {
        Ok(Self(PrivateKey::from_openssh(text)?))
    }

    /// Returns the private key in OpenSSH's format.
    pub fn encode(&self) -> Result<String, InvalidKey> {
        Ok(self.0.to_openssh(LineEnding::LF)?.as_str().to_owned())
    }

    /// Returns the contents of a `known_hosts` file that trusts this key.
    pub fn known_hosts(&self) -> Result<String, InvalidKey> {
        Ok(format!("{} {}\n", crate::config::KEY_ALIAS, self.0.public_key().to_openssh()?))
    }
}
