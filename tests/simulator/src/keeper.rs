//! A simulated user of checkpoints, moves and named disks. It chooses each request from the committed
//! state and ignores the response: whatever the cluster accepts, the ledger checks.

mod sleep;

use towline_control_core::{Request, State, StorageRequest};
use towline_proto::v1::{self, CheckpointState, Desired, OnNodeLoss, TransitAction, TransitState};

use crate::client::IMAGE;
use crate::ledger::{Ledger, arrival_of, sandbox_in, sandboxes};
use crate::rng::Rng;
use crate::world::Setup;

pub(crate) const KEEPER: &str = "keeper";
/// Few enough that each sandbox is used many times.
const SANDBOXES_MAX: usize = 6;
const DISK_NAMES: [&str; 2] = ["data", "cache"];

#[derive(Debug)]
pub(crate) struct Keeper {
    rng: Rng,
    requests: u64,
    uses_sleep: bool,
    /// One simulated cluster plays both ends of a move, and a rollback would take back both.
    moves_between_clusters: bool,
}

/// The next step of a move between clusters.
#[derive(Debug)]
pub(crate) struct TransitStep {
    /// A checkpoint of the source that is copied to this destination before the request.
    pub(crate) copy: Option<(v1::Checkpoint, v1::Sandbox)>,
    pub(crate) request: Request,
}

impl Keeper {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            rng: Rng::new(setup.seed ^ 0x6b65_6570),
            requests: 0,
            uses_sleep: setup.sleep,
            moves_between_clusters: !setup.rollbacks,
        }
    }

    /// Returns 16 bytes that no other request has.
    pub(crate) fn key(&mut self) -> Vec<u8> {
        self.requests += 1;
        format!("keeper-{:09}", self.requests).into_bytes()
    }

    fn choose<T>(&mut self, all: impl Iterator<Item = T>) -> Option<T> {
        let mut all: Vec<T> = all.collect();
        (!all.is_empty()).then(|| all.swap_remove(self.rng.index(all.len())))
    }

    /// Returns a random request, if the one that it has drawn is possible.
    pub(crate) fn generate(&mut self, state: &State) -> Option<Request> {
        let idempotency_key = self.key();
        let own = || sandboxes(state).filter(|(_, sandbox)| sandbox.owner == KEEPER);
        if own().count() < SANDBOXES_MAX && self.rng.percent(30) {
            let spec = Some(self.generate_spec(state));
            return Some(Request::CreateSandbox(v1::CreateSandboxRequest {
                idempotency_key,
                spec,
            }));
        }
        if let Some(name) =
            DISK_NAMES.into_iter().find(|name| state.disks.named("default", name).is_none())
        {
            let disk = v1::CreateDiskRequest {
                idempotency_key,
                name: name.into(),
                size_mib: 64,
                project: String::new(),
            };
            return Some(Request::Storage(StorageRequest::CreateDisk(disk)));
        }
        let (sandbox_id, sandbox) = self.choose(own())?;
        let id = sandbox.id.clone();
        if self.uses_sleep && self.rng.percent(60) {
            return Some(self.generate_sleep(idempotency_key, id));
        }
        let request = match self.rng.range(0, 99) {
            0..14 => return Some(self.checkpoint(sandbox)),
            14..28 => {
                let checkpoint_id = self
                    .choose(
                        state
                            .checkpoints
                            .after(None)
                            .filter(|checkpoint| checkpoint.sandbox_id == id),
                    )?
                    .id
                    .clone();
                let discard = self.rng.percent(50);
                StorageRequest::Restore(v1::RestoreSandboxRequest {
                    idempotency_key,
                    id,
                    checkpoint_id,
                    discard,
                })
            }
            28..46 => {
                let cancel = sandbox.relocation().is_some();
                StorageRequest::Move(v1::MoveSandboxRequest {
                    idempotency_key,
                    id,
                    cancel,
                    ..Default::default()
                })
            }
            46..52 => {
                let id = self.choose(state.checkpoints.after(None))?.id.clone();
                StorageRequest::DeleteCheckpoint(v1::DeleteCheckpointRequest {
                    idempotency_key,
                    id,
                })
            }
            52..53 => {
                let id = self.choose(state.disks.iter())?.id.clone();
                StorageRequest::DeleteDisk(v1::DeleteDiskRequest { idempotency_key, id })
            }
            53..59 if self.moves_between_clusters => {
                let mut spec = sandbox.spec.clone().filter(|spec| spec.disk_mounts().is_empty())?;
                spec.name.clear();
                spec.env = vec![format!("SOURCE={sandbox_id}").into_bytes()];
                let checkpoint_every_s = spec.checkpoint_every_s();
                let storage = v1::StorageSpec {
                    checkpoint_every_s,
                    arriving_move_id: self.key(),
                    ..Default::default()
                };
                spec.storage = Some(Box::new(storage));
                return Some(Request::CreateSandbox(v1::CreateSandboxRequest {
                    idempotency_key,
                    spec: Some(spec),
                }));
            }
            draw => {
                let desired = match draw {
                    ..68 => Desired::Stopped,
                    68..70 => Desired::Paused,
                    70..78 => Desired::Deleted,
                    _ => Desired::Running,
                };
                // A late start must not look like a wake.
                let is_exact = self.uses_sleep && desired == Desired::Running;
                let set = v1::SetDesiredRequest {
                    idempotency_key,
                    id,
                    desired: desired.into(),
                    expect_generation: if is_exact { sandbox.generation } else { 0 },
                    knows_sleep: true,
                };
                return Some(Request::SetDesired(set));
            }
        };
        Some(Request::Storage(request))
    }

    fn checkpoint(&mut self, sandbox: &v1::Sandbox) -> Request {
        Request::Storage(StorageRequest::CreateCheckpoint(v1::CreateCheckpointRequest {
            idempotency_key: self.key(),
            sandbox_id: sandbox.id.clone(),
            name: format!("manual-{}", self.requests),
            displaced_node: String::new(),
        }))
    }

    fn generate_spec(&mut self, state: &State) -> v1::SandboxSpec {
        let source = Some(v1::image_ref::Source::Oci(IMAGE.to_owned()));
        let mut spec = v1::SandboxSpec {
            image: Some(v1::ImageRef { source }),
            shape: Some(v1::Shape { cpus: 1, memory_mib: 256, disk_mib: 256, processes_max: 0 }),
            ..Default::default()
        };
        if self.uses_sleep {
            self.add_sleep(&mut spec);
        }
        let mut storage = v1::StorageSpec::default();
        if self.rng.percent(60) {
            storage.checkpoint_every_s = self.rng.range(2, 8);
            if self.rng.percent(80) {
                spec.set_on_node_loss(OnNodeLoss::Restore);
            }
        }
        let own = state.checkpoints.after(None).filter(|checkpoint| checkpoint.owner == KEEPER);
        if let Some(checkpoint) = self.choose(own).filter(|_| self.rng.percent(25)) {
            storage.from_checkpoint.clone_from(&checkpoint.id);
            spec.shape.get_or_insert_default().disk_mib = 0;
        } else if let Some(disk) = self.choose(state.disks.iter()).filter(|_| self.rng.percent(60))
        {
            let clone = !disk.writer_id.is_empty() || self.rng.percent(25);
            storage.disks.push(v1::DiskMount {
                name: disk.name.clone(),
                path: "/data".into(),
                clone,
                ..Default::default()
            });
        }
        spec.storage = (storage != v1::StorageSpec::default()).then(|| Box::new(storage));
        spec
    }

    /// Returns the next step of each move between clusters, as a client that resumes it would. It
    /// may commit and abort a move at the same time, as two clients could.
    pub(crate) fn transit_steps(&mut self, ledger: &Ledger, may_commit: bool) -> Vec<TransitStep> {
        let in_transit =
            sandboxes(&ledger.state).filter(|(_, sandbox)| sandbox.desired() != Desired::Deleted);
        let mut steps = Vec::new();
        for (_, sandbox) in in_transit {
            let Some(transit) = sandbox.transit() else { continue };
            if transit.state() == TransitState::Leaving {
                let is_open = sandboxes(&ledger.state).any(|(_, other)| {
                    other.id == transit.sandbox_id && other.desired() != Desired::Deleted
                });
                if ledger.arrived.contains(&transit.move_id) {
                    steps.push(self.step(sandbox, TransitAction::Finish, transit));
                } else if !is_open {
                    steps.push(self.step(sandbox, TransitAction::Stay, transit));
                }
                continue;
            }
            steps.extend(self.advance(&ledger.state, sandbox, transit));
            if !may_commit || self.rng.percent(4) {
                steps.push(self.step(sandbox, TransitAction::Void, transit));
            }
        }
        steps
    }

    /// Returns the step that brings an arriving sandbox closer to its commit.
    fn advance(
        &mut self,
        state: &State,
        destination: &v1::Sandbox,
        transit: &v1::Transit,
    ) -> Option<TransitStep> {
        let source = sandbox_in(state, arrival_of(destination)?.1)?;
        let Some(leaving) = source.transit() else {
            let transit = v1::Transit {
                cluster_id: "cluster_other".to_owned(),
                sandbox_id: destination.id.clone(),
                context: "other".to_owned(),
                ..transit.clone()
            };
            return Some(self.step(source, TransitAction::Leave, &transit));
        };
        let observed = source.observed.as_ref()?;
        let has_stopped =
            observed.generation == source.generation && observed.phase() == v1::Phase::Stopped;
        if leaving.move_id != transit.move_id || !has_stopped {
            return None;
        }
        let last = state.checkpoints.after(None).find(|checkpoint| {
            checkpoint.sandbox_id == source.id
                && checkpoint.stopped_generation == source.generation
                && checkpoint.state() != CheckpointState::Failed
        });
        match last {
            None => Some(TransitStep { copy: None, request: self.checkpoint(source) }),
            Some(last) if last.state() == CheckpointState::Pending => None,
            Some(last) => Some(TransitStep {
                copy: Some((last.clone(), destination.clone())),
                ..self.step(destination, TransitAction::Arrive, transit)
            }),
        }
    }

    fn step(
        &mut self,
        sandbox: &v1::Sandbox,
        action: TransitAction,
        transit: &v1::Transit,
    ) -> TransitStep {
        let request = v1::SetTransitRequest {
            idempotency_key: self.key(),
            id: sandbox.id.clone(),
            action: action.into(),
            transit: Some(transit.clone()),
        };
        TransitStep { copy: None, request: Request::Storage(StorageRequest::SetTransit(request)) }
    }
}
