//! The patch clock: the time that an image may keep a finding, counted from its first appearance.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use towline_proto::limits::FINDINGS_PER_CLASS;
use towline_proto::v1::{self, ImageFinding, ScanState, VulnerabilitySeverity as Severity};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The default age at which a vulnerability database is stale, in days.
const DATABASE_DAYS: u32 = 14;

/// The settings of the patch clock. An absent one has its default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatchClock {
    pub(crate) deadlines: BTreeMap<Severity, Duration>,
    pub(crate) database_max_age: Option<Duration>,
    /// The ids of advisories that have no deadline.
    pub(crate) ignore: BTreeSet<String>,
    /// Findings without a fix have no deadline.
    pub(crate) ignore_unfixed: bool,
}

impl PatchClock {
    /// Adds another document's settings: the shorter of two times applies, and all exceptions do.
    pub fn merge(&mut self, other: &Self) {
        for (severity, deadline) in &other.deadlines {
            let shortest = self.deadlines.entry(*severity).or_insert(*deadline);
            *shortest = (*shortest).min(*deadline);
        }
        self.database_max_age =
            self.database_max_age.into_iter().chain(other.database_max_age).min();
        self.ignore.extend(other.ignore.iter().cloned());
        self.ignore_unfixed |= other.ignore_unfixed;
    }

    /// Returns the time that is allowed for a finding of this severity, unless it is unlimited.
    pub fn deadline(&self, severity: Severity) -> Option<Duration> {
        let days = match severity {
            Severity::Critical => 7,
            Severity::High => 30,
            Severity::Medium => 90,
            Severity::Low => 180,
            Severity::Negligible | Severity::Unspecified => return None,
        };
        Some(self.deadlines.get(&severity).copied().unwrap_or(DAY * days))
    }

    /// Returns the time from which a finding is overdue, if it has a deadline.
    pub fn due_ms(&self, finding: &ImageFinding) -> Option<u64> {
        let mut ids = std::iter::once(&finding.id).chain(&finding.aliases);
        if ids.any(|id| self.ignore.contains(id)) {
            return None;
        }

        let deadline = self.deadline_of_class(finding.severity(), !finding.fixed_in.is_empty())?;
        Some(finding.first_seen_ms.saturating_add(millis(deadline)))
    }

    fn deadline_of_class(&self, severity: Severity, has_fix: bool) -> Option<Duration> {
        if self.ignore_unfixed && !has_fix {
            return None;
        }
        self.deadline(severity)
    }

    /// Returns a severity of which the scan's record may have left out an overdue finding.
    ///
    /// A record keeps the oldest findings of each class, that is, of each severity with and without a
    /// fix. Those are due first, so the others matter only if all that it has kept are ignored.
    #[doc(hidden)] // internal
    pub fn severity_in_doubt(&self, scan: &v1::ScanRecord) -> Option<Severity> {
        let counts = scan.counts.unwrap_or_default();
        let totals = [
            (Severity::Critical, counts.critical),
            (Severity::High, counts.high),
            (Severity::Medium, counts.medium),
            (Severity::Low, counts.low),
        ];

        for (severity, total) in totals {
            let recorded = scan.findings.iter().filter(|finding| finding.severity() == severity);
            let (unfixed, fixed): (Vec<_>, Vec<_>) =
                recorded.partition(|finding| finding.fixed_in.is_empty());
            if fixed.len() + unfixed.len() >= total as usize {
                continue;
            }

            // Beyond the share of each class, those with a fix are kept first.
            let may_lack_fixed = unfixed.len() <= FINDINGS_PER_CLASS;
            for (class, has_fix, may_lack) in
                [(fixed, true, may_lack_fixed), (unfixed, false, true)]
            {
                let is_all_ignored = class.iter().all(|finding| self.due_ms(finding).is_none());
                let has_deadline = self.deadline_of_class(severity, has_fix).is_some();
                if may_lack && class.len() >= FINDINGS_PER_CLASS && is_all_ignored && has_deadline {
                    return Some(severity);
                }
            }
        }
        None
    }

    /// Returns whether a finding's deadline has passed.
    pub fn is_overdue(&self, finding: &ImageFinding, now_ms: u64) -> bool {
        self.due_ms(finding).is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// Returns the age beyond which a vulnerability database is stale.
    pub fn database_max_age(&self) -> Duration {
        self.database_max_age.unwrap_or(DAY * DATABASE_DAYS)
    }

    /// Returns whether a database that was built at `built_ms` is stale.
    pub fn is_stale(&self, built_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(built_ms) > millis(self.database_max_age())
    }

    /// Returns the value of an image's scan, given the cluster's current database.
    pub fn scan_state(
        &self,
        image: &v1::ImageTrust,
        database: Option<&v1::ScanDatabase>,
        now_ms: u64,
    ) -> ScanState {
        match (&image.scan, &image.failure) {
            (Some(scan), _)
                if database.is_some_and(|database| database.digest == scan.database)
                    && !self.is_stale(scan.database_built_ms, now_ms) =>
            {
                ScanState::Current
            }
            (_, Some(_)) => ScanState::Failed,
            (None, None) => ScanState::Unspecified,
            (Some(scan), None) if self.is_stale(scan.database_built_ms, now_ms) => ScanState::Stale,
            (Some(_), None) => ScanState::Outdated,
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a severity's name, such as `critical`.
pub fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Critical => "critical",
        Severity::High => "high",
        Severity::Medium => "medium",
        Severity::Low => "low",
        Severity::Negligible => "negligible",
        Severity::Unspecified => "unknown",
    }
}

/// Describes a finding: `CVE-2030-1 (critical) in openssl 3.0.1, fixed in 3.0.2`.
pub fn describe_finding(finding: &ImageFinding) -> String {
    let ImageFinding { id, package, version, fixed_in, .. } = finding;
    let fix = if fixed_in.is_empty() { "no fix".into() } else { format!("fixed in {fixed_in}") };
    format!("{id} ({}) in {package} {version}, {fix}", severity_name(finding.severity()))
}
