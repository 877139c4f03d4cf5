//! The placement of services, which run on their owner's node.

use towline_proto::v1;

use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::refusal::Refusal;
use crate::scheduler::Scheduler;
use crate::scheduler::placement::{Placement, obstacle, try_node};
use crate::state::workloads::sandboxes::node_id;

impl Scheduler<'_> {
    /// Places `user`'s new service on its owner's node.
    pub(super) fn place_service(
        &self,
        user: &str,
        service: &v1::ServiceSpec,
        want: &Requirements,
    ) -> Result<Placement, Refusal> {
        let owner = self.state.owner_for(service, user)?;
        let id = node_id(&owner.node_id)?;
        let node = self.state.nodes.get(id).and_then(|it| it.node.as_ref());
        let node = node.ok_or_else(|| Refusal::precondition("the owner's node is gone"))?;

        let want = Requirements { pool: node.pool.clone(), ..want.clone() };
        if let Some((_, placement)) = try_node(self.view(), id, &want) {
            return Ok(placement);
        }

        let why = obstacle(self.view(), id, &want, Resources::default());
        let why = why.map(|refusal| refusal.message).unwrap_or_default();
        Err(Refusal::no_capacity(format!("a service does not fit beside its owner on {why}")))
    }
}
