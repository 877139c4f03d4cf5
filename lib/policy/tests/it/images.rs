//! The `[images]` section and the patch clock.

use towline_policy::Document;
use towline_proto::v1::{ImageFinding, VulnerabilitySeverity as Severity};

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
