//! A project's view of an image: its findings, their deadlines and its uses.

use crate::state::State;
use crate::state::catalog::images::SHARED;
use crate::state::tenants::policies::key;
use std::collections::BTreeMap;
use towline_policy::{Document, PatchClock};
use towline_proto::v1;

/// The patch clocks of projects, which their ceilings set. Each ceiling is parsed once.
pub(crate) struct Clocks<'a> {
    state: &'a State,
    cluster: PatchClock,
    by_project: BTreeMap<String, PatchClock>,
}

impl<'a> Clocks<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self { state, cluster: ceiling_clock(state, SHARED), by_project: BTreeMap::new() }
    }

    pub(crate) fn of(&mut self, project: &str) -> &PatchClock {
        if project == SHARED {
            return &self.cluster;
        }
        self.by_project.entry(project.to_owned()).or_insert_with(|| {
            let mut clock = ceiling_clock(self.state, project);
            clock.merge(&self.cluster);
            clock
        })
    }
}

fn ceiling_clock(state: &State, project: &str) -> PatchClock {
    let parsed = Document::parse(state.policies.document(&key(project, "")));
    parsed.map(|document| document.images.clock).unwrap_or_default()
}

/// Returns an image's records in a project, with the deadlines of `clock` and without its uses.
pub(crate) fn view(
    state: &State,
    (project, digest): (&str, &str),
    clock: &PatchClock,
    now_ms: u64,
) -> v1::ImageTrust {
    let tables = &state.supply_chain;
    let records = [SHARED, project].into_iter().filter_map(|it| tables.record(it, digest));
    // Of equally recent records, the project's own is the last.
    let latest = records.max_by_key(|record| {
        (record.scan.as_ref().map(|scan| scan.scanned_ms), record.failure.is_some())
    });

    let mut image = v1::ImageTrust {
        project: project.to_owned(),
        digest: digest.to_owned(),
        attestations: tables.attestations(project, digest).to_owned(),
        scan: latest.and_then(|record| record.scan.clone()),
        failure: latest.and_then(|record| record.failure.clone()),
        ..v1::ImageTrust::default()
    };

    for finding in image.scan.iter_mut().flat_map(|scan| &mut scan.findings) {
        finding.due_ms = clock.due_ms(finding).unwrap_or(0);
        finding.overdue = clock.is_overdue(finding, now_ms);
        image.overdue += u32::from(finding.overdue);
    }
    image.set_scan_state(clock.scan_state(&image, tables.database.as_ref(), now_ms));
    image
}
