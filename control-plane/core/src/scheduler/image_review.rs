//! The leader's review of images: it assigns scans, copies of attestations and the refresh of the
//! database to nodes, proposes the events of the patch clock, and counts what is overdue.

use std::collections::{BTreeMap, BTreeSet};

use towline_policy::severity_name;
use towline_proto::ids::NodeId;
use towline_proto::v1::supply_chain_command::What;
use towline_proto::v1::{self, ScanState, node_directive::Directive};

use crate::formats::command::internal;
use crate::input::{Effect, SessionId};
use crate::proposals::Waiter;
use crate::scheduler::Scheduler;
use crate::state::catalog::images::SHARED;
use crate::state::catalog::supply_chain::command;
use crate::state::catalog::supply_chain::usage::Usage;
use crate::state::catalog::supply_chain::views::{Clocks, view};
use crate::state::{Changes, State};
use crate::watch::node_sessions::directive;

/// Longest time between reviews. Changes of images and passed deadlines cause one sooner.
const REVIEW_INTERVAL_MS: u64 = 10_000;
/// Time after which a failed scan is repeated with the same database.
const RETRY_INTERVAL_MS: u64 = 3600 * 1000;
/// Maximum number of images whose events one review proposes.
const EVENTS_MAX: usize = 64;

/// The state of the cluster's images, for metrics.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ImageCounts {
    /// The images in use that have an overdue finding.
    pub overdue: u64,
    /// Their overdue findings, by severity.
    pub overdue_findings: BTreeMap<String, u64>,
    /// Their running sandboxes.
    pub overdue_sandboxes: u64,
    /// The images in use whose scan is missing, stale or failed.
    pub unscanned: u64,
    /// The age of the vulnerability database.
    pub database_age_s: Option<u64>,
    /// Whether the database's refresh is failing. Absent if it is off.
    pub refresh_is_failing: Option<bool>,
}

/// The soft state of the review.
#[derive(Debug, Default)]
pub(crate) struct ImageReview {
    /// The duties last sent to each session.
    sent: BTreeMap<SessionId, v1::ImageDuties>,
    next_ms: u64,
    /// Absent until an image is attested or a database imported.
    pub(crate) counts: Option<ImageCounts>,
}

/// The outcome of a pass over all findings.
#[derive(Default)]
struct Deadlines {
    counts: ImageCounts,
    /// The overdue findings whose event has not been raised.
    marks: Vec<v1::MarkOverdueCommand>,
    /// The deadlines that have not passed yet, the earliest for each image.
    upcoming_ms: Vec<u64>,
}

fn deadlines(state: &State, usage: &Usage<'_>, now_ms: u64) -> Deadlines {
    let mut deadlines = Deadlines::default();
    let mut clocks = Clocks::new(state);
    let database = state.supply_chain.database.as_ref();
    deadlines.counts.database_age_s = database.map(|it| now_ms.saturating_sub(it.built_ms) / 1000);
    let refresh = state.database_refresh_status(now_ms);
    deadlines.counts.refresh_is_failing = refresh.map(|it| !it.error.is_empty());

    for (&(project, digest), uses) in usage {
        let clock = clocks.of(project);
        let image = view(state, (project, digest), clock, now_ms);
        let is_scanned = matches!(image.scan_state(), ScanState::Current | ScanState::Outdated);
        deadlines.counts.unscanned += u64::from(!is_scanned);
        if image.overdue > 0 {
            deadlines.counts.overdue += 1;
            deadlines.counts.overdue_sandboxes += uses.running(state).count() as u64;
        }

        let findings = image.scan.as_ref().map_or(&[][..], |scan| &scan.findings);
        for finding in findings.iter().filter(|it| it.overdue) {
            let severity = severity_name(finding.severity()).to_owned();
            *deadlines.counts.overdue_findings.entry(severity).or_default() += 1;
        }
        deadlines
            .upcoming_ms
            .extend(findings.iter().map(|it| it.due_ms).filter(|it| *it > now_ms).min());

        // A finding raises its event once, when the project's stored scan is marked.
        let stored = state.supply_chain.record(project, digest).and_then(|it| it.scan.as_ref());
        let stored = stored.into_iter().flat_map(|scan| &scan.findings);
        let unmarked = stored.filter(|it| !it.overdue && clock.is_overdue(it, now_ms));
        let findings: Vec<_> = unmarked
            .map(|it| v1::ImageFinding {
                id: it.id.clone(),
                package: it.package.clone(),
                ..v1::ImageFinding::default()
            })
            .collect();
        if !findings.is_empty() {
            let project = project.to_owned();
            let digest = digest.to_owned();
            deadlines.marks.push(v1::MarkOverdueCommand { project, digest, findings });
        }
    }
    deadlines
}

fn needs_scan(state: &State, (project, digest): (&str, &str), now_ms: u64) -> bool {
    let tables = &state.supply_chain;
    let Some(database) = &tables.database else { return false };
    let Some(record) = tables.record(project, digest) else {
        return tables.has_room(project, digest);
    };

    let has_just_failed = record.failure.as_ref().is_some_and(|failure| {
        failure.database == database.digest && now_ms < failure.failed_ms + RETRY_INTERVAL_MS
    });
    !has_just_failed && record.scan.as_ref().is_none_or(|scan| scan.database != database.digest)
}

impl Scheduler<'_> {
    /// Returns whether a review is due although no image has changed.
    pub(crate) fn is_image_review_due(&self) -> bool {
        !self.state.supply_chain.is_unused() && self.time_ms() >= self.soft.image_review.next_ms
    }

    /// Reviews all images in use. The assignment of images to nodes must be current.
    pub(crate) fn review_images(&mut self, effects: &mut Vec<Effect>) {
        if self.state.supply_chain.is_unused() {
            self.soft.image_review.counts = None;
            return;
        }

        let state = self.state;
        let now_ms = self.time_ms();
        let usage = state.image_usage(None);
        let Deadlines { counts, marks, mut upcoming_ms } = deadlines(state, &usage, now_ms);
        let mut commands: Vec<_> =
            marks.into_iter().take(EVENTS_MAX).map(What::MarkOverdue).collect();
        if !state.unused_records(&usage, now_ms).is_empty() {
            commands.push(What::RemoveUnused(true));
        }

        let refresh = match state.next_refresh() {
            Some(next) if next.due_ms > now_ms => {
                upcoming_ms.push(next.due_ms);
                None
            }
            due => due,
        };

        // Send each node its duties, unless its session already has them.
        let mut duties = self.image_duties(&usage, now_ms);
        let sessions = self.sessions.by_node();
        let mut sent = BTreeMap::new();
        for (node, session) in sessions {
            let (scan, attestations) = duties.remove(node).unwrap_or_default();
            let own_refresh = refresh.as_ref().filter(|next| next.node == Some(*node));
            let wanted = v1::ImageDuties {
                database: state.supply_chain.database.clone(),
                scan: scan.into_iter().collect(),
                attestations: attestations.into_iter().collect(),
                refresh: own_refresh.map(|next| next.duty.clone()),
            };
            if self.soft.image_review.sent.get(session) != Some(&wanted) {
                let duties = directive(Directive::ImageDuties(wanted.clone()));
                effects.push(Effect::Directives(*session, vec![duties]));
            }
            sent.insert(*session, wanted);
        }

        let next_ms = upcoming_ms.into_iter().fold(now_ms + REVIEW_INTERVAL_MS, u64::min);
        self.soft.image_review = ImageReview { sent, next_ms, counts: Some(counts) };
        let commands = commands.into_iter().map(|it| (Waiter::Internal, internal(command(it))));
        self.pending.extend(commands);
    }

    /// Returns the images that each node scans, and the attestation indexes that it stores.
    ///
    /// An image's holders scan it, or else the nodes of its sandboxes. An embedded node is never a
    /// holder, so it is asked to scan every image, and skips those that it lacks.
    fn image_duties(
        &self,
        usage: &Usage<'_>,
        now_ms: u64,
    ) -> BTreeMap<NodeId, (BTreeSet<String>, BTreeSet<String>)> {
        let nodes = self.state.nodes.iter();
        let embedded = nodes.filter(|(_, it)| it.node.as_ref().is_some_and(|node| node.embedded));
        let embedded: Vec<NodeId> = embedded.map(|(id, _)| id).collect();

        let mut duties: BTreeMap<NodeId, (BTreeSet<String>, BTreeSet<String>)> = BTreeMap::new();
        let unscanned = usage.iter().filter(|(key, _)| needs_scan(self.state, **key, now_ms));
        for ((_, digest), _) in unscanned {
            let mut nodes = self.queries().near(digest);
            if nodes.is_empty() {
                nodes.extend(self.state.sandboxes.nodes_by_image.keys(digest));
            }
            nodes.retain(|id| {
                let dedicated = self.state.dedicated_node(*id);
                dedicated.is_none_or(|node| self.state.may_scan_image(node, digest))
            });
            for node in nodes.iter().chain(&embedded) {
                duties.entry(*node).or_default().0.insert((*digest).to_owned());
            }
        }

        for record in self.state.supply_chain.records().filter(|it| !it.attestations.is_empty()) {
            for node in self.queries().near(&record.digest) {
                if record.project == SHARED
                    || self.state.node_serves(node.as_bytes(), &record.project)
                {
                    duties.entry(node).or_default().1.insert(record.attestations.clone());
                }
            }
        }
        duties
    }

    /// Sends the events of a batch to the nodes that run sandboxes of their images.
    pub(crate) fn notify_image_events(&self, changes: &Changes, effects: &mut Vec<Effect>) {
        let sessions = self.sessions.by_node();
        if sessions.is_empty() {
            return;
        }

        for event in &changes.image_events {
            let usage = self.state.image_usage(Some(&event.digest));
            let of_project = usage.iter().filter(|((project, _), _)| *project == event.project);
            let mut by_session: BTreeMap<SessionId, Vec<Vec<u8>>> = BTreeMap::new();
            for sandbox in of_project.flat_map(|(_, uses)| uses.running(self.state)) {
                let node = NodeId::try_from(sandbox.node_id.as_slice()).ok();
                if let Some(session) = node.and_then(|node| sessions.get(&node)) {
                    by_session.entry(*session).or_default().push(sandbox.id.clone());
                }
            }

            for (session, sandbox_ids) in by_session {
                let event = Directive::ImageEvent(v1::ImageEvent { sandbox_ids, ..event.clone() });
                effects.push(Effect::Directives(session, vec![directive(event)]));
            }
        }
    }
}
