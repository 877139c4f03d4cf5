//! OpenVEX documents: statements that a vulnerability does or does not affect a product.
//!
//! A product is the image or one of its packages. Of the statements about a finding, the latest
//! counts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use packageurl::PackageUrl;
use serde::Deserialize;
use towline_proto::v1;
use towline_sdk::human;

use crate::purl;

/// Maximum size of a document.
pub const DOCUMENT_MAX: usize = 16 << 20;

/// The statements of any number of documents.
#[derive(Debug, Default)]
pub struct Vex {
    statements: Vec<Statement>,
    /// The indices of the statements, by upper-case vulnerability id.
    by_id: BTreeMap<String, Vec<usize>>,
}

#[derive(Deserialize)]
struct Document {
    timestamp: Option<String>,
    statements: Vec<Statement>,
}

/// A statement about one vulnerability.
#[derive(Debug, Deserialize)]
pub struct Statement {
    vulnerability: Vulnerability,
    products: Vec<Component>,
    status: Status,
    justification: Option<String>,
    impact_statement: Option<String>,
    timestamp: Option<String>,
    /// The statement's timestamp, or else its document's.
    #[serde(skip)]
    time: Option<Timestamp>,
}

#[derive(Debug, Deserialize)]
struct Vulnerability {
    name: String,
    #[serde(default)]
    aliases: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    NotAffected,
    Affected,
    Fixed,
    UnderInvestigation,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Component {
    #[serde(rename = "@id")]
    id: Option<String>,
    identifiers: BTreeMap<String, String>,
    hashes: BTreeMap<String, String>,
    subcomponents: Vec<Component>,
}

/// The reason why a text is not an OpenVEX document that can be applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VexError {
    /// The text exceeds [`DOCUMENT_MAX`].
    #[error("it is larger than {}", human::bytes(DOCUMENT_MAX as u64))]
    TooLarge,
    /// The text is not JSON, or lacks a field.
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
    /// The `not_affected` statement about this vulnerability gives no reason.
    #[error("{0} needs a `justification` or an `impact_statement`")]
    Unjustified(String),
    /// The statement about this vulnerability has an invalid time.
    #[error("the `timestamp` of {0} is not in RFC 3339")]
    Timestamp(String),
}

impl Vex {
    /// Adds the statements of an OpenVEX 0.2 document. An invalid one adds nothing.
    pub fn add(&mut self, text: &str) -> Result<(), VexError> {
        if text.len() > DOCUMENT_MAX {
            return Err(VexError::TooLarge);
        }
        let Document { timestamp, mut statements } = serde_json::from_str(text)?;

        // Validate all statements before adding any.
        for statement in &mut statements {
            let name = &statement.vulnerability.name;
            if statement.status == Status::NotAffected && statement.justification().is_empty() {
                return Err(VexError::Unjustified(name.clone()));
            }
            let time = statement.timestamp.as_ref().or(timestamp.as_ref());
            let time = time.map(|time| time.parse()).transpose();
            statement.time = time.map_err(|_| VexError::Timestamp(name.clone()))?;
        }

        for statement in statements {
            let Vulnerability { name, aliases } = &statement.vulnerability;
            for id in aliases.iter().chain([name]) {
                self.by_id.entry(id.to_uppercase()).or_default().push(self.statements.len());
            }
            self.statements.push(statement);
        }
        Ok(())
    }

    /// Returns the latest statement about a finding, if it says that the image is not vulnerable.
    pub(crate) fn suppressing(
        &self,
        image: &v1::Image,
        finding: &v1::ScanMatch,
    ) -> Option<&Statement> {
        let ids = finding.aliases.iter().chain([&finding.id]);
        let candidates = ids.filter_map(|id| self.by_id.get(&id.to_uppercase())).flatten();
        let covering = candidates.filter(|index| self.statements[**index].covers(image, finding));

        // Of statements with the same time, the one that was added last counts.
        let latest = covering.max_by_key(|index| (self.statements[**index].time, **index))?;
        let latest = &self.statements[*latest];
        matches!(latest.status, Status::NotAffected | Status::Fixed).then_some(latest)
    }
}

impl Statement {
    /// Returns the status as OpenVEX spells it.
    pub fn status(&self) -> &'static str {
        match self.status {
            Status::NotAffected => "not_affected",
            Status::Affected => "affected",
            Status::Fixed => "fixed",
            Status::UnderInvestigation => "under_investigation",
        }
    }

    /// Returns the justification, or else the impact statement.
    pub fn justification(&self) -> &str {
        self.justification.as_ref().or(self.impact_statement.as_ref()).map_or("", String::as_str)
    }

    fn covers(&self, image: &v1::Image, finding: &v1::ScanMatch) -> bool {
        let package = finding.purl.parse::<PackageUrl<'_>>().ok();
        self.products.iter().any(|product| {
            let parts = &product.subcomponents;
            (product.is_image(image) || product.is_package(package.as_ref(), &finding.purl))
                && (parts.is_empty()
                    || parts.iter().any(|part| part.is_package(package.as_ref(), &finding.purl)))
        })
    }
}

impl Component {
    fn ids(&self) -> impl Iterator<Item = &str> {
        self.id.iter().chain(self.identifiers.get("purl")).map(String::as_str)
    }

    /// Returns whether this is the package with the URL `text`. `parsed` is that URL, if it is valid.
    fn is_package(&self, parsed: Option<&PackageUrl<'_>>, text: &str) -> bool {
        self.ids().any(|id| match (id.parse(), parsed) {
            (Ok(pattern), Some(package)) => purl::names_package(&pattern, package),
            // A scanner can report a URL that the specification does not allow.
            _ => !id.is_empty() && id == text,
        })
    }

    fn is_image(&self, image: &v1::Image) -> bool {
        let hash = self.hashes.get("sha-256").map(|hex| format!("sha256:{hex}"));
        hash.as_ref() == Some(&image.digest)
            || self.ids().any(|id| match id.parse() {
                Ok(pattern) => purl::names_image(&pattern, image),
                Err(_) => id == image.name || id.rsplit('@').next() == Some(image.digest.as_str()),
            })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn suppresses(statements: &[Value]) -> bool {
        let document = json!({"timestamp": "2030-01-02T00:00:00Z", "statements": statements});
        let mut vex = Vex::default();
        vex.add(&document.to_string()).unwrap();
        let name = "team/web:2".into();
        let digest = "sha256:ab".into();
        let found = v1::ScanMatch {
            id: "GHSA-abcd".into(),
            aliases: vec!["CVE-2099-1".into()],
            purl: "pkg:npm/%40team/left@1.0%2Bb?arch=all".into(),
            ..Default::default()
        };
        vex.suppressing(&v1::Image { name, digest, ..Default::default() }, &found).is_some()
    }

    fn fixed(product: &Value) -> Value {
        json!({"vulnerability": {"name": "cve-2099-1"}, "products": [product], "status": "fixed"})
    }

    #[test]
    fn a_statement_applies_only_to_its_products() {
        let applies = |id: &str| suppresses(&[fixed(&json!({"@id": id}))]);
        let own = ["team/web:2", "sha256:ab", "pkg:oci/x@sha256%3Aab", "pkg:oci/web?tag=2"];
        for id in own.into_iter().chain(["pkg:npm/@team/left", "pkg:npm/%40team/left@1.0+b"]) {
            assert!(applies(id), "{id}");
        }
        let others = ["web:3", "pkg:oci/web@sha256:cd", "pkg:oci/web?tag=3", "pkg:npm/left"];
        for id in others.into_iter().chain(["pkg:npm/@team/left@2", "pkg:npm/@team/left?arch=x"]) {
            assert!(!applies(id), "{id}");
        }
        let part = |id: &str| json!({"@id": "pkg:oci/web", "subcomponents": [{"@id": id}]});
        assert!(suppresses(&[fixed(&part("pkg:npm/@team/left"))]));
        assert!(!suppresses(&[fixed(&part("pkg:npm/right"))]));
    }

    #[test]
    fn the_latest_statement_counts() {
        let fixed = fixed(&json!({"@id": "team/web:2"}));
        let affected = |time: &str| {
            let mut statement = fixed.clone();
            statement["status"] = json!("affected");
            statement["timestamp"] = json!(time);
            statement
        };
        assert!(!suppresses(&[affected("2030-01-03T00:00:00Z"), fixed.clone()]));
        assert!(suppresses(&[fixed.clone(), affected("2030-01-01T00:00:00Z")]));
    }

    #[test]
    fn not_affected_needs_a_reason() {
        let mut statement = fixed(&json!({}));
        statement["status"] = json!("not_affected");
        let added = Vex::default().add(&json!({"statements": [statement]}).to_string());
        assert!(matches!(added, Err(VexError::Unjustified(_))));
    }
}
