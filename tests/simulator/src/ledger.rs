//! Every record that a sandbox has written, and the records that each disk must therefore have.
//!
//! A range of a disk is a chain of numbered records, and is identified by the newest. The ledger
//! follows the committed state to learn why a sandbox got a new epoch, which decides what it may lose.

mod changes;

use std::collections::{BTreeMap, BTreeSet};

use towline_control_core::State;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, CheckpointKind, CheckpointState, Desired, OnNodeLoss};

use self::changes::{check_change, check_disk_quota, was_changed};
use crate::history::{checkpoint_text, counter_text};
use crate::situations::Situation;

/// The number of a record. 0 is an empty file system.
pub(crate) type Record = usize;
/// The newest record of each range, by the id of its named disk. The sandbox's own has the empty id.
pub(crate) type Content = BTreeMap<Vec<u8>, Record>;
/// The bounds of each range. A range that is missing may have any content.
type Expected = BTreeMap<Vec<u8>, Bounds>;

/// A range must contain the record `least`, and nothing that `most` does not.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    least: Record,
    most: Option<Record>,
}

impl Bounds {
    const ANY: Self = Self { least: 0, most: None };

    fn exactly(record: Record) -> Self {
        Self { least: record, most: Some(record) }
    }
}

/// One part of a checkpoint, as a node has captured it.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) record: Record,
    /// The id of the checkpoint that it was captured for.
    pub(crate) order: Vec<u8>,
}

/// The reason why a sandbox has an epoch.
#[derive(Debug)]
enum Origin {
    /// It was created, was restored by its user or has arrived from another cluster. Its first start
    /// reaches this situation.
    Given(Option<Situation>, Expected),
    Moved,
    /// A change has rebuilt its disk.
    Changed,
    /// It was recovered with this `protected_ms`.
    Recovered(u64),
    /// It waits for its disk from another cluster.
    Arriving,
}

#[derive(Debug)]
struct Placement {
    origin: Origin,
    /// The epoch that it follows. A recovery skips many.
    previous: u64,
    /// The ranges that begin with the content of their named disk, whatever the origin says.
    fresh: Expected,
    /// The content after the latest write.
    written: Option<Content>,
}

impl Placement {
    fn first(origin: Origin) -> Self {
        Self { origin, previous: 0, fresh: Expected::new(), written: None }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The newest committed state, and its index.
    pub(crate) state: State,
    index: u64,
    /// The predecessor of each record but 0, and the replicated time when it was written.
    records: Vec<(Record, u64)>,
    manifests: Vec<Manifest>,
    placements: BTreeMap<(SandboxId, u64), Placement>,
    /// The content of each checkpoint that was ever ready, by id.
    checkpoints: BTreeMap<Vec<u8>, Content>,
    /// The content of each named disk when its latest writer was removed.
    disks: Expected,
    /// The ids of the checkpoints that a user has asked to restore.
    pub(crate) requested: BTreeSet<Vec<u8>>,
    /// The ids of the moves between clusters that were committed.
    pub(crate) arrived: BTreeSet<Vec<u8>>,
    /// The id of a node whose machine was destroyed with its disk.
    pub(crate) destroyed: Option<Vec<u8>>,
    /// The sandboxes that were still placed on that node when an empty machine took its name.
    pub(crate) wiped: BTreeSet<(SandboxId, u64)>,
}

pub(crate) fn sandboxes(state: &State) -> impl Iterator<Item = (SandboxId, &v1::Sandbox)> {
    state.sandboxes.after(None).filter_map(|(id, record)| Some((id, record.sandbox.as_ref()?)))
}

pub(crate) fn sandbox_in(state: &State, id: SandboxId) -> Option<&v1::Sandbox> {
    state.sandboxes.get(id)?.sandbox.as_ref()
}

/// Returns the id of the move that brings a sandbox from another cluster, and the id of its source.
/// One simulated cluster plays both.
pub(crate) fn arrival_of(sandbox: &v1::Sandbox) -> Option<(&Vec<u8>, SandboxId)> {
    let spec = sandbox.spec.as_ref()?;
    let source = std::str::from_utf8(spec.env.first()?).ok()?.strip_prefix("SOURCE=")?;
    Some((&spec.storage.as_ref()?.arriving_move_id, source.parse().ok()?))
}

/// Returns the content of a new disk.
pub(crate) fn empty(spec: &v1::SandboxSpec) -> Content {
    let disks = spec.disk_mounts().iter().map(|mount| mount.disk_id.clone());
    disks.chain([Vec::new()]).map(|range| (range, 0)).collect()
}

fn has_only_clones(sandbox: &v1::Sandbox) -> bool {
    sandbox.spec.iter().flat_map(v1::SandboxSpec::disk_mounts).all(|mount| mount.clone)
}

fn writes_named_disk(state: &State, id: SandboxId) -> bool {
    state.disks.iter().any(|disk| disk.writer_id == id.as_bytes())
}

/// Returns whether a checkpoint survives the destruction of a node.
fn has_copy_elsewhere(checkpoint: &v1::Checkpoint, node: &[u8]) -> bool {
    checkpoint.in_bucket || checkpoint.holders.iter().any(|holder| holder != node)
}

fn exactly(content: &Content) -> Expected {
    content.iter().map(|(range, record)| (range.clone(), Bounds::exactly(*record))).collect()
}

/// Checks that a new placement does not stop a sandbox that runs.
fn check_keeps_running(
    id: SandboxId,
    old: &v1::SandboxRecord,
    new: &v1::Sandbox,
) -> Result<(), String> {
    let Some(before) = &old.sandbox else { return Ok(()) };

    // If the generation has risen by more than the placement's one, a user may have stopped it.
    let was_only_placed = old.computing
        && before.desired() == Desired::Running
        && (before.epoch + 1, before.generation + 1) == (new.epoch, new.generation);
    if was_only_placed && new.desired() != Desired::Running {
        return Err(format!("{id} was running, and is {:?} at its new epoch", new.desired()));
    }
    Ok(())
}

impl Ledger {
    /// Appends a record to each range of a sandbox's disk.
    pub(crate) fn write(
        &mut self,
        id: SandboxId,
        epoch: u64,
        content: &mut Content,
    ) -> Result<(), String> {
        if self.has_moved(id, epoch) {
            return Err(format!("{id} writes to the disk that it has moved away from"));
        }

        for record in content.values_mut() {
            self.records.push((*record, self.state.now_ms));
            *record = self.records.len();
        }
        if let Some(placement) = self.placements.get_mut(&(id, epoch)) {
            placement.written = Some(content.clone());
        }
        Ok(())
    }

    /// Stores a manifest, and returns its digest.
    pub(crate) fn capture(&mut self, manifest: Manifest) -> Vec<u8> {
        self.manifests.push(manifest);
        format!("{:032}", self.manifests.len() - 1).into_bytes()
    }

    pub(crate) fn manifest(&self, digest: &[u8]) -> &Manifest {
        let number = String::from_utf8_lossy(digest).parse().unwrap_or(usize::MAX);
        &self.manifests[number]
    }

    /// Fills in the ranges that the parts have. The first part for a range wins.
    pub(crate) fn assemble(&self, mut content: Content, parts: &[v1::CheckpointPart]) -> Content {
        for (range, record) in &mut content {
            if let Some(part) = parts.iter().find(|part| part.disk_id == *range) {
                *record = self.manifest(&part.manifest).record;
            }
        }
        content
    }

    /// Gives up the named disks whose only copy was on a machine that has been destroyed.
    pub(crate) fn destroy(&mut self, node: Vec<u8>) {
        for disk in self.state.disks.iter() {
            let survives = self.state.checkpoints.after(None).any(|content| {
                content.id == disk.checkpoint_id && has_copy_elsewhere(content, &node)
            });
            if !survives {
                self.disks.insert(disk.id.clone(), Bounds::ANY);
            }
        }
        self.destroyed = Some(node);
    }

    /// Gives up the disks of the sandboxes that have not left the destroyed machine.
    pub(crate) fn wipe(&mut self) {
        let stranded = sandboxes(&self.state)
            .filter(|(_, sandbox)| self.destroyed.as_ref() == Some(&sandbox.node_id));
        self.wiped.extend(stranded.map(|(id, sandbox)| (id, sandbox.epoch)));
        self.placements.retain(|placement, _| !self.wiped.contains(placement));
    }

    /// Returns whether a move has ended this epoch.
    pub(crate) fn has_moved(&self, id: SandboxId, epoch: u64) -> bool {
        let mut later = self.placements.range((id, epoch + 1)..=(id, u64::MAX));
        later.any(|(_, next)| next.previous == epoch && matches!(next.origin, Origin::Moved))
    }

    pub(crate) fn epoch_before(&self, id: SandboxId, epoch: u64) -> Option<u64> {
        self.placements.get(&(id, epoch)).map(|placement| placement.previous)
    }

    /// Continues with a recovered state, and returns the index of its log. `known` has the newest
    /// epoch of each sandbox that has reached a node. Later placements never happened.
    pub(crate) fn roll_back(&mut self, state: State, known: &BTreeMap<SandboxId, u64>) -> u64 {
        self.placements
            .retain(|(id, epoch), _| known.get(id).is_some_and(|newest| epoch <= newest));

        // The backup brings back disks that were removed since, whose content is unknown.
        for disk in
            state.disks.iter().filter(|disk| self.state.disks.iter().all(|it| it.id != disk.id))
        {
            self.disks.insert(disk.id.clone(), Bounds::ANY);
        }

        // A writer that is between two nodes is not adopted, and never passes its records on. The
        // check of the recovery requires its disks to keep their newest content.
        for disk in self.state.disks.iter() {
            if SandboxId::try_from(&disk.writer_id[..]).is_ok_and(|id| !known.contains_key(&id)) {
                self.disks.insert(disk.id.clone(), Bounds::ANY);
            }
        }

        // The backup may not know that a sandbox writes a disk. If its node stays away, the disk goes
        // on from whatever that writer has saved.
        for disk in self.state.disks.iter().filter(|disk| !disk.writer_id.is_empty()) {
            let is_known =
                state.disks.iter().any(|it| it.id == disk.id && it.writer_id == disk.writer_id);
            if !is_known {
                self.disks.entry(disk.id.clone()).or_insert(Bounds::ANY).most = None;
            }
        }

        let now_ms = self.state.now_ms;
        self.state = state;
        // Records are dated by this time, which must not go back.
        self.state.now_ms = now_ms;
        // The lost members may have applied a few entries more.
        self.index += 1000;
        self.index
    }

    pub(crate) fn has_written(&self, id: SandboxId, epoch: u64) -> bool {
        self.placements.get(&(id, epoch)).is_some_and(|placement| placement.written.is_some())
    }

    /// Checks the disk that a VM starts with, and returns the situation that this start reaches.
    pub(crate) fn check_start(
        &self,
        id: SandboxId,
        epoch: u64,
        content: &Content,
    ) -> Result<Option<Situation>, String> {
        let Some(placement) = self.placements.get(&(id, epoch)) else { return Ok(None) };
        let situation = match placement.origin {
            _ if placement.written.is_some() => None,
            Origin::Changed if placement.fresh.values().any(|bounds| bounds.least != 0) => {
                Some(Situation::StartWithAddedDisk)
            }
            Origin::Changed => Some(Situation::StartAfterRebuild),
            _ if !placement.fresh.is_empty() => Some(Situation::RestoreAcrossChange),
            Origin::Given(situation, _) => situation,
            Origin::Moved => Some(Situation::StartAfterMove),
            Origin::Recovered(_) => Some(Situation::StartAfterNodeLoss),
            Origin::Arriving => return Err(format!("{id} starts before it has arrived")),
        };

        let occasion = situation.map_or("it starts", Situation::description);
        self.check(id, epoch, content).map_err(|what| format!("{what}, when {occasion}"))?;
        Ok(situation)
    }

    /// Checks that a disk has what its sandbox must have at an epoch.
    pub(crate) fn check(&self, id: SandboxId, epoch: u64, content: &Content) -> Result<(), String> {
        self.compare(content, &self.expected(id, epoch))
            .map_err(|what| format!("{id} at epoch {} {what}", counter_text(epoch)))
    }

    fn compare(&self, content: &Content, expected: &Expected) -> Result<(), String> {
        for (range, Bounds { least, most }) in expected {
            let Some(&record) = content.get(range) else { continue };
            let range = if range.is_empty() { "its own disk" } else { "a named disk" };
            if !self.contains(record, *least) {
                return Err(format!("has lost record {least} of {range}, which ends at {record}"));
            }
            if most.is_some_and(|most| !self.contains(most, record)) {
                return Err(format!("has the foreign record {record} on {range}"));
            }
        }
        Ok(())
    }

    /// Returns whether `record` is in the chain that ends with `newest`.
    fn contains(&self, mut newest: Record, record: Record) -> bool {
        while newest > record {
            newest = self.records[newest - 1].0;
        }
        newest == record
    }

    fn expected(&self, id: SandboxId, epoch: u64) -> Expected {
        let Some(placement) = self.placements.get(&(id, epoch)) else { return Expected::new() };
        if let Some(content) = &placement.written {
            return exactly(content);
        }

        let mut expected = match &placement.origin {
            Origin::Given(_, expected) => expected.clone(),
            Origin::Moved | Origin::Changed => self.expected(id, placement.previous),
            Origin::Recovered(time_ms) => {
                self.as_of(self.expected(id, placement.previous), *time_ms)
            }
            Origin::Arriving => Expected::new(),
        };
        expected.extend(placement.fresh.clone());
        expected
    }

    /// Permits the loss of the records that were not written before a replicated time.
    fn as_of(&self, mut expected: Expected, time_ms: u64) -> Expected {
        for Bounds { least, .. } in expected.values_mut() {
            while *least != 0 && self.records[*least - 1].1 >= time_ms {
                *least = self.records[*least - 1].0;
            }
        }
        expected
    }

    /// Follows the state of a member that has applied the log up to `index`.
    pub(crate) fn follow(&mut self, index: u64, state: &State) -> Result<(), String> {
        if index <= self.index {
            return Ok(());
        }
        self.index = index;
        let before = std::mem::take(&mut self.state);

        for checkpoint in state.checkpoints.after(None) {
            if checkpoint.state() == CheckpointState::Ready
                && !self.checkpoints.contains_key(&checkpoint.id)
            {
                self.commit(checkpoint, &before)?;
            }
        }

        // A writer that is being removed gives up its disks with its last checkpoint. A clone that
        // appears in the same step may still have been made from the earlier content.
        let shared = self.disks.clone();
        for (id, writer) in sandboxes(&before)
            .filter(|(id, _)| writes_named_disk(&before, *id) && !writes_named_disk(state, *id))
        {
            let now = sandbox_in(state, id);
            if now.is_some_and(has_only_clones) {
                self.follow_demotion(writer, &before, state);
            } else if now.is_none_or(v1::Sandbox::is_deleted) {
                self.release_disks(id, writer);
            }
        }

        // A change gives up a disk in the same way. An adoption repeats one that is known already.
        for (id, sandbox) in sandboxes(state) {
            let is_adopted = self.placements.contains_key(&(id, sandbox.epoch));
            if let Some(old) = sandbox_in(&before, id).filter(|old| old.epoch < sandbox.epoch)
                && !is_adopted
            {
                self.release_removed_mounts(id, (old, sandbox), &before);
            }
        }

        let is_recovering = before.recovery.iter().any(|recovery| !recovery.is_complete);
        if !is_recovering {
            check_disk_quota(&before, state)?;
        }

        // Record why each new placement exists, which decides what its disk must contain.
        for (id, sandbox) in sandboxes(state) {
            let is_first_since_recovery =
                state.recovery.iter().any(|it| it.generation == sandbox.epoch);
            let origin = match sandbox_in(&before, id) {
                // It has been adopted.
                _ if self.placements.contains_key(&(id, sandbox.epoch)) => None,
                None if is_recovering => None,
                None => Some(self.origin_of_new(sandbox, &before, &shared)),
                Some(old)
                    if old.epoch + 1 == sandbox.epoch
                        || old.epoch < sandbox.epoch && is_first_since_recovery =>
                {
                    self.origin_of_next(old, sandbox, &before, state)
                }
                Some(_) => None,
            };

            if !is_recovering && let Some(old) = before.sandboxes.get(id) {
                check_keeps_running(id, old, sandbox)?;
                old.sandbox.iter().try_for_each(|old| check_change(id, old, sandbox))?;
            }
            if let Some(origin) = origin {
                let placement =
                    self.new_placement(origin, sandbox_in(&before, id), sandbox, &before);
                self.placements.insert((id, sandbox.epoch), placement);
            }
            self.follow_unbuilt_clones(id, sandbox);
            self.follow_arrival(id, sandbox, state)?;
        }

        self.state = state.clone();
        self.state.now_ms = state.now_ms.max(before.now_ms);
        Ok(())
    }

    fn new_placement(
        &self,
        origin: Origin,
        old: Option<&v1::Sandbox>,
        new: &v1::Sandbox,
        before: &State,
    ) -> Placement {
        let mut placement = Placement::first(origin);
        let Some(old) = old else { return placement };
        placement.previous = old.epoch;

        let restored = new.storage.as_ref().and_then(|status| status.restored.as_ref());
        let source = restored.and_then(|it| before.checkpoints.named(&new.project, &it.checkpoint));
        match (&placement.origin, source) {
            (Origin::Changed, _) => placement.fresh = self.added_mounts(old, new),
            (Origin::Given(..), Some(source)) => {
                placement.fresh = self.mounts_without_source(source.spec.as_ref(), new);
            }
            (Origin::Recovered(_), Some(source)) => {
                placement.fresh = self.mounts_without_source(source.spec.as_ref(), new);
                // An adopted checkpoint may be from a later placement than the backup knows.
                placement.previous = old.epoch.max(source.epoch);
            }
            _ => {}
        }
        placement
    }

    /// Checks and remembers a checkpoint that has become ready.
    fn commit(&mut self, checkpoint: &v1::Checkpoint, before: &State) -> Result<(), String> {
        // One without parts says that the sandbox has no disk of its own yet.
        let spec = if checkpoint.parts.is_empty() { None } else { checkpoint.spec.clone() };
        let content = self.assemble(empty(&spec.unwrap_or_default()), &checkpoint.parts);
        self.checkpoints.insert(checkpoint.id.clone(), content.clone());

        if checkpoint.kind() == CheckpointKind::Disk {
            return Ok(());
        }
        let Ok(id) = SandboxId::try_from(checkpoint.sandbox_id.as_slice()) else { return Ok(()) };

        let name = checkpoint_text(&checkpoint.id);
        let epoch = checkpoint.epoch;
        if sandbox_in(before, id).is_some_and(|sandbox| sandbox.epoch > epoch) {
            return Err(format!(
                "checkpoint {name} of {id} was accepted from the stale epoch {epoch}"
            ));
        }

        let expected = self.as_of(self.expected(id, epoch), checkpoint.captured_ms);
        self.compare(&content, &expected)
            .map_err(|what| format!("checkpoint {name} of {id} {what}"))
    }

    /// Follows a recovery that has left a writer with clones, so that it passes nothing on.
    ///
    /// If a node has missed the hold, the disks go on from whatever was last saved, as `tow status`
    /// says. Otherwise the demotion must not change what the next writer gets.
    fn follow_demotion(&mut self, writer: &v1::Sandbox, before: &State, state: &State) {
        let is_after_hold = state.recovery.iter().any(|recovery| !recovery.is_holding);
        let has_late_node = before.recovery.iter().any(|recovery| {
            !recovery.awaited_offers.is_empty() || !recovery.awaited_inventories.is_empty()
        });
        if !(is_after_hold && has_late_node) {
            return;
        }

        for mount in writer.spec.iter().flat_map(v1::SandboxSpec::disk_mounts) {
            self.disks.insert(mount.disk_id.clone(), Bounds::ANY);
        }
    }

    /// Passes on what a removed sandbox has written to its named disks.
    fn release_disks(&mut self, id: SandboxId, writer: &v1::Sandbox) {
        let mut expected = self.expected(id, writer.epoch);
        if self.destroyed.as_ref() == Some(&writer.node_id) {
            expected.clear();
        }

        let mounts = writer.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
        for mount in mounts.filter(|mount| !mount.clone) {
            let bounds = expected.get(&mount.disk_id).copied();
            self.disks.insert(mount.disk_id.clone(), bounds.unwrap_or(Bounds::ANY));
        }
    }

    /// Returns the origin of a sandbox that `before` does not have. `shared` has the named disks as
    /// they were in `before`.
    fn origin_of_new(&self, sandbox: &v1::Sandbox, before: &State, shared: &Expected) -> Origin {
        let spec = sandbox.spec.clone().unwrap_or_default();
        let from = spec
            .storage
            .as_ref()
            .and_then(|storage| self.checkpoints.get(&storage.from_checkpoint));
        if let Some(content) = from {
            return Origin::Given(Some(Situation::StartFromCheckpoint), exactly(content));
        }

        if arrival_of(sandbox).is_some() {
            return Origin::Arriving;
        }

        let fork = sandbox.forked_from.as_ref();
        if let Some(source) =
            fork.and_then(|fork| SandboxId::try_from(fork.sandbox_id.as_slice()).ok())
        {
            let epoch = sandbox_in(before, source).map_or(0, |source| source.epoch);
            let mut expected = self.expected(source, epoch);
            if spec.on_node_loss() == OnNodeLoss::Replace {
                // The source may start anew before it is cloned.
                expected.clear();
            }
            // The source keeps writing until the fork is taken, so there is no upper bound.
            for bounds in expected.values_mut() {
                bounds.most = None;
            }
            return Origin::Given(None, expected);
        }

        let mut situation = None;
        let mut expected = exactly(&empty(&spec));
        for mount in spec.disk_mounts() {
            let disks = if mount.clone { shared } else { &self.disks };
            let mut bounds = disks.get(&mount.disk_id).copied().unwrap_or(Bounds::exactly(0));
            if mount.clone {
                // The disk may have a writer.
                bounds.most = None;
            }
            if bounds.least != 0 {
                situation = Some(if mount.clone {
                    Situation::StartWithClone
                } else {
                    Situation::StartWithWrittenDisk
                });
            }
            expected.insert(mount.disk_id.clone(), bounds);
        }
        Origin::Given(situation, expected)
    }

    /// Returns `None` for a sandbox that starts anew from its image, as its spec permits.
    fn origin_of_next(
        &self,
        old: &v1::Sandbox,
        new: &v1::Sandbox,
        before: &State,
        state: &State,
    ) -> Option<Origin> {
        let old_storage = old.storage.clone().unwrap_or_default();
        let restored = new.storage.as_ref().and_then(|status| status.restored.as_ref());
        if let Some(restored) =
            restored.filter(|restored| old_storage.restored.as_ref() != Some(restored))
        {
            let chosen = before.checkpoints.named(&new.project, &restored.checkpoint);
            let is_requested = chosen.is_some_and(|chosen| self.requested.contains(&chosen.id))
                && (restored.lost_node.is_empty() || self.destroyed.as_ref() == Some(&old.node_id));
            return Some(match chosen {
                Some(chosen) if is_requested => Origin::Given(
                    Some(Situation::StartAfterRestore),
                    exactly(self.checkpoints.get(&chosen.id)?),
                ),
                _ => Origin::Recovered(old_storage.protected_ms),
            });
        }

        if old.node_id == new.node_id && was_changed(old, new) {
            return Some(Origin::Changed);
        }

        let mut nodes = state.nodes.iter().filter_map(|(_, record)| record.node.as_ref());
        let responds =
            nodes.any(|node| node.id == old.node_id && node.state() == v1::NodeState::Ready);
        let is_replaced = new.spec.as_ref()?.on_node_loss() == OnNodeLoss::Replace;
        let keeps_disk = !is_replaced || responds && old.relocation().is_some();
        keeps_disk.then_some(Origin::Moved)
    }

    /// Checks that at most one end of a move between clusters is usable.
    fn follow_arrival(
        &mut self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
        state: &State,
    ) -> Result<(), String> {
        let Some((move_id, source_id)) = arrival_of(sandbox) else { return Ok(()) };
        if sandbox.transit().is_some_and(|transit| transit.move_id == *move_id)
            || sandbox.desired() == Desired::Deleted
        {
            return Ok(());
        }

        let Some(source) = sandbox_in(state, source_id) else { return Ok(()) };
        if source.desired() != Desired::Deleted
            && source.transit().is_none_or(|transit| transit.move_id != *move_id)
        {
            return Err(format!("{id} has arrived, and its source {source_id} is usable too"));
        }

        if self.arrived.insert(move_id.clone()) {
            let origin = Origin::Given(
                Some(Situation::StartAfterTransfer),
                self.expected(source_id, source.epoch),
            );
            self.placements.insert((id, sandbox.epoch), Placement::first(origin));
        }
        Ok(())
    }
}
