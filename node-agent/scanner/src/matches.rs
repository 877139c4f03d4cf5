//! Matches a catalogue against a database with Grype, and bounds the result.

use std::cmp::Reverse;
use std::fs;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use serde::Deserialize;
use serde::de::IgnoredAny;
use towline_images::{Digest, Store, derived};
use towline_proto::v1::{self, VulnerabilitySeverity};

use crate::error::excerpt;
use crate::job::{Job, Run, parse};
use crate::origin::{self, Location};
use crate::{Program, Report, ScanError, catalog, database};

/// Maximum number of matches of an image, as in a report to the control plane.
const MATCHES_MAX: usize = 20_000;
const ALIASES_MAX: usize = 8;
/// Maximum length of an id, a name or a version, in characters.
const NAME_MAX: usize = 200;
/// Maximum length of any other text, in characters.
const TEXT_MAX: usize = 1000;
/// The start of Grype's message about a damaged database.
const UNUSABLE_DATABASE: &str = "failed to load vulnerability db";
/// The first schema that is known to have Go's own advisories for its standard library.
const GO_ADVISORIES_SCHEMA: [u32; 3] = [6, 1, 9];

#[derive(Deserialize)]
struct Output {
    matches: Vec<Match>,
}

#[derive(Deserialize)]
struct Match {
    vulnerability: Vulnerability,
    #[serde(rename = "relatedVulnerabilities")]
    related: Option<Vec<Vulnerability>>,
    artifact: Artifact,
}

#[derive(Deserialize)]
struct Vulnerability {
    id: String,
    #[serde(default)]
    severity: String,
    #[serde(default)]
    description: String,
    #[serde(default, rename = "dataSource")]
    url: String,
    fix: Option<Fix>,
    /// The entries of CISA's catalogue for the vulnerability's CVEs.
    #[serde(rename = "knownExploited")]
    known_exploited: Option<Vec<IgnoredAny>>,
}

impl Vulnerability {
    fn is_known_exploited(&self) -> bool {
        self.known_exploited.as_ref().is_some_and(|entries| !entries.is_empty())
    }

    /// Returns the start of the day of the first fix, or 0 if it is unknown.
    fn fixed_ms(&self) -> u64 {
        let releases = self.fix.iter().flat_map(|fix| &fix.available).flatten();
        releases.filter_map(|release| start_of_day_ms(&release.date)).min().unwrap_or(0)
    }
}

#[derive(Deserialize)]
struct Fix {
    versions: Option<Vec<String>>,
    available: Option<Vec<FixRelease>>,
}

#[derive(Deserialize)]
struct FixRelease {
    #[serde(default)]
    date: String,
}

#[derive(Deserialize)]
struct Artifact {
    name: String,
    version: String,
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    purl: String,
    locations: Option<Vec<Location>>,
}

pub(crate) fn scan(
    job: &Job<'_>,
    store: &Store,
    image: &Digest,
    database: v1::ScanDatabase,
) -> Result<Report, ScanError> {
    let syft = job.find(Program::Syft)?;
    let grype = job.find(Program::Grype)?;
    let (catalog, file) = catalog::cached(job, &syft, store, image)?;

    let source = format!("sbom:{}", file.display());
    let args = [source.as_str(), "--output=json"];
    // Matching by CPE as well would report each flaw twice.
    let uses_cpes = if has_go_advisories(&database.schema) { "false" } else { "true" };
    let variables = &[("GRYPE_MATCH_GOLANG_ALWAYS_USE_CPE_FOR_STDLIB", uses_cpes)];

    // An unpacked database that is damaged is unpacked again, but only once.
    let mut is_rebuilt = false;
    let output = loop {
        let unpacked = database::unpacked(job, &grype, store, &database)?;
        job.stage("matching advisories");
        let run = Run { args: &args, database: Some(&unpacked), results: &[], variables };
        match job.run(&grype, &run) {
            Err(error) if !is_rebuilt && error.to_string().contains(UNUSABLE_DATABASE) => {
                let _lock = job.cache().lock_databases();
                fs::remove_dir_all(&unpacked).map_err(|_| error)?;
                is_rebuilt = true;
            }
            output => break output?,
        }
    };

    let scanned = v1::Scanned {
        database: Some(database),
        syft_version: syft.version,
        grype_version: grype.version,
        packages: u32::try_from(catalog.packages()).unwrap_or(u32::MAX),
        distribution: catalog.distribution(),
        unmatched_packages: u32::try_from(catalog.unmatched()).unwrap_or(u32::MAX),
    };
    let own_layers = derived::claimed_own_layers(store, image)?;
    Ok(Report { matches: sorted(parse(Program::Grype, &output)?, &own_layers)?, scanned })
}

/// Returns whether a database with a schema such as `v6.1.9` covers Go's standard library.
fn has_go_advisories(schema: &str) -> bool {
    let numbers: Result<Vec<u32>, _> =
        schema.trim_start_matches('v').split('.').map(str::parse).collect();
    numbers.is_ok_and(|numbers| numbers[..] >= GO_ADVISORIES_SCHEMA[..])
}

fn sorted(output: Output, own_layers: &[Digest]) -> Result<Vec<v1::ScanMatch>, ScanError> {
    if output.matches.len() > MATCHES_MAX {
        let what = "the number of findings".into();
        return Err(ScanError::Limit { what, limit: MATCHES_MAX.to_string() });
    }

    let mut matches: Vec<_> =
        output.matches.into_iter().map(|it| convert(it, own_layers)).collect();
    matches.sort_by_cached_key(|it| {
        (Reverse(it.severity), [&it.id, &it.package, &it.version, &it.path].map(String::clone))
    });
    matches.dedup();
    Ok(matches)
}

fn convert(
    Match { vulnerability, related, artifact }: Match,
    own_layers: &[Digest],
) -> v1::ScanMatch {
    let related = related.unwrap_or_default();
    let aliases = related.iter().filter(|other| other.id != vulnerability.id);
    // A distribution's advisory often leaves the description to the CVE record.
    let mut descriptions = [&vulnerability].into_iter().chain(&related).map(|it| &it.description);
    let description = descriptions.find(|text| !text.is_empty());
    let fixed_in = vulnerability.fix.as_ref().and_then(|fix| fix.versions.as_ref());
    let locations = artifact.locations.unwrap_or_default();
    let path = locations.first();

    // Grype reports exploitation with a CVE's own record, which may be a related one.
    let known_exploited =
        vulnerability.is_known_exploited() || related.iter().any(Vulnerability::is_known_exploited);

    v1::ScanMatch {
        id: excerpt(&vulnerability.id, NAME_MAX),
        aliases: aliases.take(ALIASES_MAX).map(|other| excerpt(&other.id, NAME_MAX)).collect(),
        severity: severity(&vulnerability.severity).into(),
        description: description.map(|text| excerpt(text, TEXT_MAX)).unwrap_or_default(),
        url: excerpt(&vulnerability.url, TEXT_MAX),
        package: excerpt(&artifact.name, NAME_MAX),
        version: excerpt(&artifact.version, NAME_MAX),
        package_type: excerpt(&artifact.kind, NAME_MAX),
        purl: excerpt(&artifact.purl, TEXT_MAX),
        path: path.map(|location| excerpt(&location.path, TEXT_MAX)).unwrap_or_default(),
        fixed_in: fixed_in.map(|all| excerpt(&all.join(", "), NAME_MAX)).unwrap_or_default(),
        known_exploited,
        fixed_ms: vulnerability.fixed_ms(),
        origin: origin::of(&artifact.kind, &artifact.name, &locations, own_layers).into(),
    }
}

fn start_of_day_ms(date: &str) -> Option<u64> {
    let start = date.parse::<Date>().ok()?.to_zoned_datetime(TimeZone::UTC).ok()?;
    u64::try_from(start.timestamp().as_millisecond()).ok().filter(|time_ms| *time_ms != 0)
}

fn severity(name: &str) -> VulnerabilitySeverity {
    let name = format!("VULNERABILITY_SEVERITY_{}", name.to_ascii_uppercase());
    VulnerabilitySeverity::from_str_name(&name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn matches_are_sorted_and_hold_no_control_characters() {
        let one = |id: &str, severity: &str| {
            json!({
                "vulnerability": {"id": id, "severity": severity, "fix": {"versions": null}},
                "relatedVulnerabilities": [{"id": "CVE-2099-1", "description": "flaw"}],
                "artifact": {"name": "a\u{1b}[2J", "version": "1", "type": "npm", "locations": null},
            })
        };
        let output =
            json!({"matches": [one("A", "Unknown"), one("B", "Low"), one("C", "Critical")]});
        let matches = sorted(serde_json::from_value(output).unwrap(), &[]).unwrap();
        assert_eq!(matches.iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), ["C", "B", "A"]);
        assert_eq!((&*matches[0].package, &*matches[0].description), ("a [2J", "flaw"));
        assert_eq!(matches[0].aliases, ["CVE-2099-1"]);
    }

    #[test]
    fn output_without_a_list_of_matches_is_not_a_clean_scan() {
        assert!(serde_json::from_str::<Output>("{}").is_err());
    }
}
