//! Sigstore bundles (version 0.3), and the two formats that cosign wrote before them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::key::id_of;
use crate::statement::{PAYLOAD_TYPE, signed_bytes};
use crate::{PublicKey, STATEMENT_MAX, Statement, predicate};

/// Maximum size of an encoded bundle, in bytes. It contains its statement in base64.
pub const BUNDLE_MAX: usize = STATEMENT_MAX / 2 * 3;
/// Maximum number of signatures in one envelope.
const SIGNATURES_MAX: usize = 8;
const MEDIA_TYPE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";

/// A bundle that cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BundleError {
    /// The named part is not what the format requires.
    #[error("its {0} is malformed")]
    Malformed(&'static str),
    /// The statement exceeds [`STATEMENT_MAX`].
    #[error("it exceeds the limit of {} MiB", STATEMENT_MAX >> 20)]
    TooLarge,
    /// The bundle is well formed, but signs a file instead of a statement.
    #[error("it holds no in-toto statement")]
    NoStatement,
}

/// A statement with its signatures, which [`check`](crate::check) verifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bundle {
    pub(crate) statement: Statement,
    pub(crate) signatures: Vec<Vec<u8>>,
    payload: Vec<u8>,
    /// Whether the payload is an in-toto statement in a DSSE envelope.
    is_enveloped: bool,
    key_id: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    payload: String,
    payload_type: String,
    signatures: Vec<Signature>,
}

#[derive(Deserialize)]
struct Signature {
    sig: String,
}

impl Bundle {
    /// Encodes a statement and its signature as a bundle.
    pub fn encode(statement: &[u8], signature: &[u8], key: &PublicKey) -> Vec<u8> {
        let payload = STANDARD.encode(statement);
        let sig = STANDARD.encode(signature);
        let hint = key.hint();

        // Base64 needs no escaping in JSON.
        let material = format!(r#"{{"publicKey":{{"hint":"{hint}"}}}}"#);
        let envelope = format!(
            r#"{{"payload":"{payload}","payloadType":"{PAYLOAD_TYPE}","signatures":[{{"sig":"{sig}"}}]}}"#
        );
        format!(
            r#"{{"mediaType":"{MEDIA_TYPE}","verificationMaterial":{material},"dsseEnvelope":{envelope}}}"#
        )
        .into_bytes()
    }

    /// Parses an untrusted bundle.
    pub fn parse(bytes: &[u8]) -> Result<Self, BundleError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Encoded {
            media_type: String,
            verification_material: Material,
            dsse_envelope: Option<Envelope>,
            message_signature: Option<IgnoredAny>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Material {
            public_key: Option<Hint>,
            certificate: Option<IgnoredAny>,
            x509_certificate_chain: Option<IgnoredAny>,
        }
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Hint {
            #[serde(default)]
            hint: String,
        }

        let encoded: Encoded = json(bytes, "bundle")?;
        if encoded.media_type != MEDIA_TYPE {
            return Err(BundleError::Malformed("media type"));
        }

        // Only a hint that is a SHA-256 digest names a key. A bundle with a certificate names none.
        let key_id = match encoded.verification_material {
            Material { public_key: Some(Hint { hint }), .. } => {
                let digest = base64(&hint, "key hint")?;
                if digest.len() == 32 { Some(id_of(&digest)) } else { None }
            }
            Material { certificate: None, x509_certificate_chain: None, .. } => {
                return Err(BundleError::Malformed("verification material"));
            }
            Material { .. } => None,
        };

        match (encoded.dsse_envelope, encoded.message_signature) {
            (Some(envelope), None) => Ok(Self { key_id, ..Self::of_envelope(&envelope)? }),
            (None, Some(_)) => Err(BundleError::NoStatement),
            _ => Err(BundleError::Malformed("bundle")),
        }
    }

    /// Parses a bare DSSE envelope, as in the `.att` tags of cosign 2.
    pub fn parse_envelope(bytes: &[u8]) -> Result<Self, BundleError> {
        Self::of_envelope(&json(bytes, "envelope")?)
    }

    /// Parses a "simple signing" payload and its signature in base64, as in the `.sig` tags of
    /// cosign 2.
    pub fn parse_simple_signing(payload: &[u8], signature: &str) -> Result<Self, BundleError> {
        let parsed: Value = json(payload, "payload")?;
        let digest = parsed.pointer("/critical/image/docker-manifest-digest");
        let digest = digest.and_then(Value::as_str).ok_or(BundleError::Malformed("payload"))?;
        let predicate_type = predicate::SIGNATURE.to_owned();
        Ok(Self {
            statement: Statement { subjects: vec![digest.to_owned()], predicate_type },
            signatures: vec![base64(signature, "signature")?],
            payload: payload.to_vec(),
            is_enveloped: false,
            key_id: None,
        })
    }

    fn of_envelope(envelope: &Envelope) -> Result<Self, BundleError> {
        if envelope.payload_type != PAYLOAD_TYPE {
            return Err(BundleError::Malformed("payload type"));
        }
        if !(1..=SIGNATURES_MAX).contains(&envelope.signatures.len()) {
            return Err(BundleError::Malformed("list of signatures"));
        }

        let signatures = envelope.signatures.iter().map(|it| base64(&it.sig, "signature"));
        let signatures = signatures.collect::<Result<_, _>>()?;
        let payload = base64(&envelope.payload, "payload")?;
        let statement = Statement::parse(&payload)?;
        Ok(Self { statement, signatures, payload, is_enveloped: true, key_id: None })
    }

    /// Returns the statement's predicate type.
    pub fn predicate_type(&self) -> &str {
        &self.statement.predicate_type
    }

    /// Returns the id of the key that the bundle claims to be signed with. It is not verified.
    pub fn claimed_key(&self) -> Option<&str> {
        self.key_id.as_deref()
    }

    /// Returns the encoded statement, unless this is a "simple signing" payload.
    pub fn statement(&self) -> Option<&[u8]> {
        self.is_enveloped.then_some(&self.payload[..])
    }

    /// Returns the statement's predicate, or `null` if it has none.
    pub fn predicate(&self) -> Value {
        #[derive(Deserialize)]
        struct Only {
            predicate: Value,
        }
        serde_json::from_slice(&self.payload).map_or(Value::Null, |only: Only| only.predicate)
    }

    /// Returns the bytes that the signatures cover.
    pub(crate) fn signed_bytes(&self) -> Vec<u8> {
        if self.is_enveloped { signed_bytes(&self.payload) } else { self.payload.clone() }
    }
}

fn json<'a, T: Deserialize<'a>>(bytes: &'a [u8], part: &'static str) -> Result<T, BundleError> {
    if bytes.len() > BUNDLE_MAX {
        return Err(BundleError::TooLarge);
    }
    serde_json::from_slice(bytes).map_err(|_| BundleError::Malformed(part))
}

fn base64(text: &str, part: &'static str) -> Result<Vec<u8>, BundleError> {
    STANDARD.decode(text).map_err(|_| BundleError::Malformed(part))
}
