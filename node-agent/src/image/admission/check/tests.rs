use towline_attest::{SigningKey, Statement};
use towline_policy::Rules;

use super::*;

const DAY_MS: u64 = 24 * 3600 * 1000;
const NOW_MS: u64 = 100 * DAY_MS;

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

fn facts() -> Facts {
    let image = Some(v1::ImageTrust { digest: digest("1"), ..Default::default() });
    let trust = v1::GetImageTrustResponse { image, now_ms: NOW_MS, ..Default::default() };
    Facts { name: Some("app:1".into()), trust, ..Facts::default() }
}

/// Returns the refusal under a policy's and a ceiling's `[images]` section, or an empty text.
fn refused(policy: &str, ceiling: &str, facts: &Facts) -> String {
    let access = v1::SandboxAccess {
        policy: "prod".into(),
        document: format!("[images]\n{policy}"),
        cluster_ceiling: format!("[images]\n{ceiling}"),
        ..Default::default()
    };
    refusal(&Rules::new(&access).unwrap().image_rules(), facts).unwrap_or_default()
}

/// Returns an image with one attestation about `subject`, and the public key that signed it.
fn attested(kind: &str, subject: &str) -> (Facts, PublicKey) {
    let key = SigningKey::from_pkcs8(&SigningKey::generate().unwrap()).unwrap();
    let statement = Statement::encode("app", subject, kind, &serde_json::json!({}));
    let bundle =
        Bundle::encode(&statement, &key.sign_statement(&statement).unwrap(), &key.public_key());
    (Facts { bundles: vec![Bundle::parse(&bundle).unwrap()], ..facts() }, key.public_key())
}

fn listed(key: &PublicKey, project: &str, retired_ms: u64) -> Vec<v1::SigningKey> {
    let project = project.to_owned();
    let public_der = key.to_der();
    vec![v1::SigningKey { project, public_der, retired_ms, ..Default::default() }]
}

#[test]
fn only_a_current_key_of_a_listed_signer_counts() {
    let require = "require = ['signature']";
    assert!(
        refused(require, "", &facts()).contains("it has no signature (run `tow image attest`)")
    );
    let (mut facts, key) = attested(predicate::SIGNATURE, &digest("1"));
    assert!(refused(require, "", &facts).contains("a key that is not trusted"));
    let by_pem = format!("{require}\nsigners = ['''{}''']", key.to_pem());
    assert_eq!(refused(&by_pem, "", &facts), "");

    facts.trust.keys = listed(&key, "web", 0);
    assert_eq!(refused(require, "", &facts), "");
    assert!(refused("require = ['sbom']", "", &facts).contains("it has no SBOM"));
    let by_operators = format!("{require}\nsigners = ['shared']");
    assert!(refused(require, &by_operators, &facts).contains("the cluster ceiling requires"));

    facts.trust.keys = listed(&key, "", 0);
    assert_eq!(refused(require, &by_operators, &facts), "");
    facts.trust.keys = listed(&key, "web", 1);
    assert!(refused(require, "", &facts).contains("retired key (run `tow image attest --resign`)"));
}

#[test]
fn attestation_of_another_image_or_kind_is_no_signature() {
    for (kind, subject, problem) in [
        (predicate::SIGNATURE, "2", "it is about another image"),
        (predicate::HARDENING, "1", "it has no signature"),
    ] {
        let (mut facts, key) = attested(kind, &digest(subject));
        facts.trust.keys = listed(&key, "web", 0);
        assert!(refused("require = ['signature']", "", &facts).contains(problem));
    }
}

fn scanned(database_days: u64, finding_days: Option<u64>) -> Facts {
    let finding = finding_days.map(|days| v1::ImageFinding {
        id: "TEST-1".into(),
        severity: v1::VulnerabilitySeverity::Critical.into(),
        package: "libexample".into(),
        version: "1.0".into(),
        fixed_in: "1.1".into(),
        origin: v1::PackageOrigin::Base.into(),
        first_seen_ms: NOW_MS - days * DAY_MS,
        ..Default::default()
    });
    let mut facts = facts();
    let built_ms = NOW_MS - database_days * DAY_MS;
    facts.trust.database = Some(v1::ScanDatabase { built_ms, ..Default::default() });
    facts.trust.image.get_or_insert_default().scan = Some(v1::ScanRecord {
        database_built_ms: built_ms,
        findings: finding.into_iter().collect(),
        ..Default::default()
    });
    facts
}

#[test]
fn missing_or_stale_scan_never_passes() {
    let require = "require = ['no-overdue']";
    assert!(refused(require, "", &facts()).contains("no vulnerability database"));
    assert_eq!(refused(require, "", &scanned(14, None)), "");
    assert!(refused(require, "", &scanned(15, None)).contains("is 15d old, and so is stale"));
    let mut unscanned = Facts { scan_error: Some("grype crashed".into()), ..scanned(0, None) };
    unscanned.trust.image.get_or_insert_default().scan = None;
    assert!(refused(require, "", &unscanned).ends_with("could not be scanned: grype crashed"));
}

#[test]
fn policy_cannot_loosen_a_ceilings_clock() {
    let require = "require = ['no-overdue']";
    assert_eq!(refused(require, "", &scanned(0, Some(6))), "");
    let late = scanned(0, Some(9));
    assert_eq!(
        refused(require, "", &late),
        "the image `app:1` is not admitted: policy `prod` requires `no-overdue`, but it is 2d past \
         the deadline for TEST-1 (critical) in libexample 1.0, fixed in 1.1 (move the image to a \
         patched base with `tow image rebase`, or rebuild it on one)"
    );
    for exception in ["ignore = ['TEST-1']", "deadlines.critical = '30d'"] {
        let loose = format!("{require}\n{exception}");
        assert_eq!(refused(&loose, "", &late), "");
        assert_eq!(refused(require, exception, &late), "");
        assert!(refused(&loose, require, &late).contains("the cluster ceiling requires"));
    }
}

fn record(facts: &mut Facts) -> &mut v1::ScanRecord {
    facts.trust.image.get_or_insert_default().scan.get_or_insert_default()
}

#[test]
fn record_of_an_older_release_passes_only_rules_that_it_can_answer() {
    let require = "require = ['no-overdue']";
    let mut facts = scanned(0, Some(1));
    for setting in ["deadlines.exploited = '0s'", "count_from_fix = true"] {
        record(&mut facts).detailed = false;
        assert!(refused(require, setting, &facts).contains("an older release"));
        record(&mut facts).detailed = true;
        assert_eq!(refused(require, setting, &facts), "");
    }

    // The record does not say what it has left out.
    record(&mut facts).counts = Some(v1::FindingCounts { critical: 2, ..Default::default() });
    assert!(refused(require, "", &facts).contains("an older release"));
}

#[test]
fn only_a_fixed_package_of_the_base_gets_the_advice_to_rebase() {
    use v1::PackageOrigin::{Application, Base, Compiler, Installed, Unspecified};

    let mut facts = scanned(0, Some(9));
    for origin in [Application, Base, Compiler, Installed, Unspecified] {
        for fixed_in in ["1.1", ""] {
            let finding = &mut record(&mut facts).findings[0];
            finding.set_origin(origin);
            finding.fixed_in = fixed_in.into();
            let refusal = refused("require = ['no-overdue']", "", &facts);
            assert_eq!(refusal.contains("rebase"), origin == Base && !fixed_in.is_empty());
        }
    }
}

#[test]
fn only_a_numeric_user_is_known_not_to_be_root() {
    for user in ["1000", "65532:65532", "7:root"] {
        assert_eq!(runs_as_non_root(user), Ok(()));
    }
    for user in ["", "root", "0", "00:1", ":5", "app", "-1", "+5", "4294967296"] {
        assert!(runs_as_non_root(user).is_err(), "{user}");
    }
}

#[test]
fn local_image_can_meet_only_non_root() {
    let local = Facts { user: Some("1000".into()), ..Facts::default() };
    assert_eq!(refused("require = ['non-root']", "", &local), "");
    let refusal = refused("require = ['sbom', 'signature']", "require = ['no-overdue']", &local);
    assert_eq!(refusal.matches("`--image`").count(), 1, "{refusal}");
}
