//! The checks of work that enters the queue.

use towline_proto::ids::RunSetId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, NodeFeature, Priority, QueueObstacle, image_ref::Source};

use super::reservation::least_usage;
use crate::capacity::gpus::is_offered;
use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::refusal::Refusal;
use crate::scheduler::create::Checked;
use crate::scheduler::placement::takes_on;
use crate::scheduler::{Queries, Scheduler, pool_size};
use crate::state::State;
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::run_sets::lanes::rank_of;

/// Refuses a priority above the project's limit. If the limit is below the default, a spec without a
/// priority gets the limit.
pub(crate) fn limit_priority(
    state: &State,
    project: &str,
    spec: &mut v1::SandboxSpec,
) -> Result<(), Refusal> {
    let record = state.projects.by_name.get(project);
    let limit = record.map_or(Priority::Unspecified, v1::ProjectRecord::max_priority);
    if rank_of(spec.priority()) <= rank_of(limit) {
        return Ok(());
    }
    if spec.priority() == Priority::Unspecified {
        spec.set_priority(limit);
        return Ok(());
    }

    let name = if limit == Priority::Low { "low" } else { "normal" };
    Err(Refusal::forbidden(format!(
        "the highest priority of project `{project}` is `{name}`: use that, or ask an operator to \
         raise the project's limit"
    )))
}

impl Scheduler<'_> {
    /// Checks a submitted job, and completes its spec. Returns its project.
    pub(crate) fn admit_job(
        &mut self,
        owner: &str,
        is_operator: bool,
        job: &mut v1::RunSetSpec,
    ) -> Result<String, Refusal> {
        let requested = job.sandbox.take().ok_or_else(|| {
            Refusal::invalid("a job needs the spec of its sandbox: set `sandbox`")
        })?;
        if job.timeout_s == 0 {
            job.timeout_s = requested.timeout_s;
        }

        let project = self.state.project_of_new(owner, &requested).to_owned();
        let mut spec = spec_of_job(*requested, &job.name, &project)?;
        limit_priority(self.state, &project, &mut spec)?;
        self.policy_checks.limit_default_memory(self.state, owner, &mut spec);
        self.policy_checks.fill_pool_and_isolation(self.state, &project, &mut spec)?;

        // An image that the project has only uploaded has no name to be resolved by. An operator may use
        // any digest.
        let uploaded = match spec.image.as_ref().and_then(|image| image.source.as_ref()) {
            Some(Source::Oci(digest)) if digest.starts_with("sha256:") => {
                if !is_operator {
                    self.state.images.check_named_or_uploaded(&project, digest)?;
                }
                Some(digest.clone())
            }
            _ => None,
        };

        let checked = self.check_job(owner, &mut spec.clone(), uploaded.as_deref())?;
        self.state.check_queue_has_room(&project)?;
        self.queries().check_can_ever_start(&project, &checked.want)?;

        job.image_digest = checked.image_digest;
        job.sandbox = Some(Box::new(spec));
        Ok(project)
    }

    /// Like [`Self::check_new`], for the sandbox of a job.
    pub(in crate::scheduler) fn check_job(
        &mut self,
        owner: &str,
        spec: &mut v1::SandboxSpec,
        pinned_image: Option<&str>,
    ) -> Result<Checked, Refusal> {
        let mut checked = self.check_new(owner, spec, pinned_image)?;
        checked.want.features.extend([NodeFeature::Jobs, NodeFeature::SubmittedJobs]);

        // Only the controller stops a job's sandbox, whatever the project's idle timeout.
        spec.sleep = None;
        Ok(checked)
    }
}

/// Returns the spec of a job's sandbox. Only the controller stops, removes or replaces it.
fn spec_of_job(
    requested: v1::SandboxSpec,
    name: &str,
    project: &str,
) -> Result<v1::SandboxSpec, Refusal> {
    let source = requested.image.as_ref().and_then(|image| image.source.as_ref());
    if matches!(source, Some(Source::Local(_))) {
        let message = "a job cannot use the local image, because it would depend on this machine: use \
                       a named image";
        return Err(Refusal::invalid(message).with_remedy(Remedy::UseNamedImage));
    }
    if requested.service.is_some() {
        return Err(Refusal::invalid("a job cannot be a service: create the service separately"));
    }
    if requested.storage.as_ref().is_some_and(|storage| !storage.arriving_move_id.is_empty()) {
        return Err(Refusal::invalid("a sandbox from another cluster cannot be a job: create it"));
    }

    Ok(v1::SandboxSpec {
        name: name.to_owned(),
        // The job stays in this project, even if its owner moves to another while it waits.
        project: project.to_owned(),
        timeout_s: 0,
        gpu_idle_s: 0,
        sleep: None,
        remove_on_timeout: false,
        remove_if_abandoned: false,
        initial_upload: false,
        on_node_loss: v1::OnNodeLoss::Wait.into(),
        ..requested
    })
}

impl Queries<'_> {
    /// Refuses a job that no wait would help.
    fn check_can_ever_start(&self, project: &str, want: &Requirements) -> Result<(), Refusal> {
        self.check_within_whole_quota(project, least_usage(want, 1)).map_err(never)?;

        match self.is_too_large_for_pool(want) {
            Some(false) => Ok(()),
            // The size of the nodes of an empty pool is not known yet.
            None if self.can_grow(&want.pool) => Ok(()),
            Some(true) | None => Err(never(self.unschedulable(want))),
        }
    }

    /// Refuses work that would exceed its project's quota even if the project ran nothing else.
    pub(super) fn check_within_whole_quota(
        &self,
        project: &str,
        needed: Usage,
    ) -> Result<(), Refusal> {
        let quota = self.state.projects.by_name.get(project).and_then(|record| record.quota);
        if quota.is_some_and(|quota| exceeds(needed.into(), quota)) {
            return self.state.within_quota(project, needed);
        }
        Ok(())
    }

    /// Returns whether no node of its pool could run a sandbox even if it were empty and ready, or `None`
    /// if the pool has no node.
    fn is_too_large_for_pool(&self, want: &Requirements) -> Option<bool> {
        let mut nodes = self.state.pool_nodes(&want.pool).peekable();
        nodes.peek()?;

        let mut ready = nodes.filter_map(|(_, node)| pool_size::template(std::iter::once(node)));
        Some(!ready.any(|node| takes_on(self.view(), &node, Resources::default(), want).is_some()))
    }

    /// Returns the refusal for a waiting job that has made an empty pool grow, and has turned out to be
    /// too large for the pool's machines.
    pub(in crate::scheduler) fn outgrows_new_nodes(&self, id: RunSetId) -> Option<Refusal> {
        let queue = &self.soft.queue;
        let want = &queue.prepared.get(&id)?.waiting.as_ref().ok()?.want;
        let lacks_node = queue.obstacles.get(&id) == Some(&QueueObstacle::Node);

        // A GPU that has failed may be repaired, or its node replaced.
        let mut gpus = self.state.pool_nodes(&want.pool).flat_map(|(_, node)| &node.gpus);
        if lacks_node
            && self.can_grow(&want.pool)
            && gpus.all(is_offered)
            && self.is_too_large_for_pool(want)?
        {
            return Some(self.unschedulable(want));
        }
        None
    }

    pub(super) fn can_grow(&self, pool: &str) -> bool {
        self.state.pools.spec(pool).is_some_and(|spec| spec.max_size.is_some_and(|max| max > 0))
    }
}

fn exceeds(needed: v1::Amounts, quota: v1::Amounts) -> bool {
    let pairs = [
        (needed.sandboxes, quota.sandboxes),
        (needed.cpus, quota.cpus),
        (needed.memory_mib, quota.memory_mib),
        (needed.disk_mib, quota.disk_mib),
        (needed.gpus_milli, quota.gpus_milli),
    ];
    pairs.into_iter().any(|(needed, limit)| limit.is_some() && needed > limit)
}

fn never(refusal: Refusal) -> Refusal {
    Refusal { message: format!("the job could never start: {refusal}"), ..refusal }
}
