//! Idleness and memory images on the nodes, and the checks of sleep.
//!
//! A simulated node resumes any image that has the assigned id. The real one also compares the epoch
//! and the shape, which would hide a mistake of the two cores.

use std::collections::{BTreeMap, BTreeSet};

use towline_control_core::{Answer, Refusal, Request, State};
use towline_node_core::{Assignment, Effect as NodeEffect, Input as NodeInput, Run};
use towline_proto::ids::SandboxId;
use towline_proto::v1::Desired;

use super::{Event, World};
use crate::ledger::{sandbox_in, sandboxes};
use crate::node::MemoryImage;
use crate::situations::Situation;

/// The history that the checks need. Sandboxes are keyed by the bytes of their id.
#[derive(Debug, Default)]
pub(super) struct SleepHistory {
    /// The ids of the images that were resumed.
    resumed: BTreeSet<(SandboxId, u64)>,
    /// The ids of the unanswered requests that stop a sandbox.
    stop_requests: BTreeSet<u64>,
    /// The generation of each sandbox's latest acknowledged stop.
    stopped_at: BTreeMap<Vec<u8>, u64>,
    /// The latest generation that a start of each sandbox has expected.
    started_at: BTreeMap<Vec<u8>, u64>,
    /// The sandboxes that run according to a restored backup, and whose record is still the backup's.
    running_in_backup: BTreeSet<SandboxId>,
}

impl SleepHistory {
    /// Notes a request of the keeper.
    pub(super) fn asked(&mut self, id: u64, request: &Request) {
        let Request::SetDesired(set) = request else { return };
        if set.desired() == Desired::Stopped {
            self.stop_requests.insert(id);
        } else if set.desired() == Desired::Running {
            let latest = self.started_at.entry(set.id.clone()).or_default();
            *latest = set.expect_generation.max(*latest);
        }
    }

    pub(super) fn answered(&mut self, id: u64, answer: &Result<Answer, Refusal>) {
        let is_stop = self.stop_requests.remove(&id);
        if is_stop && let Ok(Answer::Sandbox(sandbox)) = answer {
            let latest = self.stopped_at.entry(sandbox.id.clone()).or_default();
            *latest = sandbox.generation.max(*latest);
        }
    }

    /// Notes the sandboxes that run according to a restored backup. They may have been stopped since.
    pub(super) fn follow_rollback(&mut self, recovered: &State) {
        let running = sandboxes(recovered).filter(|(_, sandbox)| sandbox.desired().is_up());
        self.running_in_backup = running.map(|(id, _)| id).collect();
    }

    /// Forgets the stops that a recovery loses, because the nodes that know of them have not reported.
    ///
    /// If a node does not report within the grace period, its sandboxes with `--on-node-loss restore` or
    /// `replace` are placed elsewhere, as the backup describes them. Their stops are then lost. In every
    /// other case the stop must survive.
    pub(super) fn forget_unreported_stops(&mut self, state: &State) {
        let Some(recovery) = &state.recovery else { return };
        self.running_in_backup.retain(|id| {
            let Some(sandbox) = sandbox_in(state, *id) else { return false };

            let is_placed_again = sandbox.epoch >= recovery.generation;
            if is_placed_again {
                self.stopped_at.remove(&sandbox.id);
            }
            sandbox.generation == recovery.generation
        });
    }
}

impl World {
    /// Applies an effect of a node's core to its idle timers and memory images.
    pub(super) fn sleep_effect(&mut self, node: usize, effect: &NodeEffect) -> Result<(), String> {
        let state = &mut self.nodes[node];
        match *effect {
            NodeEffect::WatchIdle { sandbox, run, timeout } => {
                state.idle_timers.remove(&sandbox);
                if !timeout.is_zero() {
                    state.idle_timers.insert(sandbox, run);
                }
            }
            NodeEffect::HibernateVm { sandbox, run, memory_id, if_idle } => {
                self.hibernate(node, (sandbox, run), memory_id, if_idle);
            }
            NodeEffect::DropMemory { sandbox } | NodeEffect::Destroy { sandbox } => {
                state.images.remove(&sandbox);
            }
            NodeEffect::StartVm { ref assignment, .. } => self.resume(node, assignment)?,
            _ => {}
        }
        Ok(())
    }

    fn hibernate(&mut self, node: usize, (sandbox, run): (SandboxId, Run), id: u64, if_idle: bool) {
        let state = &mut self.nodes[node];
        let exited = NodeInput::VmExited { sandbox, run, reason: "it has ended".to_owned() };
        let (outcome, inputs) = if if_idle && self.rng.percent(25) {
            (Situation::HibernationRefused, vec![NodeInput::SleepRefused { sandbox, run }])
        } else if self.rng.percent(10) {
            let reason = "the disk is full".to_owned();
            (Situation::MemoryNotSaved, vec![NodeInput::MemoryNotSaved { sandbox, run, reason }])
        } else {
            let memory_mib = state.vms.get(&sandbox).copied();
            let disk = state.disks.get(&sandbox).map(|disk| disk.content.clone());
            state.end(sandbox);

            // Now and then the VM crashes before its memory is saved.
            if let Some(memory_mib) = memory_mib
                && self.rng.percent(95)
            {
                state.images.insert(sandbox, MemoryImage { id, memory_mib, disk });
                (Situation::MemorySaved, vec![NodeInput::MemorySaved { sandbox, run }, exited])
            } else {
                (Situation::CrashWhileHibernating, vec![exited])
            }
        };
        self.situations.reach(outcome);

        // The delays are long enough that wakes and crashes often come first.
        let mut at = self.now;
        for input in inputs {
            at += self.rng.range(1, 800);
            let life = self.nodes[node].life;
            self.queue.at(at, Event::Done { node, life, input: Box::new(input) });
        }
    }

    /// Takes a starting sandbox's image, and checks it if it is the one to resume.
    fn resume(&mut self, node: usize, assignment: &Assignment) -> Result<(), String> {
        let state = &mut self.nodes[node];
        let sandbox = assignment.sandbox;
        let image = state.images.remove(&sandbox);
        let Some(image) = image.filter(|image| image.id == assignment.sleep.memory_id) else {
            return Ok(());
        };

        let problem = if !self.sleep.resumed.insert((sandbox, image.id)) {
            "for the second time"
        } else if image.disk.as_ref() != state.disks.get(&sandbox).map(|disk| &disk.content) {
            "after its disk has changed"
        } else if image.memory_mib != assignment.spec.shape.unwrap_or_default().memory_mib {
            "with another size"
        } else {
            self.situations.reach(Situation::MemoryResumed);
            return Ok(());
        };
        Err(format!("{sandbox} resumes its memory {} {problem}", image.id))
    }

    /// Lets the watched sandboxes of a node become idle, or be used again.
    pub(super) fn idle_beat(&mut self, node: usize) -> Result<(), String> {
        let state = &mut self.nodes[node];
        state.idle_timers.retain(|sandbox, _| state.vms.contains_key(sandbox));
        for (sandbox, run) in state.idle_timers.clone() {
            if self.rng.percent(20) {
                let is_idle = self.rng.percent(70);
                self.node_input(node, NodeInput::Idle { sandbox, run, is_idle })?;
            }
        }
        Ok(())
    }

    /// Forgets the stops that a rollback loses, because they have not reached the sandbox's node.
    pub(super) fn forget_undelivered_stops(&mut self) {
        self.sleep.stopped_at.retain(|id, generation| {
            let Ok(id) = SandboxId::try_from(id.as_slice()) else { return false };
            let mut assignments = self.nodes.iter().filter_map(|node| node.assignment(id));
            assignments.any(|assignment| assignment.generation >= *generation)
        });
    }

    /// Checks that only a start has run a sandbox that its owner had stopped.
    pub(super) fn check_stops(&self) -> Result<(), String> {
        let state = &self.ledger.state;
        for (id, sandbox) in sandboxes(state) {
            // No node acts on a record from a backup before that has been compared with its own.
            if state.recovery.iter().any(|recovery| recovery.generation == sandbox.generation) {
                continue;
            }

            let started_at = self.sleep.started_at.get(&sandbox.id);
            let stopped_at = self.sleep.stopped_at.get(&sandbox.id);
            let is_stopped =
                stopped_at.is_some_and(|at| *at <= sandbox.generation && started_at < Some(at));
            if sandbox.desired().is_up() && is_stopped {
                return Err(format!("{id} has woken after its owner stopped it"));
            }
        }
        Ok(())
    }

    /// Describes an image that no sleeping sandbox needs, or a report of one that is gone.
    pub(super) fn unsettled_sleep(&self) -> Option<String> {
        let images = self.nodes.iter().flat_map(|node| &node.images);
        let stored: BTreeSet<_> = images.map(|(sandbox, image)| (*sandbox, image.id)).collect();
        let hibernated = sandboxes(&self.ledger.state).filter(|(_, sandbox)| {
            sandbox.observed.as_ref().is_some_and(|observed| observed.hibernated)
        });
        let reported: BTreeSet<_> =
            hibernated.map(|(id, sandbox)| (id, sandbox.memory_id)).collect();

        if let Some((id, image)) = stored.difference(&reported).next() {
            return Some(format!(
                "a node keeps the memory {image} of {id}, which is not hibernated"
            ));
        }
        let (id, image) = reported.difference(&stored).find(|(id, _)| !self.is_beyond_help(*id))?;
        Some(format!("{id} is hibernated, but no node has its memory {image}"))
    }
}
