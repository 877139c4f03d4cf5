//! OpenVEX documents: statements that a vulnerability does or does not affect a product.
//!
//! A product is the image or one of its packages. Of the statements about a finding, the latest
//! counts.

use std::collections::BTreeMap;
use std::path::PathBuf;

use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use towline_proto::v1;
use towline_sdk::human;

use crate::error::Failure;
use crate::input;

/// Maximum size of a document.
const DOCUMENT_MAX: usize = 16 << 20;

/// The statements of all documents, oldest first, by upper-case vulnerability id.
#[derive(Debug, Default)]
pub(super) struct Vex {
    statements: Vec<Statement>,
    by_id: BTreeMap<String, Vec<usize>>,
}

#[derive(Deserialize)]
struct Document {
    timestamp: Option<String>,
    statements: Vec<Statement>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Statement {
    vulnerability: Vulnerability,
    products: Vec<Component>,
    status: Status,
    justification: Option<String>,
    impact_statement: Option<String>,
    timestamp: Option<String>,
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

/// A package URL, decoded.
#[derive(Debug)]
struct Purl {
    /// The type, namespace and name.
    name: String,
    version: Option<String>,
    qualifiers: BTreeMap<String, String>,
}

impl Vex {
    pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<Self> {
        let mut dated = Vec::new();
        for path in paths {
            let shown = human::printable(&path.to_string_lossy());
            let unreadable =
                |error| Failure::usage(format!("could not read `{shown}`")).because(error);
            let text = input::read(path, DOCUMENT_MAX).map_err(unreadable)?;
            dated.extend(parse(&text).map_err(|reason| {
                Failure::usage(format!(
                    "`{shown}` is not valid OpenVEX: {}",
                    human::excerpt(&reason)
                ))
                .hint("use OpenVEX 0.2 in JSON; CSAF and CycloneDX VEX are not supported")
            })?);
        }
        Ok(Self::new(dated))
    }

    fn new(mut dated: Vec<(Option<Timestamp>, Statement)>) -> Self {
        dated.sort_by_key(|(time, _)| *time);
        let mut vex = Self::default();
        for (index, (_, statement)) in dated.into_iter().enumerate() {
            let Vulnerability { name, aliases } = &statement.vulnerability;
            for id in aliases.iter().chain([name]) {
                vex.by_id.entry(id.to_uppercase()).or_default().push(index);
            }
            vex.statements.push(statement);
        }
        vex
    }

    /// Returns the latest statement about a finding, if it says that the image is not vulnerable.
    pub(super) fn suppressing(
        &self,
        image: &v1::Image,
        found: &v1::ScanMatch,
    ) -> Option<&Statement> {
        let ids = found.aliases.iter().chain([&found.id]);
        let candidates = ids.filter_map(|id| self.by_id.get(&id.to_uppercase())).flatten();
        let latest =
            candidates.filter(|index| self.statements[**index].covers(image, found)).max()?;
        let latest = &self.statements[*latest];
        matches!(latest.status, Status::NotAffected | Status::Fixed).then_some(latest)
    }
}

/// Returns a document's statements with their times.
fn parse(text: &str) -> Result<Vec<(Option<Timestamp>, Statement)>, String> {
    if text.len() > DOCUMENT_MAX {
        return Err(format!("it is larger than {}", human::bytes(DOCUMENT_MAX as u64)));
    }
    let Document { timestamp, statements } =
        serde_json::from_str(text).map_err(|error| error.to_string())?;
    let dated = statements.into_iter().map(|statement| {
        let name = &statement.vulnerability.name;
        if statement.status == Status::NotAffected && statement.justification().is_empty() {
            return Err(format!("{name} needs a `justification` or an `impact_statement`"));
        }
        let time = statement.timestamp.as_ref().or(timestamp.as_ref());
        let time = time.map(|time| time.parse::<Timestamp>()).transpose();
        let time = time.map_err(|_| format!("the `timestamp` of {name} is not in RFC 3339"))?;
        Ok((time, statement))
    });
    dated.collect()
}

impl Statement {
    pub(super) fn status(&self) -> &'static str {
        match self.status {
            Status::NotAffected => "not_affected",
            Status::Affected => "affected",
            Status::Fixed => "fixed",
            Status::UnderInvestigation => "under_investigation",
        }
    }

    pub(super) fn justification(&self) -> &str {
        self.justification.as_ref().or(self.impact_statement.as_ref()).map_or("", String::as_str)
    }

    fn covers(&self, image: &v1::Image, found: &v1::ScanMatch) -> bool {
        let purl = Purl::parse(&found.purl);
        let is_package = |component: &Component| {
            let mut patterns = component.ids().filter_map(Purl::parse);
            purl.as_ref().is_some_and(|purl| patterns.any(|pattern| pattern.includes(purl)))
        };
        self.products.iter().any(|product| {
            let parts = &product.subcomponents;
            (product.is_image(image) || is_package(product))
                && (parts.is_empty() || parts.iter().any(is_package))
        })
    }
}

impl Component {
    fn ids(&self) -> impl Iterator<Item = &str> {
        self.id.iter().chain(self.identifiers.get("purl")).map(String::as_str)
    }

    fn is_image(&self, image: &v1::Image) -> bool {
        let hash = self.hashes.get("sha-256").map(|hex| format!("sha256:{hex}"));
        let last = image.name.rsplit('/').next().unwrap_or_default();
        let (name, tag) = last.split_once(':').unwrap_or((last, "latest"));
        let names_it = |id: &str| match Purl::parse(id) {
            Some(Purl { name: kind, version: Some(digest), .. }) => {
                kind.starts_with("oci/") && digest == image.digest
            }
            Some(purl) => {
                purl.name.strip_prefix("oci/") == Some(name)
                    && purl.qualifiers.get("tag").is_none_or(|wanted| wanted == tag)
            }
            None => id == image.name || id.rsplit('@').next() == Some(image.digest.as_str()),
        };
        hash.as_ref() == Some(&image.digest) || self.ids().any(names_it)
    }
}

impl Purl {
    fn parse(text: &str) -> Option<Self> {
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let text = text.strip_prefix("pkg:")?.split('#').next()?;
        let (text, query) = text.split_once('?').unwrap_or((text, ""));
        // An `@` before a `/` begins an npm scope.
        let split = text.rsplit_once('@').filter(|(_, version)| !version.contains('/'));
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        Some(Self {
            name: decode(split.map_or(text, |(name, _)| name)).to_lowercase(),
            version: split.map(|(_, version)| decode(version)),
            qualifiers: pairs.map(|(key, value)| (key.to_lowercase(), decode(value))).collect(),
        })
    }

    /// Returns whether `other` has this name, and any version and qualifiers that this one has.
    fn includes(&self, other: &Self) -> bool {
        self.name == other.name
            && (self.version.is_none() || self.version == other.version)
            && self.qualifiers.iter().all(|(key, value)| other.qualifiers.get(key) == Some(value))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn suppresses(statements: &[Value]) -> bool {
        let document = json!({"timestamp": "2030-01-02T00:00:00Z", "statements": statements});
        let vex = Vex::new(parse(&document.to_string()).unwrap());
        let (name, digest) = ("team/web:2".into(), "sha256:ab".into());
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
        assert!(parse(&json!({"statements": [statement]}).to_string()).is_err());
    }
}
