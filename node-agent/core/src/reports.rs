//! Tracks status reports to the control plane: pending, in flight and committed.
//!
//! One report is in flight at a time, and later changes coalesce into the next. A new session
//! reports every sandbox again, which covers unacknowledged reports. Within a session, a sandbox's
//! statuses are reported in order and never twice in a row.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use towline_proto::ids::SandboxId;
use towline_proto::v1::{Observed, Phase};

use crate::input::{Effect, Session};

/// Maximum sandboxes per report. A few hundred stay far below the gRPC message size limit.
const REPORT_MAX: usize = 256;

#[derive(Debug, Clone, Default)]
pub(crate) struct Reports {
    session: Option<Session>,
    sequence: u64,
    dirty: BTreeSet<SandboxId>,
    /// The last status sent for each sandbox in this session.
    reported: BTreeMap<SandboxId, Observed>,
    in_flight: Option<Vec<SandboxId>>,
    /// The time until which the progress of each new sandbox is withheld.
    withheld: BTreeMap<SandboxId, Duration>,
}

impl Reports {
    pub(crate) fn session(&self) -> Option<Session> {
        self.session
    }

    pub(crate) fn begin(&mut self, session: Session, all: impl Iterator<Item = SandboxId>) {
        *self = Self { session: Some(session), dirty: all.collect(), ..Self::default() };
    }

    pub(crate) fn end(&mut self) {
        *self = Self::default();
    }

    /// Returns whether the control plane has committed every status.
    pub(crate) fn is_flushed(&self) -> bool {
        self.session.is_some() && self.in_flight.is_none() && self.dirty.is_empty()
    }

    pub(crate) fn changed(&mut self, sandbox: SandboxId) {
        if self.session.is_some() {
            self.dirty.insert(sandbox);
        }
    }

    pub(crate) fn forget(&mut self, sandbox: SandboxId) {
        self.dirty.remove(&sandbox);
        self.reported.remove(&sandbox);
        self.withheld.remove(&sandbox);
    }

    /// Returns the time at which withheld progress must be marked as changed.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.withheld
            .iter()
            .filter(|(id, _)| !self.dirty.contains(id))
            .map(|(_, until)| *until)
            .min()
    }

    /// Handles an acknowledgement and returns the statuses that it commits.
    pub(crate) fn acknowledged(&mut self, sequence: u64) -> Vec<(SandboxId, Observed)> {
        if sequence != self.sequence {
            return Vec::new();
        }
        let settled = self.in_flight.take().unwrap_or_default();
        settled.into_iter().filter_map(|id| Some((id, self.reported.get(&id)?.clone()))).collect()
    }

    /// Returns the next report, if none is in flight and a status has changed. The first progress of a new
    /// sandbox waits for `delay`.
    pub(crate) fn next(
        &mut self,
        now: Duration,
        delay: Duration,
        observed: impl Fn(SandboxId) -> Option<Observed>,
    ) -> Option<Effect> {
        let session = self.session?;
        if self.in_flight.is_some() {
            return None;
        }

        let mut changes = Vec::new();
        while changes.len() < REPORT_MAX {
            let Some(id) = self.dirty.pop_first() else { break };
            let until = self.withheld.remove(&id).unwrap_or(now + delay);
            let Some(status) = observed(id) else { continue };

            let is_progress =
                matches!(status.phase(), Phase::Placed | Phase::Preparing | Phase::Booting);
            if is_progress
                && status.generation == 1
                && !self.reported.contains_key(&id)
                && now < until
            {
                self.withheld.insert(id, until);
                continue;
            }

            if self.reported.get(&id) != Some(&status) {
                self.reported.insert(id, status.clone());
                changes.push((id, status));
            }
        }
        if changes.is_empty() {
            return None;
        }

        self.sequence += 1;
        let (ids, observed) = changes.into_iter().unzip();
        self.in_flight = Some(ids);
        Some(Effect::Report { session, sequence: self.sequence, observed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_start_reports_its_progress() {
        const DELAY: Duration = Duration::from_secs(1);
        let id = SandboxId::from_bytes([1; 16]);
        for (now, phase) in
            [(DELAY / 2, Phase::Running), (DELAY / 2, Phase::Failed), (DELAY, Phase::Booting)]
        {
            let mut reports = Reports::default();
            reports.begin(1, std::iter::empty());
            let mut change = |now, phase: Phase| {
                let status = Observed { generation: 1, phase: phase.into(), ..Observed::default() };
                reports.changed(id);
                (reports.next(now, DELAY, |_| Some(status.clone())).is_some(), reports.deadline())
            };
            assert_eq!(change(Duration::ZERO, Phase::Placed), (false, Some(DELAY)));
            assert_eq!(change(DELAY / 4, Phase::Preparing), (false, Some(DELAY)));
            assert_eq!(change(now, phase), (true, None));
        }
    }
}
