//! Bounds a node's report of a scan. Package names and versions come from the image, so they are
//! untrusted text.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use towline_proto::limits::FINDINGS_PER_CLASS;
use towline_proto::v1::{self, ImageFinding, VulnerabilitySeverity as Severity};

use crate::refusal::Refusal;
use crate::requests::images::check_digest;
use crate::state::catalog::supply_chain::{FINDINGS_MAX, SupplyChain};

/// Maximum number of findings in a report.
const REPORTED_MAX: usize = 20_000;
/// Maximum length of each text of a finding, and of the reason for a failure, in bytes.
const TEXT_MAX: usize = 128;
const ERROR_MAX: usize = 512;
/// Maximum number of a finding's aliases.
const ALIASES_MAX: usize = 8;

fn plain(text: &str, max: usize) -> String {
    text[..text.floor_char_boundary(max)].replace(char::is_control, "?")
}

/// Returns the fields of a finding that a node may report, with bounded and printable texts.
fn cleaned(finding: &ImageFinding) -> ImageFinding {
    ImageFinding {
        id: plain(&finding.id, TEXT_MAX),
        severity: finding.severity().into(),
        package: plain(&finding.package, TEXT_MAX),
        version: plain(&finding.version, TEXT_MAX),
        fixed_in: plain(&finding.fixed_in, TEXT_MAX),
        aliases: finding.aliases.iter().take(ALIASES_MAX).map(|id| plain(id, TEXT_MAX)).collect(),
        ..ImageFinding::default()
    }
}

/// Counts the distinct findings of a report, and keeps as many as a record holds, the most severe
/// first. Of equally severe ones, those with a fix come first.
pub(super) fn bounded(
    report: v1::ReportScanRequest,
    known: &SupplyChain,
) -> Result<v1::RecordScanCommand, Refusal> {
    let v1::ReportScanRequest { digest, database, findings, error } = report;
    check_digest(&digest)?;
    check_digest(&database)?;
    if findings.len() > REPORTED_MAX {
        return Err(Refusal::invalid(format!("a report has at most {REPORTED_MAX} findings")));
    }

    let mut findings: Vec<ImageFinding> = findings.iter().map(cleaned).collect();
    findings.sort_by_cached_key(|it| {
        (Reverse(it.severity), it.fixed_in.is_empty(), it.id.clone(), it.package.clone())
    });
    let mut distinct = BTreeSet::new();
    findings.retain(|it| distinct.insert((it.id.clone(), it.package.clone())));

    // Count before cutting the list, so that the counts cover every finding.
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
    if findings.len() > FINDINGS_MAX {
        findings = select(findings, known);
    }

    let error = plain(&error, ERROR_MAX);
    Ok(v1::RecordScanCommand { digest, database, findings, counts: Some(counts), error })
}

/// Chooses the findings that a record keeps, and leaves them in their order.
///
/// One record serves every policy, and a policy may ignore whatever has no fix, or give a low severity
/// a short deadline. Each class therefore keeps those of its findings that will be due first, which
/// are the ones that the cluster has known longest. The most severe others fill the rest.
fn select(findings: Vec<ImageFinding>, known: &SupplyChain) -> Vec<ImageFinding> {
    let mut first_seen: BTreeMap<(&str, &str), u64> =
        findings.iter().map(|it| ((it.id.as_str(), it.package.as_str()), u64::MAX)).collect();
    for earlier in known.records().flat_map(|record| &record.scan).flat_map(|scan| &scan.findings) {
        if let Some(time_ms) = first_seen.get_mut(&(earlier.id.as_str(), earlier.package.as_str()))
        {
            *time_ms = earlier.first_seen_ms.min(*time_ms);
        }
    }

    let mut classes: BTreeMap<_, Vec<(u64, usize)>> = BTreeMap::new();
    for (position, finding) in findings.iter().enumerate() {
        let class = (Reverse(finding.severity), finding.fixed_in.is_empty());
        let time_ms = first_seen[&(finding.id.as_str(), finding.package.as_str())];
        classes.entry(class).or_default().push((time_ms, position));
    }

    let mut guaranteed = Vec::new();
    let mut others = Vec::new();
    for mut class in classes.into_values() {
        class.sort_unstable();
        others.extend(class.split_off(class.len().min(FINDINGS_PER_CLASS)));
        guaranteed.extend(class);
    }

    let chosen = guaranteed.into_iter().chain(others).take(FINDINGS_MAX);
    let positions: BTreeSet<usize> = chosen.map(|(_, position)| position).collect();
    let numbered = findings.into_iter().enumerate();
    numbered
        .filter(|(position, _)| positions.contains(position))
        .map(|(_, finding)| finding)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use towline_policy::Document;

    use super::*;

    const SEVERITIES: [Severity; 4] =
        [Severity::Critical, Severity::High, Severity::Medium, Severity::Low];

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// The reference is the same policy, applied to the whole report.
        #[test]
        fn a_truncated_record_admits_nothing_that_the_whole_report_would_not(
            sizes in prop::array::uniform8(prop_oneof![0..3usize, 10..40usize, 250..300usize]),
            ignored_per_class in prop_oneof![Just(0usize), 1..300usize],
            ignores_unfixed: bool,
            urgent in 0..4usize,
        ) {
            let mut findings = Vec::new();
            let mut ignored = Vec::new();
            for (class, size) in sizes.into_iter().enumerate() {
                for number in 0..size {
                    let id = format!("V{class}-{number:03}");
                    if number < ignored_per_class && class / 2 == urgent {
                        ignored.push(id.clone());
                    }
                    let severity = SEVERITIES[class / 2].into();
                    let fixed_in = if class % 2 == 0 { "2".to_owned() } else { String::new() };
                    findings.push(ImageFinding { id, severity, fixed_in, ..Default::default() });
                }
            }
            ignored.truncate(250);
            let name = ["critical", "high", "medium", "low"][urgent];
            let text = format!(
                "[images]\nignore = {ignored:?}\nignore_unfixed = {ignores_unfixed}\n\
                 [images.deadlines]\n{name} = '0s'\n"
            );
            let clock = Document::parse(&text).unwrap().images.clock;

            let digest = format!("sha256:{}", "0".repeat(64));
            let report = v1::ReportScanRequest {
                database: digest.clone(),
                digest,
                findings: findings.clone(),
                error: String::new(),
            };
            let kept = bounded(report, &SupplyChain::default()).unwrap();
            prop_assert!(kept.findings.len() <= FINDINGS_MAX);

            let scan = v1::ScanRecord { findings: kept.findings, counts: kept.counts, ..Default::default() };
            let has_overdue = |all: &[ImageFinding]| all.iter().any(|it| clock.is_overdue(it, 1));
            if has_overdue(&findings) {
                prop_assert!(has_overdue(&scan.findings) || clock.severity_in_doubt(&scan).is_some());
            }
        }
    }
}
