//! A node's scan of an image, joined with the cluster's deadlines and the user's VEX statements.

use std::collections::BTreeMap;

use jiff::Timestamp;
use towline_proto::v1;
use towline_sdk::human;

use crate::vex::{Statement, Vex};

/// A scan with everything that is known about its findings.
#[derive(Debug)]
#[non_exhaustive]
pub struct Scan<'a> {
    /// The image that was scanned.
    pub image: &'a v1::Image,
    /// The node's summary.
    pub scanned: &'a v1::Scanned,
    /// The vulnerability database that was used.
    pub database: &'a v1::ScanDatabase,
    /// Whether that database is stale.
    pub is_stale: bool,
    /// All findings, including suppressed ones.
    pub findings: Vec<Finding<'a>>,
}

/// One vulnerability of one package.
#[derive(Debug)]
#[non_exhaustive]
pub struct Finding<'a> {
    /// The scanner's match.
    pub found: &'a v1::ScanMatch,
    /// The control plane's record, which has the deadline. It keeps only the most severe findings.
    pub recorded: Option<&'a v1::ImageFinding>,
    /// The statement that says that the image is not vulnerable.
    pub suppressed_by: Option<&'a Statement>,
}

impl<'a> Scan<'a> {
    /// Creates a scan without findings. `current` applies if the node did not name its database.
    pub fn new(
        image: &'a v1::Image,
        scanned: &'a v1::Scanned,
        current: &'a v1::ScanDatabase,
    ) -> Self {
        let database = scanned.database.as_ref().unwrap_or(current);
        Self { image, scanned, database, is_stale: false, findings: Vec::new() }
    }

    /// Adds a node's matches, each with its entry in `recorded` and its statement in `vex`.
    pub fn add_findings(
        &mut self,
        matches: &'a [v1::ScanMatch],
        recorded: &'a [v1::ImageFinding],
        vex: &'a Vex,
    ) {
        let recorded: BTreeMap<_, _> =
            recorded.iter().map(|record| ((&record.id, &record.package), record)).collect();
        self.findings.extend(matches.iter().map(|found| Finding {
            found,
            recorded: recorded.get(&(&found.id, &found.package)).copied(),
            suppressed_by: vex.suppressing(self.image, found),
        }));
    }

    /// Iterates over the findings that no VEX statement suppresses.
    pub fn open(&self) -> impl Iterator<Item = &Finding<'a>> {
        self.findings.iter().filter(|finding| finding.suppressed_by.is_none())
    }

    /// Counts the open findings that have at least this severity.
    pub fn count_at_least(&self, severity: v1::VulnerabilitySeverity) -> usize {
        self.open().filter(|finding| finding.found.severity() >= severity).count()
    }

    /// Returns the reasons why the image may have vulnerabilities that the scan cannot show.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.is_stale {
            warnings.push(describe_stale(self.database));
        }
        if self.scanned.packages == 0 {
            warnings.push("no packages were recognised, so nothing was checked".into());
        }
        if self.scanned.unmatched_packages > 0 {
            warnings.push(format!(
                "{} of the packages were not checked: the image has no /etc/os-release that names \
                 their distribution",
                self.scanned.unmatched_packages
            ));
        }
        warnings
    }
}

/// Returns the date of a match's fix, such as `2030-01-31`, if it is known.
#[doc(hidden)] // internal
pub fn fix_date(scan_match: &v1::ScanMatch) -> Option<String> {
    let fixed_ms = i64::try_from(scan_match.fixed_ms).ok().filter(|time_ms| *time_ms != 0)?;
    Some(Timestamp::from_millisecond(fixed_ms).ok()?.strftime("%Y-%m-%d").to_string())
}

/// Returns the warning about a stale database.
pub fn describe_stale(database: &v1::ScanDatabase) -> String {
    let age = human::age(database.built_ms);
    format!("the vulnerability database is stale: it was built {age} ago")
}
