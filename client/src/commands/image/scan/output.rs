//! The table and the JSON object of a scan.

use serde::Serialize;
use towline_policy::{origin_name, severity_name};
use towline_sdk::human;
use towline_supply_chain::scan::{Finding, Scan, fix_date};

use crate::commands::image::database::DatabaseView;

#[derive(Debug, Serialize)]
#[serde(tag = "schema", rename = "towline.image-scan/1")]
pub(super) struct ScanView<'a> {
    image: &'a str,
    digest: &'a str,
    database: DatabaseView<'a>,
    syft_version: &'a str,
    grype_version: &'a str,
    distribution: Option<&'a str>,
    packages: u32,
    findings: Vec<FindingView<'a>>,
    suppressed: Vec<FindingView<'a>>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct FindingView<'a> {
    id: &'a str,
    aliases: &'a [String],
    severity: &'static str,
    description: &'a str,
    url: Option<&'a str>,
    package: &'a str,
    version: &'a str,
    package_type: &'a str,
    purl: Option<&'a str>,
    path: Option<&'a str>,
    fixed_in: Option<&'a str>,
    fixed_ms: Option<u64>,
    known_exploited: bool,
    origin: Option<&'static str>,
    first_seen_ms: Option<u64>,
    due_ms: Option<u64>,
    overdue: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    vex: Option<VexView<'a>>,
}

#[derive(Debug, Serialize)]
struct VexView<'a> {
    status: &'static str,
    justification: &'a str,
}

fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

pub(super) fn view<'a>(scan: &Scan<'a>) -> ScanView<'a> {
    let views = scan.findings.iter().map(finding_view);
    let (findings, suppressed) = views.partition(|view| view.vex.is_none());
    ScanView {
        image: &scan.image.name,
        digest: &scan.image.digest,
        database: DatabaseView::new(scan.database, scan.is_stale),
        syft_version: &scan.scanned.syft_version,
        grype_version: &scan.scanned.grype_version,
        distribution: non_empty(&scan.scanned.distribution),
        packages: scan.scanned.packages,
        findings,
        suppressed,
        warnings: scan.warnings(),
    }
}

fn finding_view<'a>(finding: &Finding<'a>) -> FindingView<'a> {
    let vulnerability = finding.found;
    let recorded = finding.recorded;
    FindingView {
        id: &vulnerability.id,
        aliases: &vulnerability.aliases,
        severity: severity_name(vulnerability.severity()),
        description: &vulnerability.description,
        url: non_empty(&vulnerability.url),
        package: &vulnerability.package,
        version: &vulnerability.version,
        package_type: &vulnerability.package_type,
        purl: non_empty(&vulnerability.purl),
        path: non_empty(&vulnerability.path),
        fixed_in: non_empty(&vulnerability.fixed_in),
        fixed_ms: Some(vulnerability.fixed_ms).filter(|fixed_ms| *fixed_ms != 0),
        known_exploited: vulnerability.known_exploited,
        origin: origin_name(vulnerability.origin()),
        first_seen_ms: recorded.map(|it| it.first_seen_ms),
        due_ms: recorded.map(|it| it.due_ms).filter(|due_ms| *due_ms != 0),
        overdue: recorded.map(|it| it.overdue),
        vex: finding.suppressed_by.map(|statement| VexView {
            status: statement.status(),
            justification: statement.justification(),
        }),
    }
}

/// Returns the lines of the table, followed by a summary.
pub(super) fn table(scan: &Scan<'_>) -> Vec<String> {
    let heading = [
        "SEVERITY",
        "ID",
        "PACKAGE",
        "TYPE",
        "VERSION",
        "FIXED IN",
        "DUE",
        "FIX DATE",
        "EXPLOITED",
    ];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(scan.open().map(|finding| {
        let vulnerability = finding.found;
        let due = match finding.recorded {
            Some(recorded) if recorded.overdue => "overdue".into(),
            Some(recorded) if recorded.due_ms != 0 => human::until(recorded.due_ms),
            _ => "-".into(),
        };
        let date = fix_date(vulnerability);
        let cells: [&str; 9] = [
            severity_name(vulnerability.severity()),
            &vulnerability.id,
            &vulnerability.package,
            &vulnerability.package_type,
            &vulnerability.version,
            non_empty(&vulnerability.fixed_in).unwrap_or("-"),
            &due,
            date.as_deref().unwrap_or("-"),
            if vulnerability.known_exploited { "yes" } else { "-" },
        ];
        cells.iter().map(|cell| human::shortened(cell, 60)).collect()
    }));

    let mut lines = if rows.len() > 1 { human::table(&rows) } else { Vec::new() };
    lines.push(summary(scan));
    lines
}

/// Summarises a scan. An incomplete one never reads as clean.
fn summary(scan: &Scan<'_>) -> String {
    let severities: Vec<_> = scan.open().map(|finding| finding.found.severity()).collect();
    let counts = severities.chunk_by(|one, next| one == next);
    let counts: Vec<_> =
        counts.map(|run| format!("{} {}", run.len(), severity_name(run[0]))).collect();

    let result = match (severities.len(), scan.warnings().is_empty()) {
        (0, true) => findings(0),
        (0, false) => "inconclusive".into(),
        (count, true) => format!("{} ({})", findings(count), counts.join(", ")),
        (count, false) => format!("at least {} ({})", findings(count), counts.join(", ")),
    };
    let exploited = match scan.open().filter(|finding| finding.found.known_exploited).count() {
        0 => String::new(),
        count => format!(", {count} known to be exploited"),
    };
    let suppressed = match scan.findings.len() - severities.len() {
        0 => String::new(),
        count => format!(", {count} suppressed by VEX"),
    };

    let name = human::printable(&scan.image.name);
    let packages = scan.scanned.packages;
    let plural = if packages == 1 { "" } else { "s" };
    let age = human::age(scan.database.built_ms);
    format!(
        "{name}: {result}{exploited}{suppressed}; {packages} package{plural}, database built {age} ago"
    )
}

pub(super) fn findings(count: usize) -> String {
    format!("{count} finding{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use towline_proto::v1;

    use super::*;

    #[test]
    fn only_a_complete_scan_has_0_findings() {
        let (image, database) = Default::default();
        let clean = |stale, packages, unmatched_packages| {
            let scanned = v1::Scanned { packages, unmatched_packages, ..Default::default() };
            let mut scan = Scan::new(&image, &scanned, &database);
            scan.is_stale = stale;
            summary(&scan).contains("0 findings")
        };
        assert!(clean(false, 5, 0));
        assert!(!clean(true, 5, 0) && !clean(false, 0, 0) && !clean(false, 5, 1));
    }
}
