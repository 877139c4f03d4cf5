//! Sandbox creation: places new sandboxes and proposes them, retrying if a concurrent request took
//! the capacity. A gang is created atomically.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Command, command::What};

use super::gpu_share::Others;
use super::queue::limit_priority;
use crate::admission::check_spec;
use crate::caller::{Caller, idempotency_for};
use crate::capacity::requirements::{Requirements, complete};
use crate::formats::command::{CHECKPOINTS, INITIAL_UPLOAD, SLEEP};
use crate::formats::negotiated::{cluster_version, version_skew};
use crate::input::{Effect, RequestId};
use crate::names;
use crate::proposals::{Creation, Waiter};
use crate::refusal::Refusal;
use crate::scheduler::Scheduler;
use crate::scheduler::placement::{self, Placement};
use crate::state::workloads::gangs::GANG_MAX;
use crate::state::workloads::sleep::set_idle_s;

/// Maximum number of times that a creation is placed again after losing a race.
const PLACEMENT_RETRIES_MAX: u32 = 8;
/// Maximum number of nodes that are scored for having a sandbox's folder.
const FOLDER_NODES_MAX: usize = 32;

/// A new sandbox that has passed the checks that do not depend on free room.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) want: Requirements,
    /// The manifest digest of its image. Empty for a local image.
    pub(super) image_digest: String,
}

impl Scheduler<'_> {
    pub(crate) fn create_one(
        &mut self,
        request_id: RequestId,
        caller: &Caller,
        request: v1::CreateSandboxRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let mut specs = vec![request.spec.unwrap_or_default()];
        self.state.check_project_of_new(caller, &specs)?;
        self.limit_request(caller, &mut specs[0])?;
        let creation =
            Creation { request_id, key, specs, is_gang: false, attempts: 0, placed: vec![] };

        // Neither a larger pool nor room on another node would help a service.
        if creation.specs[0].service.is_some() {
            return self.create(creation);
        }

        // A retry takes over the creation that already waits for preemption, and evicts nobody else.
        if let Some(superseded) = self.rejoin_preemption(&creation) {
            effects.push(Effect::Answer(superseded, Err(Refusal::unknown())));
            return Ok(());
        }
        self.create_in_turn(creation, |scheduler, creation| {
            scheduler.create_in_pools(creation, Self::create_or_preempt)
        })
    }

    /// Applies the project's limits on the priority and on the default memory, and chooses the pool
    /// and the isolation.
    fn limit_request(
        &mut self,
        caller: &Caller,
        spec: &mut v1::SandboxSpec,
    ) -> Result<(), Refusal> {
        self.policy_checks.limit_default_memory(self.state, &caller.name, spec);
        let project = self.state.project_of_new(&caller.name, spec).to_owned();
        self.policy_checks.fill_pool_and_isolation(self.state, &project, spec)?;
        limit_priority(self.state, &project, spec)
    }

    fn create_or_preempt(&mut self, creation: Creation) -> Result<(), Refusal> {
        // The copy is needed only for preemption, which most clusters never use.
        if !self.state.sandboxes.has_preemptible() {
            return self.create(creation);
        }
        self.create(creation.clone()).or_else(|refusal| self.preempt_for(creation, refusal))
    }

    pub(crate) fn create_gang(
        &mut self,
        request_id: RequestId,
        caller: &Caller,
        request: v1::CreateGangRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let mut specs = request.specs;
        if specs.is_empty() || specs.len() > GANG_MAX {
            return Err(Refusal::invalid(format!("a gang has 1 to {GANG_MAX} sandboxes")));
        }
        if specs.iter().flat_map(v1::SandboxSpec::disk_mounts).any(v1::DiskMount::writes) {
            return Err(Refusal::invalid("a gang cannot write to a named disk: mount clones"));
        }
        if specs.iter().any(|spec| spec.service.is_some()) {
            return Err(Refusal::invalid("a gang cannot contain a service: create it separately"));
        }

        self.state.check_project_of_new(caller, &specs)?;
        for spec in &mut specs {
            self.limit_request(caller, spec)?;
        }

        let creation =
            Creation { request_id, key, specs, is_gang: true, attempts: 0, placed: vec![] };
        self.create_in_turn(creation, |scheduler, creation| {
            scheduler.create_in_pools(creation, Self::create)
        })
    }

    /// Places the sandboxes and queues their creation. Called again after a lost race.
    pub(crate) fn create(&mut self, mut creation: Creation) -> Result<(), Refusal> {
        let is_answered = self.state.dedup.stored_response(&creation.key).is_some();
        let is_retry = is_answered || self.proposals.has_key(&creation.key);

        let mut sandboxes = Vec::new();
        for spec in creation.specs.clone() {
            match self.place_new(&mut creation, spec, is_retry) {
                Ok(placed) => sandboxes.push(placed),
                Err(refusal) => {
                    // A gang is created whole or not at all, so give back what its other members
                    // reserved.
                    creation.placed.into_iter().for_each(|room| self.proposals.release(room));
                    if !creation.is_gang {
                        return Err(refusal);
                    }
                    let fit = sandboxes.len();
                    let all = creation.specs.len();
                    let message = format!("only {fit} of {all} fit together: {}", refusal.message);
                    return Err(Refusal { message, ..refusal });
                }
            }
        }

        let what = match (creation.is_gang, sandboxes.pop()) {
            (false, Some(one)) => What::CreateSandbox(one),
            (_, last) => {
                sandboxes.extend(last);
                What::CreateGang(v1::CreateGangCommand { sandboxes })
            }
        };

        self.proposals.begin(&creation);
        let command = Command { idempotency: Some(creation.key.clone()), what: Some(what) };
        self.pending.push((Waiter::Create(Box::new(creation)), command));
        Ok(())
    }

    /// Places one sandbox and reserves its resources. A retried request reserves nothing, because
    /// applying it returns the stored response.
    fn place_new(
        &mut self,
        creation: &mut Creation,
        mut spec: v1::SandboxSpec,
        is_retry: bool,
    ) -> Result<v1::CreateSandboxCommand, Refusal> {
        let owner = creation.key.caller.clone();
        let project = self.state.project_of_new(&owner, &spec).to_owned();

        let mut node_id = Vec::new();
        if is_retry {
            // The checkpoint or the disks of a retried request may be gone.
            let has_storage = spec.storage.is_some();
            self.complete_spec(&project, &owner, &mut spec, !has_storage)?;
        } else {
            let want = self.check_new(&owner, &mut spec, None)?.want;
            let placed = self.choose_node(&project, &owner, &spec, want, Others::of(creation))?;
            if !self.soft.queue.is_in_turn() {
                self.queries().check_leaves_awaited_quota(&project, placed.takes)?;
            }
            spec.shape = Some(placed.shape);
            node_id = placed.node.to_vec();

            let room = (placed.node, placed.takes);
            self.proposals.reserve(room);
            self.soft.autoscaler.note_placement(placed.node);
            creation.placed.push(room);
        }

        // The state machine derives a missing name from the id. Use the long form if the short one is
        // taken.
        let id = SandboxId::from_bytes(self.new_id());
        if spec.name.is_empty()
            && self.state.sandboxes.by_name(&project, &names::from_id(id, 0)).is_some()
        {
            spec.name = names::long_from_id(id);
        }
        Ok(v1::CreateSandboxCommand { id: id.to_vec(), project, owner, spec: Some(spec), node_id })
    }

    /// Fills in the defaults of a requested spec. With `validates`, it also validates the spec, resolves
    /// its storage and returns its requirements.
    fn complete_spec(
        &self,
        project: &str,
        owner: &str,
        spec: &mut v1::SandboxSpec,
        validates: bool,
    ) -> Result<Requirements, Refusal> {
        self.resolve_sleep(project, spec);
        // A client may copy its request from the spec of a changed sandbox.
        spec.changed_revision = 0;

        let mut want = Requirements::default();
        if validates {
            self.state.resolve_storage(project, owner, spec)?;
            want = check_spec(spec)?;
        }

        if spec.storage.is_some() && cluster_version(self.state) < CHECKPOINTS {
            return Err(version_skew(self.state));
        }

        // Clients set this hint without the user asking for it. It must therefore not cause a
        // refusal, nor write a format that rules out a downgrade to the previous release. Once the
        // audit log is enabled, that downgrade is impossible anyway.
        spec.initial_upload &= cluster_version(self.state) >= INITIAL_UPLOAD && self.audits;
        Ok(want)
    }

    /// Completes a requested spec, and checks it against its policy and its storage. A job's image is
    /// the one that was pinned at its submission.
    pub(super) fn check_new(
        &mut self,
        owner: &str,
        spec: &mut v1::SandboxSpec,
        pinned_image: Option<&str>,
    ) -> Result<Checked, Refusal> {
        let project = &self.state.project_of_new(owner, spec).to_owned();
        let want = self.complete_spec(project, owner, spec, true)?;

        self.policy_checks.check_new(self.state, owner, spec)?;
        let mut want = self.queries().under_policy(project, Some(spec), want);
        let image_digest = self.state.admit_storage(project, owner, spec, pinned_image)?;
        if spec.named_disks_mib() != 0 {
            want.shape.disk_mib = complete(&want.shape, 1).disk_mib + spec.named_disks_mib();
        }

        // Favour the nodes that need the smallest transfer: those with the image, and those with the
        // checkpoint or the disks that the sandbox starts from.
        let with_folder = self.nodes_with_folder(project, owner, spec);
        let nodes_by_image = &self.state.sandboxes.nodes_by_image;
        want.near = self.queries().near(&image_digest);
        want.near.extend(
            with_folder.iter().filter(|node| nodes_by_image.count(&image_digest, node) > 0),
        );
        want.near.extend(self.state.holders_of_sources(spec));
        Ok(Checked { want, image_digest })
    }

    /// Chooses the node of a sandbox that has been checked.
    pub(super) fn choose_node(
        &mut self,
        project: &str,
        owner: &str,
        spec: &v1::SandboxSpec,
        want: Requirements,
        others: Others,
    ) -> Result<Placement, Refusal> {
        // Prefer a node on the client's own machine. Export the local system to a remote node
        // only if none has capacity.
        let source = spec.image.as_ref().and_then(|image| image.source.as_ref());
        let local = if matches!(source, Some(v1::image_ref::Source::Local(_))) {
            self.find_placement(&Requirements { local_image: true, ..want.clone() })
        } else {
            None
        };

        let placed = if let Some(service) = &spec.service {
            self.place_service(owner, service, &want)?
        } else if let Some(local) = local {
            local
        } else {
            let best =
                self.find_placement(&want).ok_or_else(|| self.queries().unschedulable(&want))?;
            let with_folder = self.nodes_with_folder(project, owner, spec);
            placement::prefer(self.view(), &want, best, &with_folder)
        };

        let Some(gpus) = &want.gpus else { return Ok(placed) };
        let placed = self.with_share_of_node(project, spec, &want, placed, others);
        self.soft.demand.note_placement(&self.state.nodes, gpus, &placed);
        Ok(placed)
    }

    /// Gives a new sandbox its own idle timeout, or else its project's.
    fn resolve_sleep(&self, project: &str, spec: &mut v1::SandboxSpec) {
        let own = spec.sleep.as_ref().and_then(|sleep| sleep.idle_s);
        let default = self.state.projects.by_name.get(project).map(|record| record.default_idle_s);

        // Clients take the timeout from a folder's settings, without the user asking for it. While some
        // member does not support sleep, it is therefore dropped instead of causing a refusal.
        let idle_s = if cluster_version(self.state) >= SLEEP { own.or(default) } else { None };
        set_idle_s(spec, idle_s.unwrap_or(0));

        if spec.service.is_some() {
            spec.sleep = None;
        }
    }

    /// Returns the nodes that would copy a new sandbox's folder from cached chunks.
    fn nodes_with_folder(&self, project: &str, owner: &str, spec: &v1::SandboxSpec) -> Vec<NodeId> {
        // A checkpoint or a named disk is usually the larger transfer.
        if !self.state.holders_of_sources(spec).is_empty() {
            return Vec::new();
        }
        self.state.sandboxes.by_folder.nodes(project, owner, spec).take(FOLDER_NODES_MAX).collect()
    }

    /// Retries a creation that lost a race, a bounded number of times.
    pub(crate) fn create_again(
        &mut self,
        mut creation: Creation,
        why: Refusal,
    ) -> Result<(), Refusal> {
        creation.attempts += 1;
        creation.placed.clear();
        if creation.attempts > PLACEMENT_RETRIES_MAX {
            return Err(Refusal::unavailable(why.message));
        }
        self.create(creation)
    }
}
