//! The decision of admission, and its explanation. It does no IO.

use towline_attest::{Bundle, PublicKey, TrustedKey, Verdict, predicate};
use towline_policy::{
    ImageRules, PatchClock, Requirement, Signer, advise_on_finding, describe_finding, severity_name,
};
use towline_proto::v1;

/// Maximum number of characters of an image's name or user in a message.
const QUOTED_MAX: usize = 80;

/// The facts about a sandbox's image that its requirements need.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The name that the sandbox was created with. `None` for the local image.
    pub(super) name: Option<String>,
    /// The default `user[:group]` of the sandbox's commands.
    pub(super) user: Option<String>,
    pub(super) trust: v1::GetImageTrustResponse,
    pub(super) bundles: Vec<Bundle>,
    /// The reason why this node could not scan the image.
    pub(super) scan_error: Option<String>,
}

/// Returns the user of a sandbox's spec, in the syntax of an image's.
pub(super) fn user_of(user: &v1::User) -> String {
    // This invalid group marks a `user[:group]` that is looked up in the sandbox.
    if user.groups == [u32::MAX] { user.name.clone() } else { user.uid.to_string() }
}

/// Returns the explanation of every requirement that is not met, or `None` to admit the image.
pub(super) fn refusal(documents: &[(String, ImageRules)], facts: &Facts) -> Option<String> {
    let mut problems: Vec<String> = Vec::new();
    let mut parts = Vec::new();
    for (document, rules) in documents {
        for requirement in &rules.require {
            if let Err(problem) = meets(*requirement, rules, facts)
                && !problems.contains(&problem)
            {
                parts.push(format!("{document} requires `{}`, but {problem}", requirement.name()));
                problems.push(problem);
            }
        }
    }
    if parts.is_empty() {
        return None;
    }

    let name = quoted(facts.name.as_deref().unwrap_or("local"));
    Some(format!("the image `{name}` is not admitted: {}", parts.join("; ")))
}

fn meets(requirement: Requirement, rules: &ImageRules, facts: &Facts) -> Result<(), String> {
    match requirement {
        Requirement::NonRoot => {
            let step = match facts.name {
                Some(_) => "give the image a numeric user, as `tow image harden` does",
                None => "run `tow` as another user",
            };
            let user = facts.user.as_deref().unwrap_or_default();
            runs_as_non_root(user).map_err(|problem| format!("{problem} ({step})"))
        }
        _ if facts.name.is_none() => {
            Err("this machine's own system is neither attested nor scanned (choose an image with \
                 `--image`)"
                .to_owned())
        }
        Requirement::Signature => {
            is_attested("signature", |kind| kind == predicate::SIGNATURE, &rules.signers, facts)
        }
        Requirement::Sbom => is_attested("SBOM", predicate::is_sbom, &rules.signers, facts),
        Requirement::NoOverdue => has_nothing_overdue(&rules.clock, facts),
    }
}

/// Accepts only a numeric user, as Kubernetes' `runAsNonRoot` does: any name can stand for root.
fn runs_as_non_root(user: &str) -> Result<(), String> {
    let name = user.split_once(':').map_or(user, |(name, _)| name);
    match (name, name.parse::<i32>()) {
        (_, Ok(1..)) if name.bytes().all(|byte| byte.is_ascii_digit()) => Ok(()),
        ("" | "root", _) | (_, Ok(0)) => Err("it runs as root".to_owned()),
        _ => Err(format!("its user `{}` is a name, which may stand for root", quoted(name))),
    }
}

fn trusted_keys(signers: &[Signer], keys: &[v1::SigningKey]) -> Vec<TrustedKey> {
    let mut trusted = Vec::new();
    for key in keys {
        let signer = if key.project.is_empty() { Signer::Shared } else { Signer::Project };
        if signers.contains(&signer)
            && let Ok(public) = PublicKey::from_der(&key.public_der)
        {
            trusted.push(TrustedKey { key: public, retired: key.retired_ms != 0 });
        }
    }

    for signer in signers {
        if let Signer::Key(pem) = signer
            && let Ok(key) = PublicKey::from_pem(pem)
        {
            trusted.push(TrustedKey { key, retired: false });
        }
    }
    trusted
}

fn is_attested(
    what: &str,
    is_wanted: fn(&str) -> bool,
    signers: &[Signer],
    facts: &Facts,
) -> Result<(), String> {
    let keys = trusted_keys(signers, &facts.trust.keys);
    let digest = facts.trust.image.as_ref().map_or("", |image| image.digest.as_str());
    let bundles = facts.bundles.iter().filter(|bundle| is_wanted(bundle.predicate_type()));
    let mut verdicts = Vec::new();
    for bundle in bundles {
        match towline_attest::check(bundle, digest, &keys) {
            Verdict::Valid(_) => return Ok(()),
            verdict => verdicts.push(verdict),
        }
    }

    // None is valid. Report the problem that is closest to a valid attestation.
    let invalid = verdicts.iter().find_map(|verdict| match verdict {
        Verdict::Invalid(why) => Some(why),
        _ => None,
    });
    let is_retired = verdicts.iter().any(|verdict| matches!(verdict, Verdict::Retired(_)));
    let problem = match invalid {
        _ if is_retired => format!("its {what} is signed with a retired key"),
        Some(why) => format!("its {what} is invalid: {why}"),
        None if verdicts.is_empty() => format!("it has no {what}"),
        None => format!("its {what} is signed with a key that is not trusted"),
    };
    let step = match (signers.contains(&Signer::Project), is_retired) {
        (true, true) => "run `tow image attest --resign`",
        (true, false) => "run `tow image attest`",
        (false, _) => "one of the listed `signers` must attest it",
    };
    Err(format!("{problem} ({step})"))
}

/// Returns whether a scan is recent and complete enough to show that nothing is overdue.
pub(super) fn is_conclusive(clock: &PatchClock, scan: &v1::ScanRecord, now_ms: u64) -> bool {
    !clock.is_stale(scan.database_built_ms, now_ms) && clock.can_judge(scan)
}

fn has_nothing_overdue(clock: &PatchClock, facts: &Facts) -> Result<(), String> {
    let v1::GetImageTrustResponse { image, database, now_ms, .. } = &facts.trust;
    let scan = image.as_ref().and_then(|image| image.scan.as_ref());
    let findings = scan.iter().flat_map(|scan| &scan.findings);
    let mut overdue = findings.filter(|finding| clock.is_overdue(finding, *now_ms));
    if let Some(worst) = overdue.next() {
        let late = age(clock.due_ms(worst).unwrap_or_default(), *now_ms);
        let others = match overdue.count() {
            0 => String::new(),
            more => format!(", and {more} more"),
        };
        return Err(format!(
            "it is {late} past the deadline for {}{others} ({})",
            describe_finding(worst),
            advise_on_finding(worst)
        ));
    }

    if let Some(class) = scan.and_then(|scan| clock.class_in_doubt(scan, *now_ms)) {
        return Err(format!(
            "it has more {} findings than the cluster records, and the others may be overdue (`tow \
             image scan` lists all that need a patch)",
            severity_name(class.severity)
        ));
    }

    if scan.is_some_and(|scan| is_conclusive(clock, scan, *now_ms)) {
        return Ok(());
    }

    // Without a recent scan, the absence of findings proves nothing. Explain why there is none.
    let import = "an operator can run `tow image db refresh` or `tow image db import`";
    let failure = image.as_ref().and_then(|image| image.failure.as_ref());
    let error = facts.scan_error.as_ref().or(failure.map(|failure| &failure.reason));
    Err(match (database, error) {
        (None, _) => {
            format!("the cluster has no vulnerability database to scan it with ({import})")
        }
        (Some(database), _) if clock.is_stale(database.built_ms, *now_ms) => format!(
            "the vulnerability database is {} old, and so is stale ({import})",
            age(database.built_ms, *now_ms)
        ),
        (Some(_), Some(error)) => format!("it could not be scanned: {error}"),
        (Some(_), None) if scan.is_some_and(|scan| !clock.can_judge(scan)) => {
            "its scan was recorded by an older release, and lacks facts that this rule needs (finish \
             the cluster's upgrade)"
                .to_owned()
        }
        (Some(_), None) => "it has no recent scan (run `tow image scan`)".to_owned(),
    })
}

/// Formats the time since `then_ms` in its largest whole unit.
fn age(then_ms: u64, now_ms: u64) -> String {
    let seconds = now_ms.saturating_sub(then_ms) / 1000;
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= *size).unwrap_or((1, "s"));
    format!("{}{unit}", seconds / size)
}

fn quoted(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(QUOTED_MAX).collect()
}

#[cfg(test)]
mod tests;
