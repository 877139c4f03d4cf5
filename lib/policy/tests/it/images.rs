//! The `[images]` section and the patch clock.

use towline_policy::{Document, uses_advisory_details};
use towline_proto::v1::{ImageFinding, NodeFeature, VulnerabilitySeverity as Severity};

const HOUR_MS: u64 = 3600 * 1000;

#[test]
fn mistakes_are_named_with_their_line() {
    for (text, problem) in [
        ("require = ['signed']", "unknown requirement `signed` (known: signature,"),
        ("requires = ['sbom']", "did you mean `require`?"),
        ("signers = []", "list a signer"),
        ("signers = ['cosign.pub']", "the text of one P-256 public key"),
        ("signers = ['-----BEGIN ENCRYPTED SIGSTORE PRIVATE KEY-----']", "a private key"),
        ("ignore = ['CVE-*']", "without wildcards"),
        ("deadlines.critical = '7'", "with a unit"),
        ("deadlines.critcal = '7d'", "did you mean `critical`?"),
        ("deadlines.exploited = '3'", "with a unit"),
        ("database_max_age = '100y'", "at most 3650 days"),
    ] {
        let error = Document::parse(&format!("[images]\n{text}")).unwrap_err();
        assert!(error.line == 2 && error.to_string().contains(problem), "{error}");
    }
}

#[test]
fn deadline_follows_severity_and_exceptions() {
    let text = "[images]\nignore = ['B']\nignore_unfixed = true\ndeadlines.high = '2h'";
    let clock = Document::parse(text).unwrap().images.clock;
    let due = |id: &str, severity: Severity, fixed_in: &str| {
        let id = id.into();
        let severity = severity.into();
        let fixed_in = fixed_in.into();
        clock.due_ms(&ImageFinding {
            id,
            severity,
            fixed_in,
            first_seen_ms: 5,
            ..Default::default()
        })
    };
    assert_eq!(due("A", Severity::Critical, "2"), Some(5 + 7 * 24 * HOUR_MS));
    assert_eq!(due("A", Severity::High, "2"), Some(5 + 2 * HOUR_MS));
    assert_eq!(due("A", Severity::Negligible, "2"), None);
    assert_eq!(due("A", Severity::Critical, ""), None);
    assert_eq!(due("B", Severity::Critical, "2"), None);
}

#[test]
fn exploitation_and_the_date_of_a_fix_only_bring_a_deadline_forward() {
    const SEEN_MS: u64 = 1000 * HOUR_MS;
    const WEEK_MS: u64 = 7 * 24 * HOUR_MS;
    let due = |settings: &str, severity: Severity, known_exploited: bool, fixed_ms: u64| {
        let clock = Document::parse(&format!("[images]\n{settings}")).unwrap().images.clock;
        clock.due_ms(&ImageFinding {
            severity: severity.into(),
            fixed_in: "2".into(),
            first_seen_ms: SEEN_MS,
            known_exploited,
            fixed_ms,
            ..Default::default()
        })
    };

    assert_eq!(due("", Severity::Critical, true, 1), Some(SEEN_MS + WEEK_MS));

    let exploited = "deadlines.exploited = '1h'";
    assert_eq!(due(exploited, Severity::Unspecified, true, 1), Some(SEEN_MS + HOUR_MS));
    assert_eq!(due(exploited, Severity::Critical, false, 1), Some(SEEN_MS + WEEK_MS));
    let lenient = "deadlines.exploited = '30d'";
    assert_eq!(due(lenient, Severity::Critical, true, 1), Some(SEEN_MS + WEEK_MS));

    let from_fix = "count_from_fix = true";
    assert_eq!(due(from_fix, Severity::Critical, false, 1), Some(1 + WEEK_MS));
    for fixed_ms in [0, SEEN_MS + 1] {
        assert_eq!(due(from_fix, Severity::Critical, false, fixed_ms), Some(SEEN_MS + WEEK_MS));
    }
}

#[test]
fn each_spelling_of_the_newer_keys_needs_a_newer_cluster() {
    for (text, is_newer) in [
        ("[images]\ncount_from_fix = false", true),
        ("\u{feff}images.deadlines = { \"expl\\u006fited\" = '1d' }", true),
        ("[images]\nignore = ['exploited']", false),
    ] {
        let features = Document::parse(text).unwrap().node_features;
        assert_eq!(features.contains(&NodeFeature::AdvisoryDetails), is_newer, "{text}");
        assert_eq!(uses_advisory_details(text), is_newer, "{text}");
    }
}
