//! Bounds a node's report of a scan. Package names and versions come from the image, so they are
//! untrusted text.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use towline_proto::v1::{self, ImageFinding, VulnerabilitySeverity as Severity};

use crate::refusal::Refusal;
use crate::requests::images::check_digest;
use crate::state::catalog::supply_chain::FINDINGS_MAX;

/// Maximum number of findings in a report.
const REPORTED_MAX: usize = 20_000;
/// Maximum length of each text of a finding, and of the reason for a failure, in bytes.
const TEXT_MAX: usize = 128;
const ERROR_MAX: usize = 512;

fn plain(text: &str, max: usize) -> String {
    text[..text.floor_char_boundary(max)].replace(char::is_control, "?")
}

/// Counts the distinct findings of a report, and keeps the most severe. Of equally severe ones,
/// those with a fix come first.
pub(super) fn bounded(report: v1::ReportScanRequest) -> Result<v1::RecordScanCommand, Refusal> {
    let v1::ReportScanRequest { digest, database, findings, error } = report;
    check_digest(&digest)?;
    check_digest(&database)?;
    if findings.len() > REPORTED_MAX {
        return Err(Refusal::invalid(format!("a report has at most {REPORTED_MAX} findings")));
    }
    let clean = |finding: &ImageFinding| ImageFinding {
        id: plain(&finding.id, TEXT_MAX),
        severity: finding.severity().into(),
        package: plain(&finding.package, TEXT_MAX),
        version: plain(&finding.version, TEXT_MAX),
        fixed_in: plain(&finding.fixed_in, TEXT_MAX),
        ..ImageFinding::default()
    };
    let mut findings: Vec<ImageFinding> = findings.iter().map(clean).collect();
    findings.sort_by_cached_key(|it| {
        (Reverse(it.severity), it.fixed_in.is_empty(), it.id.clone(), it.package.clone())
    });
    let mut seen = BTreeSet::new();
    findings.retain(|it| seen.insert((it.id.clone(), it.package.clone())));
    let mut counts = v1::FindingCounts::default();
    for finding in &findings {
        let count = match finding.severity() {
            Severity::Critical => &mut counts.critical,
            Severity::High => &mut counts.high,
            Severity::Medium => &mut counts.medium,
            Severity::Low => &mut counts.low,
            Severity::Negligible | Severity::Unspecified => &mut counts.other,
        };
        *count += 1;
    }
    findings.truncate(FINDINGS_MAX);
    let error = plain(&error, ERROR_MAX);
    Ok(v1::RecordScanCommand { digest, database, findings, counts: Some(counts), error })
}
