//! The sandboxes and run sets that a user owns, and their transfer to another member.

use std::fmt;

use towline_proto::v1::{self, TokenRole, transfer::Object};

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, ErrorKind, Reason, Result, human};

/// A sandbox with its services, or a run set with its sandboxes.
#[derive(Debug, Clone, PartialEq)]
pub struct Holding {
    /// The project that it is in.
    pub project: String,
    /// Its name in that project.
    pub name: String,
    owner: String,
    object: Object,
}

impl Holding {
    /// Returns whether `name` selects it, as `NAME` or `PROJECT/NAME`.
    pub fn is_named(&self, name: &str) -> bool {
        name == self.name || name.rsplit_once('/') == Some((&self.project, &self.name))
    }
}

impl fmt::Display for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.object {
            Object::SandboxId(_) => "sandbox",
            Object::RunSetId(_) => "run set",
        };
        write!(f, "{kind} {}/{}", human::printable(&self.project), human::printable(&self.name))
    }
}

impl Admin {
    /// Lists what a user owns, in all projects.
    pub async fn holdings(&self, user: &str) -> Result<Vec<Holding>> {
        let sandboxes = self.list_sandboxes().await?.into_iter().filter_map(|sandbox| {
            let is_deleted = sandbox.is_deleted();
            let spec = sandbox.spec?;
            let is_part = spec.service.is_some() || !sandbox.run_set.is_empty();
            if is_deleted || is_part {
                return None;
            }
            Some(Holding {
                project: sandbox.project,
                name: spec.name,
                owner: sandbox.owner,
                object: Object::SandboxId(sandbox.id),
            })
        });

        let run_sets = match self.list_run_sets().await {
            // An older control plane has no run sets, and does not know the call.
            Err(error) if error.kind() == ErrorKind::Refused(Reason::InvalidArgument) => Vec::new(),
            listed => listed?,
        };
        let run_sets = run_sets.into_iter().map(|set| Holding {
            project: set.project,
            name: set.spec.unwrap_or_default().name,
            owner: set.owner,
            object: Object::RunSetId(set.id),
        });

        Ok(sandboxes.chain(run_sets).filter(|holding| holding.owner == user).collect())
    }

    /// Lists what a user cannot use as a member of `project`. An operator can use everything.
    pub async fn left_behind(&self, user: &str, project: &str) -> Result<Vec<Holding>> {
        let record = self.get::<v1::UserSpec>(user).await?;
        if record.is_some_and(|user| user.status.role() == TokenRole::Operator) {
            return Ok(Vec::new());
        }
        let mut holdings = self.holdings(user).await?;
        holdings.retain(|holding| holding.project != project);
        Ok(holdings)
    }

    /// Gives a holding to another member of its project, unless its owner has changed since it was
    /// listed.
    pub async fn transfer(&self, holding: &Holding, to: &str) -> Result<()> {
        let transfer = v1::Transfer {
            object: Some(holding.object.clone()),
            from: holding.owner.clone(),
            to: to.to_owned(),
        };
        let request =
            v1::TransferOwnershipRequest { idempotency_key: new_key(), transfer: Some(transfer) };
        call!(self.control_plane(), transfer_ownership, request).await.map(drop)
    }
}
