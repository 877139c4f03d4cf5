//! Machines that leave for good: destroyed ones, and those that an operator retires.
//!
//! Destroying a machine may lose only data that had no other copy. Retiring one may lose nothing.

use std::collections::BTreeSet;

use towline_control_core::{Caller, Request, Role, State};
use towline_proto::v1::{self, CheckpointKind, Desired};

use super::{Event, World};
use crate::history::checkpoint_text;
use crate::ledger::sandboxes;
use crate::situations::Situation;

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The destroyed machine, until an empty one takes its name.
    destroyed: Option<Destroyed>,
    /// The node that is being retired, and the time at which the operator gives up.
    retiring: Option<(usize, u64)>,
    /// The manifests that the destroyed machine had.
    destroyed_manifests: BTreeSet<Vec<u8>>,
    /// The ids of the checkpoints that were on record as having a copy elsewhere at that time.
    copied_checkpoints: BTreeSet<Vec<u8>>,
    /// The ids of the named disks that had such a content.
    copied_disks: BTreeSet<Vec<u8>>,
}

#[derive(Debug, Clone, Copy)]
struct Destroyed {
    node: usize,
    /// The time at which the operator declares the node lost.
    verdict_at: u64,
    is_removed: bool,
    /// The time at which the empty machine starts, once the operator is done with the old one.
    replaced_at: Option<u64>,
}

/// Returns whether a checkpoint must outlive its sandbox and its node.
pub(super) fn is_kept(checkpoint: &v1::Checkpoint, state: &State) -> bool {
    let is_content = state.disks.iter().any(|disk| disk.checkpoint_id == checkpoint.id);
    !checkpoint.parts.is_empty() && (checkpoint.kind() == CheckpointKind::Manual || is_content)
}

/// Iterates over the stored contents of a named disk.
fn contents_of<'a>(
    state: &'a State,
    disk: &'a v1::Disk,
) -> impl Iterator<Item = &'a v1::Checkpoint> {
    state.checkpoints.after(None).filter(|checkpoint| {
        checkpoint.sandbox_id.is_empty()
            && checkpoint.parts.iter().any(|part| part.disk_id == disk.id)
    })
}

/// Returns the content that a new mount of a disk gets: the newest that is on record as having a copy.
pub(super) fn mounted_content<'a>(
    state: &'a State,
    disk: &'a v1::Disk,
) -> Option<&'a v1::Checkpoint> {
    contents_of(state, disk)
        .filter(|content| content.in_bucket || !content.holders.is_empty())
        .last()
}

fn operator() -> Caller {
    Caller { role: Role::Operator, name: "operator".to_owned() }
}

impl Losses {
    pub(super) fn is_in_progress(&self) -> bool {
        self.destroyed.is_some() || self.retiring.is_some()
    }

    /// Returns whether a checkpoint may have been lost with the destroyed machine.
    pub(super) fn excuses(&self, checkpoint: &v1::Checkpoint) -> bool {
        let mut manifests = checkpoint.parts.iter().map(|part| &part.manifest);
        !self.copied_checkpoints.contains(&checkpoint.id)
            && manifests.any(|manifest| self.destroyed_manifests.contains(manifest))
    }
}

impl World {
    /// Returns a node with the only copy of something that is kept, one without sandboxes if possible.
    pub(super) fn last_holder(&self) -> Option<usize> {
        let durable =
            self.ledger.state.checkpoints.after(None).filter(|it| is_kept(it, &self.ledger.state));
        let single =
            durable.filter(|checkpoint| checkpoint.holders.len() == 1 && !checkpoint.in_bucket);
        let nodes = single.filter_map(|checkpoint| self.node_with_id(&checkpoint.holders[0]));
        nodes.min_by_key(|node| self.nodes[*node].has().len())
    }

    /// Destroys a node's machine with its disk. It happens at most once, so that one copy survives.
    pub(super) fn destroy_machine(
        &mut self,
        node: usize,
        is_removed: bool,
        verdict_at: u64,
    ) -> bool {
        let state = &self.ledger.state;
        let Some(id) = state.nodes.id_of(&self.nodes[node].name) else { return false };
        if self.ledger.destroyed.is_some() {
            return false;
        }

        // Note what has to survive.
        for checkpoint in state.checkpoints.after(None) {
            let is_here = checkpoint.holders.contains(&id.to_vec());
            let is_copied = checkpoint.in_bucket || checkpoint.holders.len() > usize::from(is_here);
            if is_copied {
                self.losses.copied_checkpoints.insert(checkpoint.id.clone());
            }
            self.situations.reach_if(is_here, Situation::HolderDestroyed);
            self.situations.reach_if(is_here && !is_copied, Situation::OnlyHolderDestroyed);
        }
        for disk in state.disks.iter() {
            let copied = &self.losses.copied_checkpoints;
            if contents_of(state, disk).any(|content| copied.contains(&content.id)) {
                let falls_back = !copied.contains(&disk.checkpoint_id);
                self.situations.reach_if(falls_back, Situation::DiskFallsBack);
                self.losses.copied_disks.insert(disk.id.clone());
            }
        }

        self.ledger.destroy(id.to_vec());
        self.stop_node(node, true);
        self.losses.destroyed_manifests = self.nodes[node].store.clone();
        self.nodes[node].wipe();
        self.losses.destroyed = Some(Destroyed { node, verdict_at, is_removed, replaced_at: None });
        true
    }

    /// Takes the operator's next step towards the replacement of the destroyed machine.
    pub(super) fn replace_destroyed(&mut self) {
        let Some(destroyed) = self.losses.destroyed else { return };
        let name = self.nodes[destroyed.node].name.clone();
        if let Some(replaced_at) = destroyed.replaced_at {
            if self.now >= replaced_at {
                self.history.step(self.now, &format!("an empty machine starts as {name}"));
                self.losses.destroyed = None;
                self.ledger.wipe();
                self.queue.at(self.now, Event::StartNode(destroyed.node));
            }
            return;
        }
        if self.now < destroyed.verdict_at {
            return;
        }

        let nodes = &self.ledger.state.nodes;
        let record = nodes.id_of(&name).and_then(|id| nodes.get(id)?.node.clone());
        match record {
            Some(node) if !node.declared_lost => {
                let request =
                    v1::DeclareNodeLostRequest { idempotency_key: self.keeper.key(), name };
                self.tell_leader(&operator(), &Request::DeclareNodeLost(request));
            }
            Some(node) if destroyed.is_removed => self.clear_and_remove(&node),
            _ => {
                let text =
                    if record.is_some() { "is declared lost" } else { "is lost and removed" };
                self.history.step(self.now, &format!("{name} {text}"));
                self.situations.reach_if(record.is_none(), Situation::LostNodeRemoved);
                let replaced_at = Some(self.now + self.rng.range(1000, 10_000));
                self.losses.destroyed = Some(Destroyed { replaced_at, ..destroyed });
            }
        }
    }

    /// Removes a lost node as its runbook says: first its sandboxes, and then the node.
    fn clear_and_remove(&mut self, node: &v1::Node) {
        let on_node =
            sandboxes(&self.ledger.state).filter(|(_, sandbox)| sandbox.node_id == node.id);
        let ids: Vec<Vec<u8>> = on_node.map(|(_, sandbox)| sandbox.id.clone()).collect();
        for id in ids {
            let request = v1::SetDesiredRequest {
                idempotency_key: self.keeper.key(),
                id,
                desired: Desired::Deleted.into(),
                expect_generation: 0,
                knows_sleep: true,
                keep_disk: false,
            };
            self.send_as_keeper(&Request::SetDesired(request));
        }
        self.ask_for_removal(node.name.clone());
    }

    fn ask_for_removal(&mut self, name: String) {
        let request = v1::RemoveNodeRequest { idempotency_key: self.keeper.key(), name };
        self.tell_leader(&operator(), &Request::RemoveNode(request));
    }

    /// Checks that each named disk which had a copy off the destroyed machine still has a content.
    pub(super) fn check_disks_survive(&self) -> Result<(), String> {
        let state = &self.ledger.state;
        for disk in state.disks.iter().filter(|disk| self.losses.copied_disks.contains(&disk.id)) {
            let is_there = mounted_content(state, disk).is_some_and(|content| {
                // Without an inventory, nothing tells an empty machine from the one that it replaces.
                self.has_copy(content) || !self.setup.has_inventory
            });
            if !is_there {
                return Err(format!(
                    "disk {} has lost the content that survived its node",
                    disk.name
                ));
            }
        }
        Ok(())
    }

    /// Switches a node without sandboxes off, and returns whether that was possible.
    pub(super) fn begin_retirement(&mut self, node: usize, until: u64) -> bool {
        let state = &self.ledger.state;
        let Some(id) = state.nodes.id_of(&self.nodes[node].name) else { return false };
        let is_empty = state.sandboxes.on_node(id).next().is_none();
        if !is_empty || self.losses.is_in_progress() || self.rollbacks.is_owing() {
            return false;
        }

        let has_last_copy = state
            .checkpoints
            .after(None)
            .any(|checkpoint| is_kept(checkpoint, state) && checkpoint.holders == [id.to_vec()]);
        self.situations.reach_if(has_last_copy, Situation::LastCopyRetiring);

        self.stop_node(node, true);
        self.losses.retiring = Some((node, until));
        true
    }

    /// Starts the node again that was being retired.
    pub(super) fn abandon_retirement(&mut self) {
        if let Some((node, _)) = self.losses.retiring.take() {
            self.queue.at(self.now, Event::StartNode(node));
        }
    }

    /// Asks for the removal of the retiring node. Once it is gone, an empty machine takes its name.
    pub(super) fn continue_retirement(&mut self) -> Result<(), String> {
        let Some((node, until)) = self.losses.retiring else { return Ok(()) };
        let name = self.nodes[node].name.clone();
        let is_removed = self.ledger.state.nodes.id_of(&name).is_none();
        if !is_removed && self.now < until {
            self.ask_for_removal(name);
            return Ok(());
        }
        self.abandon_retirement();
        if !is_removed {
            return Ok(());
        }

        self.history
            .step(self.now, &format!("{name} is removed, and an empty machine takes its name"));
        self.situations.reach_if(!self.nodes[node].store.is_empty(), Situation::HolderRetired);

        // Each checkpoint that must last, and has a copy now, must still have one after the wipe.
        let state = &self.ledger.state;
        let durable =
            state.checkpoints.after(None).filter(|it| is_kept(it, state) && self.has_copy(it));
        let durable: Vec<v1::Checkpoint> = durable.cloned().collect();
        self.nodes[node].wipe();

        match durable.iter().find(|checkpoint| !self.has_copy(checkpoint)) {
            Some(lost) => Err(format!(
                "{name} was removed with the last copy of {}",
                checkpoint_text(&lost.id)
            )),
            None => Ok(()),
        }
    }
}
