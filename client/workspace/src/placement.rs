//! Tells from a sandbox's records whether a move, a restore or a recovery has ended its processes.
//! Pure.

use std::time::Duration;

use towline_proto::v1::{self};
use towline_sdk::{human, sandboxes};

/// A sandbox's placement at the start of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Placement {
    /// `None` without a record.
    epoch: Option<u64>,
    /// The time of the last known restore. Only a later one can have ended the command.
    restored_ms: u64,
}

fn restoration(sandbox: &v1::Sandbox) -> Option<&v1::Restoration> {
    sandbox.storage.as_ref()?.restored.as_ref()
}

/// Returns whether a sandbox runs no command now, but will run again with a disk from a checkpoint,
/// or with its own if that fails.
pub(crate) fn is_switching_disks(sandbox: &v1::Sandbox) -> bool {
    let is_starting = sandbox.desired() == v1::Desired::Running && sandbox.boot_step().is_some();
    sandbox.lifecycle().is_interrupted() || (is_starting && sandbox.awaits_disk())
}

impl Placement {
    pub(crate) fn of(sandbox: &v1::Sandbox) -> Self {
        let restored_ms = restoration(sandbox).map_or(0, |restored| restored.restored_ms);
        Self { epoch: Some(sandbox.epoch), restored_ms }
    }

    /// Returns the placement of a sandbox whose record has not been read by this time.
    pub(crate) fn unknown(now_ms: u64) -> Self {
        Self { epoch: None, restored_ms: now_ms }
    }

    fn new_restoration(self, now: &v1::Sandbox) -> Option<&v1::Restoration> {
        restoration(now).filter(|restored| restored.restored_ms > self.restored_ms)
    }

    /// Returns whether the sandbox has been stopped since, to continue from a checkpoint.
    pub(crate) fn is_interrupted(self, now: &v1::Sandbox) -> bool {
        let is_replaced = self.epoch.is_some_and(|epoch| now.epoch > epoch)
            || self.new_restoration(now).is_some();
        is_switching_disks(now)
            || is_replaced && now.storage.is_some() && now.desired() == v1::Desired::Running
    }

    /// Describes the interruption, given the record of the sandbox that runs again.
    pub(crate) fn describe(self, now: &v1::Sandbox) -> String {
        let name = sandboxes::name(now);
        let Some(restored) = self.new_restoration(now) else {
            let problem = now.storage.as_ref().map_or("", |storage| &storage.problem);
            if self.epoch.is_none_or(|epoch| epoch == now.epoch) && !problem.is_empty() {
                let problem = human::printable(problem);
                return format!("sandbox {name} was stopped and started again: {problem}");
            }
            return format!("sandbox {name} moved to another node");
        };

        let age = Duration::from_millis(restored.restored_ms.saturating_sub(restored.captured_ms));
        let source = format!(
            "checkpoint {}, which was {} old",
            human::printable(&restored.checkpoint),
            human::duration(age)
        );
        match human::printable(&restored.lost_node).as_str() {
            "" => format!("sandbox {name} was restored from {source}"),
            lost => format!("node {lost} was lost; sandbox {name} continues from {source}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Desired, Phase};

    use super::*;

    fn record(epoch: u64, phase: Phase, storage: v1::StorageStatus) -> v1::Sandbox {
        v1::Sandbox {
            epoch,
            spec: Some(v1::SandboxSpec { name: "box".into(), ..Default::default() }),
            desired: Desired::Running.into(),
            observed: Some(v1::Observed { phase: phase.into(), ..Default::default() }),
            storage: Some(Box::new(storage)),
            ..Default::default()
        }
    }

    fn restored(restored_ms: u64, lost_node: &str) -> v1::StorageStatus {
        let restored = v1::Restoration {
            checkpoint: "c".into(),
            captured_ms: 1000,
            restored_ms,
            lost_node: lost_node.into(),
            ..Default::default()
        };
        v1::StorageStatus { restored: Some(restored), ..Default::default() }
    }

    #[test]
    fn only_what_happened_since_the_command_began_is_an_interruption() {
        let before = record(2, Phase::Running, restored(5000, ""));
        let step = |step: v1::RelocationStep| v1::StorageStatus {
            relocation: Some(v1::Relocation { step: step.into(), ..Default::default() }),
            ..restored(5000, "")
        };
        let arriving = v1::StorageStatus { source_ids: vec![vec![1]], ..restored(5000, "") };
        // The last two columns are for a client with and without the earlier record.
        for (now, expected) in [
            (before.clone(), [false, false]),
            (record(2, Phase::Running, step(v1::RelocationStep::Copying)), [false, false]),
            (record(2, Phase::Stopped, step(v1::RelocationStep::Sending)), [true, true]),
            (record(3, Phase::Booting, arriving), [true, true]),
            (record(3, Phase::Running, restored(5000, "")), [true, false]),
            (record(3, Phase::Running, restored(9000, "")), [true, true]),
        ] {
            let placements = [Placement::of(&before), Placement::unknown(6000)];
            assert_eq!(placements.map(|known| known.is_interrupted(&now)), expected, "{now:?}");
        }
    }

    #[test]
    fn the_description_has_the_age_of_the_disk() {
        let before = Placement::of(&record(2, Phase::Running, restored(5000, "")));
        let describe = |epoch, storage| before.describe(&record(epoch, Phase::Running, storage));
        assert_eq!(describe(3, restored(5000, "")), "sandbox box moved to another node");
        assert_eq!(
            describe(3, restored(9000, "")),
            "sandbox box was restored from checkpoint c, which was 8 s old"
        );
        assert_eq!(
            describe(3, restored(121_000, "n1")),
            "node n1 was lost; sandbox box continues from checkpoint c, which was 2 min old"
        );
        let failed = v1::StorageStatus { problem: "no space".into(), ..restored(5000, "") };
        assert_eq!(describe(2, failed), "sandbox box was stopped and started again: no space");
    }
}
