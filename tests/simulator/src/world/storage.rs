//! The sandboxes' disks on the nodes, the keeper's requests, and the checks of both.

use towline_control_core::ControlPlane;
use towline_node_core::{
    Assignment, DutyInput, Effect as NodeEffect, Failure, Input as NodeInput, Run,
};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, CheckpointKind, CheckpointState, Desired};

use super::duties::Task;
use super::losses::mounted_content;
use super::{Event, World, wrong};
use crate::history::checkpoint_text;
use crate::ledger::{Content, empty, sandbox_in, sandboxes};
use crate::node::Disk;
use crate::situations::Situation;

/// The age that an automatic checkpoint, and its copy, stay below in a cluster without faults.
const SETTLED_AGE_MS: u64 = 20_000;

impl World {
    /// Applies an effect of a node's core to its disks. Returns the effect, unless a job has taken
    /// it over.
    pub(super) fn disk_effect(
        &mut self,
        node: usize,
        effect: NodeEffect,
    ) -> Result<Option<NodeEffect>, String> {
        if !self.setup.has_storage {
            return Ok(Some(effect));
        }

        match &effect {
            NodeEffect::Prepare { assignment, .. }
                if self.nodes[node].disk_for(assignment).is_some() => {}
            NodeEffect::Prepare { run, assignment } if assignment.has_sources() => {
                let sources = assignment.storage.source_ids.clone();
                self.start_job(node, Task::Build(*run, assignment.clone()), sources);
                return Ok(None);
            }
            NodeEffect::Prepare { run, assignment }
                if assignment.ran || assignment.is_imported() =>
            {
                self.fail_without_disk(node, *run, assignment)?;
                return Ok(None);
            }
            NodeEffect::Prepare { assignment, .. } => self.create_disk(node, assignment),
            NodeEffect::StartVm { assignment, .. } => {
                let id = assignment.sandbox;
                let disk = self.nodes[node]
                    .disks
                    .get_mut(&id)
                    .ok_or(format!("{id} starts without a disk"))?;
                self.situations.reach_if(disk.fit(assignment)?, Situation::StartAfterGrowth);

                if let Some(situation) = self.ledger.check_start(id, disk.epoch, &disk.content)? {
                    self.situations.reach(situation);
                }
                self.ledger.write(id, disk.epoch, &mut disk.content)?;
            }
            NodeEffect::StopVm { sandbox, .. } => self.write_record(node, *sandbox)?,
            NodeEffect::KillVm { sandbox, .. } => self.cancel_build(node, *sandbox),
            NodeEffect::Destroy { sandbox } => {
                self.cancel_build(node, *sandbox);
                if let Some(disk) = self.nodes[node].disks.remove(sandbox) {
                    self.check_removal(*sandbox, &disk)?;
                }
            }
            _ => {}
        }
        Ok(Some(effect))
    }

    /// Fails the start of a sandbox whose disk is gone, which only a destroyed machine or a rollback excuses.
    fn fail_without_disk(
        &mut self,
        node: usize,
        run: Run,
        assignment: &Assignment,
    ) -> Result<(), String> {
        let sandbox = assignment.sandbox;
        if self.ledger.destroyed.is_none() && !self.rollbacks.revived.contains(&sandbox) {
            return Err(format!("{sandbox} has lost its disk"));
        }
        let failure = Failure { reason: "its disk is gone".to_owned(), transient: false };
        let input = Box::new(NodeInput::PrepareFailed { sandbox, run, failure });
        self.queue.at(self.now + 1, Event::Done { node, life: self.nodes[node].life, input });
        Ok(())
    }

    /// Creates an empty disk or a fork's. The ledger notices if the sandbox should have had another.
    fn create_disk(&mut self, node: usize, assignment: &Assignment) {
        let state = &mut self.nodes[node];
        let content = match assignment.pending_fork() {
            None => empty(&assignment.spec),
            Some(fork) => {
                let runs =
                    state.vms.contains_key(&fork.source) && !state.halted.contains(&fork.source);
                if runs && let Some(source) = state.disks.get(&fork.source) {
                    state.fork_disks.entry(fork.id).or_insert_with(|| source.content.clone());
                }
                let Some(content) = state.fork_disks.get(&fork.id) else { return };
                content.clone()
            }
        };
        state.disks.insert(assignment.sandbox, Disk::new(assignment, content));
    }

    fn cancel_build(&mut self, node: usize, id: SandboxId) {
        self.cancel_jobs(
            node,
            |task| matches!(task, Task::Build(_, assignment) if assignment.sandbox == id),
        );
    }

    fn write_record(&mut self, node: usize, id: SandboxId) -> Result<(), String> {
        let state = &mut self.nodes[node];
        let runs = state.vms.contains_key(&id) && !state.halted.contains(&id);
        if runs && let Some(disk) = state.disks.get_mut(&id) {
            self.ledger.write(id, disk.epoch, &mut disk.content)?;
        }
        Ok(())
    }

    /// Lets each VM of a node write a record, and its duties see the time.
    pub(super) fn storage_beat(&mut self, node: usize) -> Result<(), String> {
        self.duty_input(node, DutyInput::Tick);
        let ids: Vec<SandboxId> = self.nodes[node].disks.keys().copied().collect();
        ids.into_iter().try_for_each(|id| self.write_record(node, id))
    }

    pub(super) fn node_with_id(&self, id: &[u8]) -> Option<usize> {
        self.nodes.iter().position(|node| {
            self.ledger.state.nodes.id_of(&node.name).is_some_and(|own| own.as_bytes() == id)
        })
    }

    /// Checks that a node removes a disk only if nobody needs it, or if the target of its move has it.
    fn check_removal(&self, id: SandboxId, disk: &Disk) -> Result<(), String> {
        self.rollbacks.check_removal(id, disk.epoch)?;
        let sandbox = sandbox_in(&self.ledger.state, id);
        let Some(sandbox) = sandbox.filter(|sandbox| sandbox.desired() != Desired::Deleted) else {
            return Ok(());
        };

        let is_awaited = self.ledger.epoch_before(id, sandbox.epoch) == Some(disk.epoch)
            && self.ledger.has_moved(id, disk.epoch)
            && !self.ledger.has_written(id, sandbox.epoch)
            && self.ledger.destroyed.as_ref() != Some(&sandbox.node_id);
        let target = self.node_with_id(&sandbox.node_id).map(|node| &self.nodes[node].store);
        let is_needed = sandbox.epoch == disk.epoch
            || is_awaited
                && !disk.content.values().all(|record| {
                    let mut digests = target.into_iter().flatten();
                    *record == 0
                        || digests.any(|digest| self.ledger.manifest(digest).record == *record)
                });
        if is_needed {
            return Err(format!("the disk of {id} was removed before another node had it"));
        }
        Ok(())
    }

    /// Continues the work of the keeper and of the operator that takes several requests.
    pub(super) fn keep(&mut self) -> Result<(), String> {
        self.queue.at(self.now + self.rng.range(50, 700), Event::Keep);
        if self.setup.has_sleep {
            self.check_stops()?;
        }

        let may_commit = self.now < self.setup.end_ms;
        for step in self.keeper.transit_steps(&self.ledger, may_commit) {
            let is_copied = match &step.copy {
                Some((checkpoint, destination)) => self.import(checkpoint, destination)?,
                None => true,
            };
            if is_copied {
                self.send_as_keeper(&step.request);
            }
        }

        for request in self.keeper.plan_requests() {
            self.send_as_keeper(&request);
        }

        self.replace_destroyed();
        self.continue_retirement()
    }

    /// Gives an arriving sandbox the content of a checkpoint. Returns `false` if its node does not
    /// accept it now.
    fn import(
        &mut self,
        checkpoint: &v1::Checkpoint,
        destination: &v1::Sandbox,
    ) -> Result<bool, String> {
        let id = SandboxId::try_from(destination.id.as_slice()).map_err(wrong)?;
        let Some(node) = self.node_with_id(&destination.node_id) else { return Ok(false) };
        let state = &mut self.nodes[node];
        let Some(assignment) = state.assignment(id) else { return Ok(false) };
        if !assignment.storage.arriving || state.agent.is_none() {
            return Ok(false);
        }

        let content = self.ledger.assemble(empty(&assignment.spec), &checkpoint.parts);
        let disk = Disk::new(assignment, content);
        state.disks.insert(id, disk);
        Ok(true)
    }

    /// Describes work on storage that has not ended.
    pub(super) fn unsettled_storage(&self, leader: &ControlPlane) -> Option<String> {
        let state = leader.state();
        if self.losses.is_in_progress() {
            return Some("a machine has not been replaced".to_owned());
        }
        if self.rollbacks.is_owing() {
            return Some("the recovery has not ended".to_owned());
        }

        for (id, sandbox) in sandboxes(state) {
            if sandbox.relocation().is_some() || sandbox.transit().is_some() {
                return Some(format!("{id} has not ended its move"));
            }

            let node = self.node_with_id(&sandbox.node_id);
            let assignment = node.and_then(|node| self.nodes[node].assignment(id));
            if assignment.is_some_and(|assignment| assignment.epoch != sandbox.epoch) {
                return Some(format!("the node of {id} has not learned of its placement"));
            }
        }

        for checkpoint in state.checkpoints.after(None) {
            let is_recent = checkpoint.kind() == CheckpointKind::Automatic
                && checkpoint.captured_ms + SETTLED_AGE_MS > state.now_ms;
            if is_recent {
                continue;
            }

            let mut contents = state.disks.iter().filter_map(|disk| mounted_content(state, disk));
            let is_of_disk = contents.any(|content| content.id == checkpoint.id);
            let is_kept = checkpoint.kind() == CheckpointKind::Manual || is_of_disk;
            let is_single =
                checkpoint.holders.len() == 1 && !checkpoint.in_bucket && self.has_copy(checkpoint);
            let is_fetched = !checkpoint.fetchers.is_empty() && self.has_copy(checkpoint);
            if is_fetched || checkpoint.state() == CheckpointState::Pending || is_kept && is_single
            {
                return Some(format!(
                    "{} waits to be taken or copied",
                    checkpoint_text(&checkpoint.id)
                ));
            }
        }

        // Each protected sandbox needs a recent copy off its node, unless its disk was lost.
        let protected = leader.metrics().count().storage.protected;
        let old = protected.into_iter().find(|sandbox| {
            let record = state.sandboxes.by_name("default", &sandbox.name);
            sandbox.age_s * 1000 > SETTLED_AGE_MS
                && !record.is_some_and(|(id, _)| self.is_beyond_help(id))
        })?;
        let record = state.sandboxes.by_name("default", &old.name);
        Some(format!("{} has had no copy off its node for {} s", record?.0, old.age_s))
    }

    pub(super) fn has_copy(&self, checkpoint: &v1::Checkpoint) -> bool {
        let mut stores = self.nodes.iter().map(|node| &node.store).chain([&self.work.bucket]);
        !checkpoint.parts.is_empty()
            && stores
                .any(|store| checkpoint.parts.iter().all(|part| store.contains(&part.manifest)))
    }

    /// Returns whether a sandbox's disk or its source was lost with the destroyed machine, or had been
    /// removed when a backup brought its record back.
    pub(super) fn is_beyond_help(&self, id: SandboxId) -> bool {
        let state = &self.ledger.state;
        if self.rollbacks.revived.contains(&id) {
            return true;
        }
        let Some(sandbox) = sandbox_in(state, id) else { return false };
        if self.ledger.wiped.contains(&(id, sandbox.epoch)) {
            return true;
        }

        let source_ids = sandbox.storage.as_ref().map_or(&[][..], |status| &status.source_ids);
        state.checkpoints.after(None).any(|checkpoint| {
            source_ids.contains(&checkpoint.id)
                && !self.has_copy(checkpoint)
                && (self.ledger.destroyed.is_some() || self.rollbacks.is_revived(checkpoint))
        })
    }

    /// Checks that every copy on record exists, and that every sandbox could start with its records.
    pub(super) fn check_storage(&self) -> Result<(), String> {
        let state = &self.ledger.state;
        for checkpoint in state.checkpoints.after(None) {
            let is_given_up = self.rollbacks.has_happened() && checkpoint.holders.is_empty();
            if checkpoint.parts.is_empty()
                || is_given_up
                || self.losses.excuses(checkpoint) && !self.has_copy(checkpoint)
            {
                continue;
            }

            let nodes = checkpoint.holders.iter().filter_map(|id| self.node_with_id(id));
            let stores = nodes.map(|node| &self.nodes[node].store);
            let mut stores = stores.chain(checkpoint.in_bucket.then_some(&self.work.bucket));
            if !self.has_copy(checkpoint)
                || !stores
                    .all(|store| checkpoint.parts.iter().all(|part| store.contains(&part.manifest)))
            {
                return Err(format!("a copy of {} is missing", checkpoint_text(&checkpoint.id)));
            }
        }

        for (id, sandbox) in sandboxes(state).filter(|(id, _)| !self.rollbacks.revived.contains(id))
        {
            if let Some(content) = self.next_content(id, sandbox)? {
                self.ledger.check(id, sandbox.epoch, &content)?;
            }
        }
        self.check_disks_survive()
    }

    /// Returns the content that a sandbox has or would start with, or `None` for a pending fork.
    fn next_content(
        &self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
    ) -> Result<Option<Content>, String> {
        let Some(node) = self.node_with_id(&sandbox.node_id) else { return Ok(None) };
        let node = &self.nodes[node];
        let Some(assignment) = node.assignment(id) else { return Ok(None) };

        if let Some(disk) = node.disk_for(assignment) {
            return Ok(Some(disk.content.clone()));
        }
        if assignment.pending_fork().is_some() {
            return Ok(None);
        }

        let mut parts = Vec::new();
        for source in &assignment.storage.source_ids {
            let mut checkpoints = self.ledger.state.checkpoints.after(None);
            let Some(checkpoint) = checkpoints.find(|checkpoint| checkpoint.id == *source) else {
                return Err(format!("a checkpoint that {id} starts from is gone"));
            };
            parts.extend(checkpoint.parts.clone());
        }
        Ok(Some(self.ledger.assemble(empty(&assignment.spec), &parts)))
    }
}
