//! Bounds a node's report of a scan. Package names and versions come from the image, so they are
//! untrusted text.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use towline_policy::FindingClass;
use towline_proto::v1::{self, ImageFinding, VulnerabilitySeverity as Severity};

use crate::refusal::Refusal;
use crate::requests::images::check_digest;
use crate::state::State;
use crate::state::catalog::supply_chain::FINDINGS_MAX;

/// Maximum number of findings in a report.
const REPORTED_MAX: usize = 20_000;
/// Maximum length of each text of a finding, and of the reason for a failure, in bytes.
const TEXT_MAX: usize = 128;
pub(super) const ERROR_MAX: usize = 512;
/// Maximum number of a finding's aliases.
const ALIASES_MAX: usize = 8;
/// Number of findings that a record keeps of each class, however many more urgent ones there are. Six
/// severities, each with or without a fix and exploitation, make 24 classes.
const FINDINGS_PER_CLASS: usize = FINDINGS_MAX / 24;

pub(super) fn plain(text: &str, max: usize) -> String {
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
        known_exploited: finding.known_exploited,
        fixed_ms: finding.fixed_ms,
        origin: finding.origin().into(),
        ..ImageFinding::default()
    }
}

/// Returns the earlier of two dates of fixes, of which 0 is unknown.
fn earlier_fix(one_ms: u64, other_ms: u64) -> u64 {
    [one_ms, other_ms].into_iter().filter(|time_ms| *time_ms != 0).min().unwrap_or(0)
}

/// Returns one finding for each advisory and package, the most severe first. Of equally severe ones,
/// those with a fix come first.
fn distinct(reported: &[ImageFinding]) -> Vec<ImageFinding> {
    let mut sorted: Vec<ImageFinding> = reported.iter().map(cleaned).collect();
    sorted.sort_by_cached_key(|it| {
        (Reverse(it.severity), it.fixed_in.is_empty(), it.id.clone(), it.package.clone())
    });

    // An image can have several versions of a package. Their finding is due when the first of them is.
    let mut positions = BTreeMap::new();
    let mut findings: Vec<ImageFinding> = Vec::new();
    for finding in sorted {
        let identity = (finding.id.clone(), finding.package.clone());
        let position = *positions.entry(identity).or_insert(findings.len());
        match findings.get_mut(position) {
            Some(first) => {
                first.known_exploited |= finding.known_exploited;
                first.fixed_ms = earlier_fix(first.fixed_ms, finding.fixed_ms);
            }
            None => findings.push(finding),
        }
    }
    findings
}

/// Counts the distinct findings of a report, and keeps as many as a record holds.
pub(super) fn bounded(
    report: v1::ReportScanRequest,
    state: &State,
) -> Result<v1::RecordScanCommand, Refusal> {
    let v1::ReportScanRequest { digest, database, findings, error, detailed } = report;
    check_digest(&digest)?;
    check_digest(&database)?;
    if findings.len() > REPORTED_MAX {
        return Err(Refusal::invalid(format!("a report has at most {REPORTED_MAX} findings")));
    }

    let findings = distinct(&findings);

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
    let (findings, omitted) = if findings.len() > FINDINGS_MAX {
        select(findings, &state.findings_known_for(&digest))
    } else {
        (findings, Vec::new())
    };

    let counts = Some(counts);
    let error = plain(&error, ERROR_MAX);
    Ok(v1::RecordScanCommand { digest, database, findings, counts, error, omitted, detailed })
}

/// Chooses the findings that a record keeps, and leaves them in their order. Summarises the others.
///
/// One record serves every policy, and a policy may ignore whatever has no fix, or give a low severity
/// a short deadline. Each class therefore keeps those of its findings that will be due first, which
/// are the ones that the image's projects have known longest. The most urgent others fill the rest.
fn select(
    findings: Vec<ImageFinding>,
    known: &[&ImageFinding],
) -> (Vec<ImageFinding>, Vec<v1::OmittedFindings>) {
    let mut first_seen: BTreeMap<(&str, &str), u64> =
        findings.iter().map(|it| ((it.id.as_str(), it.package.as_str()), u64::MAX)).collect();
    for earlier in known {
        if let Some(time_ms) = first_seen.get_mut(&(earlier.id.as_str(), earlier.package.as_str()))
        {
            *time_ms = earlier.first_seen_ms.min(*time_ms);
        }
    }

    let mut classes: BTreeMap<FindingClass, Vec<(u64, u64, usize)>> = BTreeMap::new();
    for (position, finding) in findings.iter().enumerate() {
        let seen_ms = first_seen[&(finding.id.as_str(), finding.package.as_str())];
        let fixed_ms = if finding.fixed_ms == 0 { u64::MAX } else { finding.fixed_ms };
        classes.entry(finding.into()).or_default().push((seen_ms, fixed_ms, position));
    }

    let mut guaranteed = Vec::new();
    let mut others = Vec::new();
    for mut class in classes.into_values().rev() {
        class.sort_unstable();
        others.extend(class.split_off(class.len().min(FINDINGS_PER_CLASS)));
        guaranteed.extend(class);
    }
    let chosen = guaranteed.into_iter().chain(others).take(FINDINGS_MAX);
    let positions: BTreeSet<usize> = chosen.map(|(.., position)| position).collect();

    let mut kept = Vec::new();
    let mut omitted: BTreeMap<FindingClass, v1::OmittedFindings> = BTreeMap::new();
    for (position, finding) in findings.into_iter().enumerate() {
        if positions.contains(&position) {
            kept.push(finding);
            continue;
        }

        let class = FindingClass::from(&finding);
        let summary = omitted.entry(class).or_insert(v1::OmittedFindings {
            severity: class.severity.into(),
            has_fix: class.has_fix,
            known_exploited: class.known_exploited,
            ..Default::default()
        });
        summary.count += 1;
        summary.fixed_ms = earlier_fix(summary.fixed_ms, finding.fixed_ms);
    }
    (kept, omitted.into_values().rev().collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use towline_policy::Document;

    use super::*;

    const DAY_MS: u64 = 24 * 3600 * 1000;
    const NOW_MS: u64 = 1000 * DAY_MS;

    /// Findings of one class: their number, how many of them a policy ignores, and the one among them
    /// that has an old fix and the one that the cluster has known for long, if they exist.
    type Group = (usize, usize, usize, usize);

    fn groups() -> impl Strategy<Value = Vec<Group>> {
        let size = prop_oneof![4 => Just(0usize), 2 => 1..30usize, 1 => 250..300usize];
        let ignored = prop_oneof![3 => Just(0usize), 1 => 1..40usize];
        prop::collection::vec((size, ignored, 0..2000usize, 0..2000usize), 24)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        /// The reference is the same policy, applied to the whole report.
        #[test]
        fn a_truncated_record_admits_nothing_that_the_whole_report_would_not(
            groups in groups(),
            ignores_unfixed: bool,
            counts_from_fix: bool,
            urgent in prop::sample::select(&["critical", "high", "medium", "low", "exploited"][..]),
            deadline in prop::sample::select(&["0s", "1d"][..]),
        ) {
            let mut findings = Vec::new();
            let mut ignored = Vec::new();
            for (class, (size, ignored_count, old_fix, long_known)) in groups.into_iter().enumerate() {
                for number in 0..size {
                    let id = format!("V{class}-{number:03}");
                    if number < ignored_count {
                        ignored.push(id.clone());
                    }
                    let has_fix = class % 2 == 0;
                    findings.push(ImageFinding {
                        id,
                        severity: i32::try_from(class / 4).unwrap(),
                        known_exploited: class / 2 % 2 == 0,
                        fixed_in: if has_fix { "2".to_owned() } else { String::new() },
                        fixed_ms: if has_fix && number == old_fix { DAY_MS } else { 0 },
                        first_seen_ms: if number == long_known { DAY_MS } else { NOW_MS },
                        ..Default::default()
                    });
                }
            }
            let text = format!(
                "[images]\nignore = {ignored:?}\nignore_unfixed = {ignores_unfixed}\n\
                 count_from_fix = {counts_from_fix}\ndeadlines.{urgent} = '{deadline}'\n"
            );
            let clock = Document::parse(&text).unwrap().images.clock;

            let (kept, omitted) = select(findings.clone(), &findings.iter().collect::<Vec<_>>());
            let omitted_count: usize = omitted.iter().map(|it| it.count as usize).sum();
            prop_assert!(kept.len() <= FINDINGS_MAX && kept.len() + omitted_count == findings.len());

            let scan = v1::ScanRecord { findings: kept, omitted, ..Default::default() };
            let has_overdue = |all: &[ImageFinding]| all.iter().any(|it| clock.is_overdue(it, NOW_MS));
            let is_refused = has_overdue(&scan.findings) || clock.class_in_doubt(&scan, NOW_MS).is_some();
            if has_overdue(&findings) {
                prop_assert!(is_refused);
            } else if ignored.is_empty() {
                prop_assert!(!is_refused);
            }
        }
    }

    #[test]
    fn versions_of_a_package_share_the_earliest_fix() {
        let version = |version: &str, fixed_ms, known_exploited| ImageFinding {
            version: version.into(),
            fixed_in: "9".into(),
            fixed_ms,
            known_exploited,
            ..Default::default()
        };
        let merged =
            distinct(&[version("1", 0, false), version("2", 7, true), version("3", 9, false)]);
        assert_eq!(merged, [version("1", 7, true)]);
    }
}
