//! A scan as a SARIF 2.1.0 log, with one rule per advisory.

use std::collections::BTreeMap;

use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use towline_policy::{origin_name, severity_name};
use towline_proto::v1::{self, VulnerabilitySeverity};

use crate::scan::{Finding, Scan, fix_date};

/// The characters that are escaped in the path of a URI.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_').remove(b'~');

/// Returns the log of a scan, in which suppressed findings are marked as such.
pub fn log(scan: &Scan<'_>) -> Value {
    let built = Timestamp::from_millisecond(scan.database.built_ms.try_into().unwrap_or(i64::MAX));
    let mut rules = BTreeMap::new();
    for finding in &scan.findings {
        rules.entry(&finding.found.id).or_insert_with(|| rule(finding.found));
    }

    let notifications: Vec<_> = scan
        .warnings()
        .iter()
        .map(|text| json!({ "level": "warning", "message": message(text) }))
        .collect();
    let results: Vec<_> = scan.findings.iter().map(|finding| result(scan, finding)).collect();

    json!({
        "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
        "version": "2.1.0",
        "runs": [{
            "tool": {
                "driver": {
                    "name": "Towline",
                    "version": env!("CARGO_PKG_VERSION"),
                    "rules": rules.into_values().collect::<Vec<_>>(),
                },
                "extensions": [
                    { "name": "Syft", "version": scan.scanned.syft_version },
                    { "name": "Grype", "version": scan.scanned.grype_version },
                ],
            },
            "invocations": [{
                "executionSuccessful": true,
                "toolExecutionNotifications": notifications,
            }],
            "results": results,
            "properties": {
                "image": scan.image.name,
                "digest": scan.image.digest,
                "databaseBuilt": format!("{:.3}", built.unwrap_or(Timestamp::MAX)),
            },
        }],
    })
}

/// Returns the SARIF level of a severity, and a CVSS score in its range, by which GitHub ranks it.
fn level(severity: VulnerabilitySeverity) -> (&'static str, &'static str) {
    match severity {
        VulnerabilitySeverity::Critical => ("error", "9.5"),
        VulnerabilitySeverity::High => ("error", "8.0"),
        VulnerabilitySeverity::Medium => ("warning", "5.5"),
        VulnerabilitySeverity::Low => ("note", "2.0"),
        VulnerabilitySeverity::Negligible | VulnerabilitySeverity::Unspecified => ("note", "0.0"),
    }
}

/// Returns a message in which brackets form no link, and braces no placeholder.
fn message(text: &str) -> Value {
    let text = text.replace('\\', "\\\\").replace('[', "\\[").replace(']', "\\]");
    json!({ "text": text.replace('{', "{{").replace('}', "}}") })
}

fn rule(advisory: &v1::ScanMatch) -> Value {
    let description =
        if advisory.description.is_empty() { &advisory.id } else { &advisory.description };
    let mut tags = vec!["security"];
    if advisory.known_exploited {
        tags.push("known-exploited");
    }
    let mut rule = json!({
        "id": advisory.id,
        "shortDescription": message(&advisory.id),
        "fullDescription": message(description),
        "help": message(description),
        "properties": { "security-severity": level(advisory.severity()).1, "tags": tags },
    });
    if advisory.url.starts_with("https://") && !advisory.url.contains(' ') {
        rule["helpUri"] = json!(advisory.url);
    }
    rule
}

fn result(scan: &Scan<'_>, finding: &Finding<'_>) -> Value {
    let advisory = finding.found;
    let v1::ScanMatch { id, package, version, path, .. } = advisory;
    let date = fix_date(advisory);
    let fix = match (advisory.fixed_in.as_str(), &date) {
        ("", _) => "There is no fix.".to_owned(),
        (fixed_in, Some(date)) => format!("It is fixed in {fixed_in}, available since {date}."),
        (fixed_in, None) => format!("It is fixed in {fixed_in}."),
    };
    let exploited = if advisory.known_exploited { " It is known to be exploited." } else { "" };
    let image = &scan.image.name;
    let severity = severity_name(advisory.severity());
    let text = format!("{package} {version} in {image} has {id} ({severity}).{exploited} {fix}");

    let relative = Some(path.trim_start_matches('/')).filter(|path| !path.is_empty());
    let uri = utf8_percent_encode(relative.unwrap_or(image), ESCAPED).to_string();
    let suppressions = finding.suppressed_by.iter().map(|statement| {
        let justification = format!("{}: {}", statement.status(), statement.justification());
        json!({ "kind": "external", "status": "accepted", "justification": justification })
    });

    json!({
        "ruleId": id,
        "level": level(advisory.severity()).0,
        "message": message(&text),
        "locations": [{
            "physicalLocation": { "artifactLocation": { "uri": uri }, "region": { "startLine": 1 } },
        }],
        "partialFingerprints": { "finding/v1": format!("{id} {package} {path}") },
        "suppressions": suppressions.collect::<Vec<_>>(),
        "properties": {
            "knownExploited": advisory.known_exploited,
            "fixDate": date,
            "origin": origin_name(advisory.origin()),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_name_forms_no_link() {
        assert_eq!(message("[a](1) {0}")["text"], r"\[a\](1) {{0}}");
    }
}
