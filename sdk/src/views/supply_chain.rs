//! The views of signing keys, and of an image's attestations and overdue findings.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, ScanState};

use super::{non_empty, non_zero};

/// A public signing key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct SigningKeyView {
    /// Always `towline.signing-key/1`.
    pub schema: &'static str,
    /// `sha256:` and the digest of the public key.
    pub id: String,
    /// The project; null for the key of shared images.
    pub project: Option<String>,
    /// Unix time of the key's creation, in milliseconds.
    pub created_ms: u64,
    /// Unix time of the rotation that replaced the key; null for the current key.
    pub retired_ms: Option<u64>,
}

impl From<&v1::SigningKey> for SigningKeyView {
    fn from(key: &v1::SigningKey) -> Self {
        Self {
            schema: "towline.signing-key/1",
            id: key.id.clone(),
            project: non_empty(&key.project),
            created_ms: key.created_ms,
            retired_ms: non_zero(key.retired_ms),
        }
    }
}

/// An image with the state of its scan and its patch clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ImageTrustView {
    /// Always `towline.image-trust/1`.
    pub schema: &'static str,
    /// The manifest digest.
    pub digest: String,
    /// The project; null for a shared image.
    pub project: Option<String>,
    /// The image's names. Empty if only sandboxes still use it.
    pub names: Vec<String>,
    /// Whether the image has attestations. They are not verified for this view.
    pub attested: bool,
    /// `current`, `outdated` (a rescan is due), `stale`, `failed` or `never`.
    pub scan: &'static str,
    /// Unix time of the latest successful scan, in milliseconds.
    pub scanned_ms: Option<u64>,
    /// The reason why the latest scan failed.
    pub scan_error: Option<String>,
    /// The findings of the latest successful scan by severity; null if there was none.
    pub counts: Option<FindingCountsView>,
    /// The number of overdue findings; null if none is known and the scan cannot rule them out.
    pub overdue: Option<u32>,
    /// The findings, most severe first. A list of images has only the first ten overdue ones.
    pub findings: Vec<FindingView>,
    /// The number of running sandboxes of the image.
    pub running: u32,
    /// Up to 100 of them that the caller may see.
    pub sandboxes: Vec<ImageUseView>,
}

/// The number of findings of each severity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct FindingCountsView {
    /// Critical findings.
    pub critical: u32,
    /// Findings of high severity.
    pub high: u32,
    /// Findings of medium severity.
    pub medium: u32,
    /// Findings of low severity.
    pub low: u32,
    /// Negligible findings, and those without a severity.
    pub other: u32,
}

/// An advisory that applies to a package of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct FindingView {
    /// The advisory's id.
    pub id: String,
    /// `critical`, `high`, `medium`, `low`, `negligible` or `unknown`.
    pub severity: &'static str,
    /// The package's name.
    pub package: String,
    /// The installed version.
    pub version: String,
    /// The version with a fix; null if there is none.
    pub fixed_in: Option<String>,
    /// Unix time of the day on which the fix became available; null if it is unknown.
    pub fixed_ms: Option<u64>,
    /// Whether the vulnerability is known to be exploited.
    pub known_exploited: bool,
    /// `base`, `installed`, `application` or `compiler`; null if it is unknown.
    pub origin: Option<&'static str>,
    /// Unix time at which the patch clock started, in milliseconds.
    pub first_seen_ms: u64,
    /// Unix time of the deadline; null if there is none.
    pub due_ms: Option<u64>,
    /// Whether the deadline has passed.
    pub overdue: bool,
}

/// A running sandbox of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ImageUseView {
    /// The sandbox's id.
    pub id: String,
    /// The sandbox's name.
    pub name: String,
    /// The sandbox's project.
    pub project: String,
    /// The sandbox's owner.
    pub owner: String,
}

/// Returns whether an image's scan is recent enough to show that nothing is overdue.
pub fn is_scanned(image: &v1::ImageTrust) -> bool {
    matches!(image.scan_state(), ScanState::Current | ScanState::Outdated)
}

impl From<&v1::ImageTrust> for ImageTrustView {
    fn from(image: &v1::ImageTrust) -> Self {
        let scan = image.scan.as_ref();
        let counts = scan.map(|scan| {
            let v1::FindingCounts { critical, high, medium, low, other } =
                scan.counts.unwrap_or_default();
            FindingCountsView { critical, high, medium, low, other }
        });

        Self {
            schema: "towline.image-trust/1",
            digest: image.digest.clone(),
            project: non_empty(&image.project),
            names: image.names.clone(),
            attested: !image.attestations.is_empty(),
            scan: match image.scan_state() {
                ScanState::Unspecified => "never",
                ScanState::Current => "current",
                ScanState::Outdated => "outdated",
                ScanState::Stale => "stale",
                ScanState::Failed => "failed",
            },
            scanned_ms: scan.map(|scan| scan.scanned_ms),
            scan_error: image.failure.as_ref().map(|failure| failure.reason.clone()),
            counts,
            overdue: (image.overdue > 0 || is_scanned(image)).then_some(image.overdue),
            findings: scan.iter().flat_map(|scan| &scan.findings).map(FindingView::from).collect(),
            running: image.running,
            sandboxes: image.sandboxes.iter().map(ImageUseView::from).collect(),
        }
    }
}

impl From<&v1::ImageFinding> for FindingView {
    fn from(finding: &v1::ImageFinding) -> Self {
        Self {
            id: finding.id.clone(),
            severity: towline_policy::severity_name(finding.severity()),
            package: finding.package.clone(),
            version: finding.version.clone(),
            fixed_in: non_empty(&finding.fixed_in),
            fixed_ms: non_zero(finding.fixed_ms),
            known_exploited: finding.known_exploited,
            origin: towline_policy::origin_name(finding.origin()),
            first_seen_ms: finding.first_seen_ms,
            due_ms: non_zero(finding.due_ms),
            overdue: finding.overdue,
        }
    }
}

impl From<&v1::ImageUse> for ImageUseView {
    fn from(sandbox: &v1::ImageUse) -> Self {
        let id = SandboxId::try_from(sandbox.sandbox_id.as_slice());
        Self {
            id: id.map(|id| id.to_string()).unwrap_or_default(),
            name: sandbox.name.clone(),
            project: sandbox.project.clone(),
            owner: sandbox.owner.clone(),
        }
    }
}
