//! Signed checkpoints.

use ring::error::KeyRejected;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use towline_proto::v1::AuditCheckpoint;

use crate::chain::framed;

/// The key that signs checkpoints. Its `Debug` output has only the public key.
#[derive(Debug)]
pub struct Signer(Ed25519KeyPair);

impl Signer {
    /// Derives the key from 32 secret bytes.
    pub fn from_seed(seed: &[u8]) -> Result<Self, KeyRejected> {
        Ed25519KeyPair::from_seed_unchecked(seed).map(Self)
    }

    /// Returns the key that verifies this signer's checkpoints.
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    /// Sets the checkpoint's signature.
    pub fn sign(&self, checkpoint: &mut AuditCheckpoint) {
        checkpoint.signature = self.0.sign(&message(checkpoint)).as_ref().to_vec();
    }
}

/// Returns whether the holder of `public_key` has signed the checkpoint.
pub(crate) fn is_signed_by(checkpoint: &AuditCheckpoint, public_key: &[u8]) -> bool {
    let key = UnparsedPublicKey::new(&ED25519, public_key);
    key.verify(&message(checkpoint), &checkpoint.signature).is_ok()
}

fn message(checkpoint: &AuditCheckpoint) -> Vec<u8> {
    let AuditCheckpoint {
        cluster_id,
        time_ms,
        first_sequence,
        last_sequence,
        previous_hash,
        last_hash,
        signature: _,
    } = checkpoint;
    framed(
        "towline.audit.checkpoint/1",
        &[*time_ms, *first_sequence, *last_sequence],
        [cluster_id.as_bytes(), previous_hash.as_slice(), last_hash.as_slice()],
    )
}
