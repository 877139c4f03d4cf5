//! Bootstrap secrets: random strings that an operator gives to the members and to whoever enrolls,
//! before the cluster and its CA exist.
//!
//! A secret carries no pin. Its holder first calls [`identify`] on an unauthenticated connection,
//! and trusts the CA in the response only if the member proves that it knows the secret. Only
//! values derived from the secret are ever sent.

use std::ops::RangeInclusive;

use prost::Message as _;
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SecureRandom as _, SystemRandom};
use towline_proto::ids::TokenId;
use towline_proto::v1::{IdentifyRequest, IdentifyResponse, MemberStatement};

use crate::enroll::{EnrollError, JoinToken};
use crate::generated::bootstrap_client::BootstrapClient;
use crate::identity::hex;
use crate::route::Router;
use crate::status::RpcError;
use crate::{grpc, tls};

/// Allowed lengths of a secret. Its id is public, so a short one could be guessed offline.
pub const SECRET_CHARS: RangeInclusive<usize> = 32..=256;
/// Length of a nonce in bytes.
pub const NONCE_LEN: usize = 32;

/// The pin of a token that is derived from a secret. No certificate has this digest.
const NO_PIN: [u8; 32] = *b"towline bootstrap secret: no pin";

impl JoinToken {
    /// Derives the token for a bootstrap secret. Returns `None` if the text is not a valid secret,
    /// or begins like a join token.
    pub fn from_secret(text: &str) -> Option<Self> {
        let is_valid = SECRET_CHARS.contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic())
            && !matches!(text.as_bytes(), [b't', b'o', b'w', b'0'..=b'9', b'.', ..]);
        if !is_valid {
            return None;
        }

        let key = hmac::Key::new(HMAC_SHA256, text.as_bytes());
        let id = TokenId::from_bytes(*hmac::sign(&key, b"towline id").as_ref().first_chunk()?);
        Some(Self { id, secret: hex(hmac::sign(&key, b"towline enroll").as_ref()), pin: NO_PIN })
    }

    /// Returns whether the token is derived from a bootstrap secret, and so pins no CA.
    pub fn is_secret(&self) -> bool {
        self.pin == NO_PIN
    }
}

/// Answers an `Identify` call, proving that this member knows `secret`.
pub fn prove(secret: &JoinToken, nonce: &[u8], statement: &MemberStatement) -> IdentifyResponse {
    let statement = statement.encode_to_vec();
    let proof = hmac::sign(&proof_key(secret), &[nonce, &statement].concat());
    IdentifyResponse { statement, proof: proof.as_ref().to_vec() }
}

/// Asks the member at `endpoint` to describe itself, and verifies that it knows `secret`.
pub async fn identify(endpoint: &str, secret: &JoinToken) -> Result<MemberStatement, EnrollError> {
    identify_via(endpoint, secret, &Router::default()).await
}

pub(crate) async fn identify_via(
    endpoint: &str,
    secret: &JoinToken,
    router: &Router,
) -> Result<MemberStatement, EnrollError> {
    let mut nonce = [0; NONCE_LEN];
    SystemRandom::new()
        .fill(&mut nonce)
        .map_err(|_| RpcError::Internal("the system random number generator failed".into()))?;

    let channel = grpc::connect_via(endpoint, tls::unverified_client_config()?, router).await?;
    let request = IdentifyRequest { secret_id: secret.id.to_vec(), nonce: nonce.to_vec() };
    let response = BootstrapClient::new(channel).identify(request).await.map_err(|status| {
        match status.code() {
            tonic::Code::Unimplemented => RpcError::refused(
                "this member does not support bootstrap secrets: upgrade it, or use a join token",
            ),
            _ => status.into(),
        }
    })?;

    verify(secret, &nonce, response.get_ref()).ok_or(EnrollError::OtherCa)
}

fn verify(
    secret: &JoinToken,
    nonce: &[u8],
    response: &IdentifyResponse,
) -> Option<MemberStatement> {
    let signed = [nonce, &response.statement].concat();
    hmac::verify(&proof_key(secret), &signed, &response.proof).ok()?;
    MemberStatement::decode(response.statement.as_slice()).ok()
}

fn proof_key(secret: &JoinToken) -> hmac::Key {
    hmac::Key::new(HMAC_SHA256, secret.secret.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(letter: &str) -> JoinToken {
        letter.repeat(32).parse().unwrap()
    }

    #[test]
    fn a_secret_is_long_and_printable_and_is_not_a_damaged_token() {
        let text = "!@#$%&*()-_=+[]{}<>:?.".repeat(2);
        let token: JoinToken = format!(" {text}\n").parse().unwrap();
        assert!(token.is_secret() && !token.to_string().contains(&text));
        assert_eq!(token.to_string().parse::<JoinToken>().unwrap(), token);
        let long = "a".repeat(32);
        let two = format!("{long}\n{long}");
        for bad in ["a".repeat(31), "a".repeat(257), "é".repeat(32), format!("tow1.{long}"), two] {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
    }

    /// Members and clients of different versions must derive the same values.
    #[test]
    fn the_derivation_is_stable() {
        assert_eq!(hex(secret("a").id.as_bytes()), "69219316c956fe05b27e1e27123e4fae");
        let expected = "492c55e0c6258ba151093b9e06eeea746954aed877cab5be1d9f0d908d7d1348";
        assert_eq!(secret("a").secret, expected);
    }

    #[test]
    fn a_proof_holds_only_for_its_secret_nonce_and_statement() {
        let statement = MemberStatement { ca_pem: "ours".into(), ..Default::default() };
        let nonce = [1; NONCE_LEN];
        let ours = secret("a");
        let response = prove(&ours, &nonce, &statement);
        assert_eq!(verify(&ours, &nonce, &response), Some(statement));
        assert_eq!(verify(&secret("b"), &nonce, &response), None);
        assert_eq!(verify(&ours, &[2; NONCE_LEN], &response), None);
        let other = MemberStatement { ca_pem: "theirs".into(), ..Default::default() };
        let changed = IdentifyResponse { statement: other.encode_to_vec(), ..response };
        assert_eq!(verify(&ours, &nonce, &changed), None);
    }
}
