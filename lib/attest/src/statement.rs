//! In-toto statements, and the bytes that DSSE signs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::BundleError;

/// Maximum size of an encoded statement, in bytes.
pub const STATEMENT_MAX: usize = 16 << 20;
/// The DSSE payload type of a statement.
pub(crate) const PAYLOAD_TYPE: &str = "application/vnd.in-toto+json";

const TYPE: &str = "https://in-toto.io/Statement/v1";
/// The type that `cosign attest` writes.
const OLDER_TYPE: &str = "https://in-toto.io/Statement/v0.1";

/// A statement without its predicate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// The digests of the images that it is about, as `sha256:…`.
    pub subjects: Vec<String>,
    /// The type of its predicate.
    pub predicate_type: String,
}

impl Statement {
    /// Encodes a statement about the image with this name and digest (`sha256:…`).
    pub fn encode(name: &str, digest: &str, predicate_type: &str, predicate: &Value) -> Vec<u8> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Encoded<'a> {
            #[serde(rename = "_type")]
            kind: &'a str,
            subject: Value,
            predicate_type: &'a str,
            predicate: &'a Value,
        }

        let hex = digest.strip_prefix("sha256:").unwrap_or(digest);
        let name = if name.is_empty() { digest } else { name };
        let subject = json!([{ "name": name, "digest": { "sha256": hex } }]);
        // Strings and JSON values always serialise.
        serde_json::to_vec(&Encoded { kind: TYPE, subject, predicate_type, predicate })
            .unwrap_or_default()
    }

    /// Parses an untrusted statement.
    pub fn parse(bytes: &[u8]) -> Result<Self, BundleError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Header {
            #[serde(rename = "_type")]
            kind: String,
            subject: Vec<Subject>,
            predicate_type: String,
        }
        #[derive(Deserialize)]
        struct Subject {
            digest: BTreeMap<String, String>,
        }

        if bytes.len() > STATEMENT_MAX {
            return Err(BundleError::TooLarge);
        }
        let header: Header =
            serde_json::from_slice(bytes).map_err(|_| BundleError::Malformed("statement"))?;
        if header.kind != TYPE && header.kind != OLDER_TYPE {
            return Err(BundleError::Malformed("statement type"));
        }

        // The type is printed, so it is limited to the characters of a URI.
        let predicate_type = header.predicate_type;
        if predicate_type.len() > 256 || !predicate_type.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(BundleError::Malformed("predicate type"));
        }

        let digests = header.subject.iter().filter_map(|subject| subject.digest.get("sha256"));
        Ok(Self { subjects: digests.map(|hex| format!("sha256:{hex}")).collect(), predicate_type })
    }
}

/// Returns DSSE's pre-authentication encoding of a statement.
pub(crate) fn signed_bytes(statement: &[u8]) -> Vec<u8> {
    let header = format!("DSSEv1 {} {PAYLOAD_TYPE} {} ", PAYLOAD_TYPE.len(), statement.len());
    [header.as_bytes(), statement].concat()
}
