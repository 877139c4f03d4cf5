//! Puts a project's quota and ceiling back if the apply that destroyed them cannot destroy the project.
//!
//! The plan refuses such an apply, but a user can join the project after the plan.

use std::cell::RefCell;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::diagnostic::Diagnostic;
use crate::lifecycle::ResourceLifecycle;
use crate::operation::Operation;
use crate::resources::Resource;
use crate::value::Value;

const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The quotas and ceilings that this apply has destroyed.
#[derive(Default)]
pub(crate) struct LiftedLimits(RefCell<Vec<(&'static dyn Resource, Value)>>);

impl LiftedLimits {
    /// Follows an attempt to delete a resource. Returns a diagnostic for each limit that it restores.
    pub(crate) async fn after_delete(
        &self,
        lifecycle: &ResourceLifecycle<'_>,
        prior: &Value,
        is_deleted: bool,
    ) -> Vec<Diagnostic> {
        let mut diagnostics = Vec::new();
        match lifecycle.schema.name {
            "towline_quota" | "towline_ceiling" if is_deleted => {
                self.0.borrow_mut().push((lifecycle.resource, prior.clone()));
            }
            "towline_project" if !is_deleted => {
                let mut lifted = self.0.borrow().clone();
                lifted.retain(|(_, limit)| limit.get("project") == prior.get("name"));
                for (resource, limit) in lifted {
                    diagnostics.push(restore(lifecycle, resource, &limit).await);
                }
            }
            _ => {}
        }
        diagnostics
    }
}

async fn restore(
    lifecycle: &ResourceLifecycle<'_>,
    resource: &dyn Resource,
    limit: &Value,
) -> Diagnostic {
    let never = CancellationToken::new();
    let op = Operation::new(lifecycle.connection, &never, "create", RESTORE_TIMEOUT);
    let what = format!("The `{}` of `{}`", resource.schema().name, limit.text("project"));
    match resource.create(&op, limit, limit).await {
        Ok(_) => Diagnostic::warning("Limit restored", format!("{what} is in force again.")).hint(
            "It is no longer in the state, and is deleted with the project. To keep the project, \
             import its quota and its ceiling.",
        ),
        Err(error) => error.hint(&format!("{what} was destroyed, and could not be restored.")),
    }
}
