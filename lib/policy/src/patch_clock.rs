//! The patch clock: the time that an image may keep a finding, counted from its first appearance or,
//! if a document asks for that, from the date of its fix.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use towline_proto::v1::{self, ImageFinding, ScanState, VulnerabilitySeverity as Severity};

use crate::findings::FindingClass;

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
    /// The deadline of findings that are known to be exploited, whatever their severity.
    pub(crate) exploited: Option<Duration>,
    /// A deadline counts from the date of the fix, if that is before the finding's first appearance.
    pub(crate) count_from_fix: bool,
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
        self.exploited = self.exploited.into_iter().chain(other.exploited).min();
        self.count_from_fix |= other.count_from_fix;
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

        let deadline = self.deadline_of_class(finding.into())?;
        let start_ms = if self.count_from_fix && finding.fixed_ms != 0 {
            finding.first_seen_ms.min(finding.fixed_ms)
        } else {
            finding.first_seen_ms
        };
        Some(start_ms.saturating_add(millis(deadline)))
    }

    fn deadline_of_class(&self, class: FindingClass) -> Option<Duration> {
        if self.ignore_unfixed && !class.has_fix {
            return None;
        }
        let exploited = if class.known_exploited { self.exploited } else { None };
        self.deadline(class.severity).into_iter().chain(exploited).min()
    }

    /// Returns whether the clock reads known exploitation or the dates of fixes.
    pub(crate) fn needs_details(&self) -> bool {
        self.exploited.is_some() || self.count_from_fix
    }

    /// Returns whether a scan's record has everything that this clock needs. One that an older node
    /// or member has written may not.
    #[doc(hidden)] // internal
    pub fn can_judge(&self, scan: &v1::ScanRecord) -> bool {
        let v1::FindingCounts { critical, high, medium, low, other } =
            scan.counts.unwrap_or_default();
        let total: u64 = [critical, high, medium, low, other].into_iter().map(u64::from).sum();
        let omitted: u64 = scan.omitted.iter().map(|omitted| u64::from(omitted.count)).sum();

        let accounts_for_all = scan.findings.len() as u64 + omitted >= total;
        accounts_for_all && (scan.detailed || !self.needs_details())
    }

    /// Returns a class of which the scan's record may have left out an overdue finding. The result
    /// matters only if no recorded finding is overdue.
    #[doc(hidden)] // internal
    pub fn class_in_doubt(&self, scan: &v1::ScanRecord, now_ms: u64) -> Option<FindingClass> {
        for omitted in &scan.omitted {
            let class = FindingClass::from(omitted);
            let Some(deadline) = self.deadline_of_class(class) else { continue };

            let has_old_fix = self.count_from_fix
                && omitted.fixed_ms != 0
                && omitted.fixed_ms.saturating_add(millis(deadline)) <= now_ms;

            // A record keeps the findings of each class that appeared first. As long as one of them
            // is in time, so are the omitted ones. An ignored one proves nothing.
            let mut recorded = scan.findings.iter().filter(|it| FindingClass::from(*it) == class);
            let is_all_ignored = recorded.all(|finding| self.due_ms(finding).is_none());

            if has_old_fix || is_all_ignored {
                return Some(class);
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
    let severity = severity_name(finding.severity());
    let exploited = if finding.known_exploited { ", known to be exploited" } else { "" };
    format!("{id} ({severity}{exploited}) in {package} {version}, {fix}")
}
