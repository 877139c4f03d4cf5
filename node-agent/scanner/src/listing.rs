//! Grype's `latest.json`, which names the newest archive of a database. This module does no IO.

use jiff::Timestamp;
use serde::Deserialize;
use towline_images::Digest;

use crate::error::excerpt;

/// Maximum size of a listing, in bytes.
pub const LISTING_MAX: u64 = 64 << 10;
/// Grype rounds a build time to seconds in a listing, but cuts it off when it reads a database.
const ROUNDING_MS: u64 = 1000;

/// The archive that a listing names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The archive's URL.
    pub url: String,
    /// The archive's checksum.
    pub checksum: Digest,
    /// The time at which its database was built.
    pub built_ms: u64,
    /// The publisher will build no further database of this schema.
    pub has_ended: bool,
}

/// The reason why a listing cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListingError {
    /// The document has another format.
    #[error("the response is not Grype's latest.json: {0}")]
    Format(String),
    /// The database is for another generation of Grype.
    #[error("the listing has schema `{0}`, but Grype needs schema 6")]
    Schema(String),
    /// A field has an invalid value.
    #[error("the listing's `{field}` is not {expected}")]
    Field {
        /// The field's name.
        field: &'static str,
        /// A description of the valid values.
        expected: &'static str,
    },
}

#[derive(Deserialize)]
struct Document {
    #[serde(default)]
    status: String,
    #[serde(rename = "schemaVersion")]
    schema: String,
    built: String,
    path: String,
    checksum: String,
}

/// Returns the URL of a source's listing, as Grype derives it from `db.update-url`.
pub fn listing_url(source: &str) -> String {
    if source.ends_with(".json") {
        return source.to_owned();
    }
    format!("{}/v6/latest.json", source.trim_end_matches('/'))
}

impl Listing {
    /// Parses the listing that came from `url`.
    pub fn parse(url: &str, text: &[u8]) -> Result<Self, ListingError> {
        let document: Document = serde_json::from_slice(text)
            .map_err(|error| ListingError::Format(excerpt(&error.to_string(), 100)))?;
        if !document.schema.trim_start_matches('v').starts_with("6.") {
            return Err(ListingError::Schema(excerpt(&document.schema, 32)));
        }

        let built = document.built.parse::<Timestamp>().ok();
        let built_ms = built.and_then(|time| u64::try_from(time.as_millisecond()).ok());
        let built_ms = built_ms.ok_or(invalid("built", "a time"))?;
        let checksum = document.checksum.parse();
        let checksum = checksum.map_err(|_| invalid("checksum", "a SHA-256 digest"))?;

        // The path is appended as text. Resolving it as a reference would take the colons of a
        // published name for a scheme, and would let a listing name any other server.
        if !document.path.split('/').all(is_plain_segment) {
            return Err(invalid("path", "a file in the listing's directory"));
        }
        let directory = url.rsplit_once('/').map_or(url, |(directory, _)| directory);
        let url = format!("{directory}/{}", document.path);

        Ok(Self { url, checksum, built_ms, has_ended: document.status == "eol" })
    }

    /// Returns whether the listed database is newer than one that was built at `built_ms`.
    pub fn is_newer_than(&self, built_ms: u64) -> bool {
        self.built_ms > built_ms.saturating_add(ROUNDING_MS)
    }

    /// Returns whether the listed database is older than one that was built at `built_ms`.
    pub fn is_older_than(&self, built_ms: u64) -> bool {
        self.built_ms.saturating_add(ROUNDING_MS) < built_ms
    }
}

fn invalid(field: &'static str, expected: &'static str) -> ListingError {
    ListingError::Field { field, expected }
}

fn is_plain_segment(segment: &str) -> bool {
    let is_plain = segment.chars().all(|c| c.is_ascii_alphanumeric() || "._-:+~".contains(c));
    is_plain && !["", ".."].contains(&segment)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const URL: &str = "https://mirror.example/databases/v6/latest.json";
    const ARCHIVE: &str = "vulnerability-db_v6.0.0_2024-11-25T01:31:56Z_1732718597.tar.zst";

    fn parse_with(field: &str, value: &str) -> Result<Listing, ListingError> {
        let mut document = json!({
            "status": "active",
            "schemaVersion": "v6.0.0",
            "built": "2024-11-27T14:43:17Z",
            "path": ARCHIVE,
            "checksum": Digest::of(b"archive").to_string(),
        });
        document[field] = value.into();
        Listing::parse(URL, document.to_string().as_bytes())
    }

    #[test]
    fn a_listing_names_an_archive_next_to_itself() {
        for source in [URL, "https://mirror.example/databases", "https://mirror.example/databases/"]
        {
            assert_eq!(listing_url(source), URL);
        }

        let listing = parse_with("unknown", "ignored").unwrap();
        assert_eq!(listing.url, format!("https://mirror.example/databases/v6/{ARCHIVE}"));
        assert_eq!((listing.built_ms, listing.has_ended), (1_732_718_597_000, false));
        assert!(parse_with("status", "eol").unwrap().has_ended);

        assert!(!listing.is_newer_than(listing.built_ms - 1000));
        assert!(listing.is_newer_than(listing.built_ms - 2000));
    }

    #[test]
    fn an_invalid_listing_is_refused() {
        for path in ["", "../a", "a/../../b", "%2e%2e/a", "https://other.example/a", "a?b", "a\\b"]
        {
            assert!(matches!(parse_with("path", path), Err(ListingError::Field { .. })), "{path}");
        }
        for (field, value) in [("checksum", ""), ("checksum", "xxh64:00"), ("built", "today")] {
            assert!(matches!(parse_with(field, value), Err(ListingError::Field { .. })), "{value}");
        }
        for schema in ["v5.0.0", "v60.0.0", "7.0.0"] {
            assert!(matches!(parse_with("schemaVersion", schema), Err(ListingError::Schema(_))));
        }
        assert!(matches!(Listing::parse(URL, b"<html>"), Err(ListingError::Format(_))));
    }
}
