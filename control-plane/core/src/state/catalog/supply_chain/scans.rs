//! The vulnerability database, the findings of scans, and the events that they raise.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::v1::{self, ImageFinding};

use super::SupplyChain;
use super::usage::Usage;
use crate::refusal::Refusal;
use crate::state::catalog::images::SHARED;
use crate::state::tenants::policies::key;
use crate::state::{Changes, State};

/// Number of findings that an event names.
const EVENT_FINDINGS: usize = 5;

fn identity(finding: &ImageFinding) -> (&str, &str) {
    (&finding.id, &finding.package)
}

/// Returns the event for findings of an image, unless there are none.
fn event(
    usage: &Usage<'_>,
    (project, digest): (&str, &str),
    findings: &[ImageFinding],
) -> Option<v1::ImageEvent> {
    let uses = usage.iter().find(|(key, _)| **key == (project, digest)).map(|(_, uses)| uses);
    let name = uses.and_then(|uses| uses.names.first().copied());
    (!findings.is_empty()).then(|| v1::ImageEvent {
        project: project.to_owned(),
        digest: digest.to_owned(),
        name: name.unwrap_or_default().to_owned(),
        overdue: false,
        findings: findings.iter().take(EVENT_FINDINGS).cloned().collect(),
        count: u32::try_from(findings.len()).unwrap_or(u32::MAX),
        sandbox_ids: Vec::new(),
    })
}

impl SupplyChain {
    /// Returns reported findings with their times, and those that are new to the record.
    ///
    /// A new finding inherits its time from the project's other images and the shared ones, so that
    /// saving or rebuilding an image does not restart its clock.
    fn timed(
        &self,
        record: &v1::ImageTrustRecord,
        reported: &[ImageFinding],
    ) -> (Vec<ImageFinding>, Vec<ImageFinding>) {
        fn findings(record: &v1::ImageTrustRecord) -> impl Iterator<Item = &ImageFinding> {
            record.scan.iter().flat_map(|scan| &scan.findings)
        }

        let known: BTreeMap<_, _> = findings(record).map(|it| (identity(it), it)).collect();
        let unknown = reported.iter().map(identity).filter(|it| !known.contains_key(it));
        let mut first_seen: BTreeMap<_, _> = unknown.map(|it| (it, record.updated_ms)).collect();
        if !first_seen.is_empty() {
            let others = self.records_of(&record.project).chain(self.records_of(SHARED));
            for other in others.flat_map(findings) {
                if let Some(earliest) = first_seen.get_mut(&identity(other)) {
                    *earliest = other.first_seen_ms.min(*earliest);
                }
            }
        }

        let mut all = Vec::new();
        let mut new = Vec::new();
        for finding in reported {
            let before = known.get(&identity(finding));
            let inherited = first_seen.get(&identity(finding)).copied();
            let timed = ImageFinding {
                first_seen_ms: before.map(|it| it.first_seen_ms).or(inherited).unwrap_or_default(),
                overdue: before.is_some_and(|it| it.overdue),
                due_ms: 0,
                ..finding.clone()
            };
            if before.is_none() {
                new.push(timed.clone());
            }
            all.push(timed);
        }
        (all, new)
    }
}

impl State {
    pub(super) fn set_scan_database(
        &mut self,
        set: &v1::SetScanDatabaseCommand,
    ) -> Result<(), Refusal> {
        let new = set.database.clone().unwrap_or_default();
        let current = self.supply_chain.database.as_ref();
        if !set.allow_older && current.is_some_and(|current| current.built_ms > new.built_ms) {
            return Err(Refusal::precondition(
                "the cluster has a newer vulnerability database, and an older one would hide \
                 findings: import a recent one",
            ));
        }
        self.supply_chain.database = Some(v1::ScanDatabase { imported_ms: self.now_ms, ..new });
        Ok(())
    }

    fn projects_with_image<'a>(&'a self, usage: &Usage<'a>, digest: &'a str) -> BTreeSet<&'a str> {
        let mut projects: BTreeSet<&str> = usage.keys().map(|(project, _)| *project).collect();
        projects.extend(self.images.uploads_of(digest).map(|upload| upload.project.as_str()));
        projects
    }

    /// Returns the recorded findings from which those of an image inherit their times.
    pub(crate) fn findings_known_for<'a>(&'a self, digest: &'a str) -> Vec<&'a ImageFinding> {
        let mut projects = self.projects_with_image(&self.image_usage(Some(digest)), digest);
        projects.insert(SHARED);

        let records =
            projects.into_iter().flat_map(|project| self.supply_chain.records_of(project));
        records.flat_map(|record| &record.scan).flat_map(|scan| &scan.findings).collect()
    }

    /// Records a scan for every project that has the image.
    pub(super) fn record_scan(
        &mut self,
        scan: &v1::RecordScanCommand,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let tables = &self.supply_chain;
        let Some(database) = tables.database.as_ref().filter(|it| it.digest == scan.database)
        else {
            return Err(Refusal::precondition(
                "the vulnerability database has changed since the scan began: scan again",
            ));
        };

        let digest = scan.digest.as_str();
        let usage = self.image_usage(Some(digest));
        let projects = self.projects_with_image(&usage, digest);

        let mut records = Vec::new();
        for project in projects.into_iter().filter(|project| tables.has_room(project, digest)) {
            let mut record = tables.draft(project, digest, self.now_ms);
            if scan.error.is_empty() {
                let (findings, new) = tables.timed(&record, &scan.findings);
                changes.image_events.extend(event(&usage, (project, digest), &new));
                record.failure = None;
                record.scan = Some(v1::ScanRecord {
                    database: database.digest.clone(),
                    database_built_ms: database.built_ms,
                    scanned_ms: self.now_ms,
                    findings,
                    counts: scan.counts,
                    omitted: scan.omitted.clone(),
                    detailed: scan.detailed,
                });
            } else if record.scan.as_ref().is_none_or(|it| it.database != database.digest) {
                // A failure on one node does not undo the same scan's success on another.
                record.failure = Some(v1::ScanFailure {
                    database: database.digest.clone(),
                    failed_ms: self.now_ms,
                    reason: scan.error.clone(),
                });
            }
            records.push(record);
        }

        for record in records {
            self.supply_chain.insert(record);
        }
        Ok(())
    }

    pub(super) fn mark_overdue(&mut self, mark: &v1::MarkOverdueCommand, changes: &mut Changes) {
        let record = self.supply_chain.records.get_mut(&key(&mark.project, &mark.digest));
        let Some(scan) = record.and_then(|record| record.scan.as_mut()) else { return };

        let due: BTreeSet<_> = mark.findings.iter().map(identity).collect();
        let mut marked = Vec::new();
        for finding in &mut scan.findings {
            if !finding.overdue && due.contains(&identity(finding)) {
                finding.overdue = true;
                marked.push(finding.clone());
            }
        }

        let usage = self.image_usage(Some(&mark.digest));
        if let Some(event) = event(&usage, (&mark.project, &mark.digest), &marked) {
            changes.image_events.push(v1::ImageEvent { overdue: true, ..event });
        }
    }
}
