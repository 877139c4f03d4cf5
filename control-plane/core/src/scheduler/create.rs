//! Sandbox creation: places new sandboxes and proposes them, retrying if a concurrent request took
//! the capacity. A gang is created atomically.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Command, command::What};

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
use crate::scheduler::placement;
use crate::state::workloads::gangs::GANG_MAX;
use crate::state::workloads::sleep::set_idle_s;

/// Maximum number of times that a creation is placed again after losing a race.
const PLACEMENT_RETRIES_MAX: u32 = 8;
/// Maximum number of nodes that are scored for having a sandbox's folder.
const FOLDER_NODES_MAX: usize = 32;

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
        self.policy_checks.limit_default_memory(self.state, &caller.name, &mut specs[0]);
        let creation =
            Creation { request_id, key, specs, is_gang: false, attempts: 0, placed: vec![] };
        // Neither a larger pool nor room on another node would help a service.
        if creation.specs[0].service.is_some() {
            return self.create(creation);
        }
        if let Some(before) = self.rejoin_preemption(&creation) {
            effects.push(Effect::Answer(before, Err(Refusal::unknown())));
            return Ok(());
        }
        self.create_in_pools(creation, Self::create_or_preempt)
    }

    fn create_or_preempt(&mut self, creation: Creation) -> Result<(), Refusal> {
        let spare = self.state.sandboxes.has_preemptible().then(|| creation.clone());
        match (self.create(creation), spare) {
            (Err(refusal), Some(creation)) => self.preempt_for(creation, refusal),
            (done, _) => done,
        }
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
        if specs.iter().flat_map(v1::SandboxSpec::disk_mounts).any(|mount| !mount.clone) {
            return Err(Refusal::invalid("a gang cannot write to a named disk: mount clones"));
        }
        if specs.iter().any(|spec| spec.service.is_some()) {
            return Err(Refusal::invalid("a gang cannot contain a service: create it separately"));
        }
        self.state.check_project_of_new(caller, &specs)?;
        specs.iter_mut().for_each(|spec| {
            self.policy_checks.limit_default_memory(self.state, &caller.name, spec);
        });
        let creation =
            Creation { request_id, key, specs, is_gang: true, attempts: 0, placed: vec![] };
        self.create_in_pools(creation, Self::create)
    }

    /// Places the sandboxes and queues their creation. Called again after a lost race.
    pub(crate) fn create(&mut self, mut creation: Creation) -> Result<(), Refusal> {
        let known = self.state.dedup.stored_response(&creation.key).is_some();
        let repeated = known || self.proposals.has_key(&creation.key);
        let mut sandboxes = Vec::new();
        for spec in creation.specs.clone() {
            match self.place_new(&mut creation, spec, repeated) {
                Ok(placed) => sandboxes.push(placed),
                Err(refusal) => {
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
        repeated: bool,
    ) -> Result<v1::CreateSandboxCommand, Refusal> {
        let owner = creation.key.caller.clone();
        let project = self.state.project_of_new(&owner, &spec).to_owned();
        self.resolve_sleep(&project, &mut spec);
        let mut want = Requirements::default();
        // The checkpoint or the disks of a retried request may be gone.
        if !repeated || spec.storage.is_none() {
            self.state.resolve_storage(&project, &owner, &mut spec)?;
            want = check_spec(&mut spec)?;
        }
        if spec.storage.is_some() && cluster_version(self.state) < CHECKPOINTS {
            return Err(version_skew(self.state));
        }
        // Clients set this hint unasked, so it must neither cause a refusal nor rule out a downgrade
        // to the released format. An enabled audit log has already done the latter.
        spec.initial_upload &= cluster_version(self.state) >= INITIAL_UPLOAD && self.audits;
        let mut node_id = Vec::new();
        if !repeated {
            self.policy_checks.check_new(self.state, &creation.key.caller, &spec)?;
            want = self.queries().under_policy(&project, Some(&spec), want);
            let digest = self.state.admit_storage(&project, &owner, &spec)?;
            let with_folder = self.nodes_with_folder(&project, &owner, &spec);
            let uses_image =
                |node: &&NodeId| self.state.sandboxes.nodes_by_image.count(&digest, node) > 0;
            want.near = self.queries().near(&digest);
            want.near.extend(with_folder.iter().filter(uses_image));
            want.near.extend(self.state.holders_of_sources(&spec));
            if spec.named_disks_mib() != 0 {
                want.shape.disk_mib = complete(&want.shape, 1).disk_mib + spec.named_disks_mib();
            }
            // Prefer a node on the client's own machine. Export the local system to a remote node
            // only if none has capacity.
            let source = spec.image.as_ref().and_then(|image| image.source.as_ref());
            let own = matches!(source, Some(v1::image_ref::Source::Local(_)))
                .then(|| self.find_placement(&Requirements { local_image: true, ..want.clone() }));
            let placed = match &spec.service {
                Some(service) => self.place_service(&creation.key.caller, service, &want)?,
                None => {
                    let placed = own.flatten().or_else(|| {
                        let best = self.find_placement(&want)?;
                        Some(placement::prefer(self.view(), &want, best, &with_folder))
                    });
                    placed.ok_or_else(|| self.queries().unschedulable(&want))?
                }
            };
            if let Some(gpus) = &want.gpus {
                self.soft.demand.note_placement(&self.state.nodes, gpus, &placed);
            }
            spec.shape = Some(placed.shape);
            node_id = placed.node.to_vec();
            let room = (placed.node, placed.takes);
            self.proposals.reserve(room);
            self.soft.autoscaler.note_placement(placed.node);
            creation.placed.push(room);
        }
        let id = SandboxId::from_bytes(self.new_id());
        if spec.name.is_empty()
            && self.state.sandboxes.by_name(&project, &names::from_id(id, 0)).is_some()
        {
            spec.name = names::long_from_id(id);
        }
        let id = id.to_vec();
        let spec = Some(spec);
        Ok(v1::CreateSandboxCommand { id, project, owner, spec, node_id })
    }

    /// Gives a new sandbox its own idle timeout, or else its project's.
    fn resolve_sleep(&self, project: &str, spec: &mut v1::SandboxSpec) {
        let own = spec.sleep.as_ref().and_then(|sleep| sleep.idle_s);
        let default = self.state.projects.by_name.get(project).map(|record| record.default_idle_s);
        // Clients set it from a folder's settings, so it must not cause a refusal during an upgrade.
        let idle_s = own.or(default).filter(|_| cluster_version(self.state) >= SLEEP);
        set_idle_s(spec, idle_s.unwrap_or(0));
        if spec.service.is_some() {
            spec.sleep = None;
        }
    }

    /// Returns the nodes that would copy a new sandbox's folder from a seed or from cached chunks.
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
