//! Fails a sandbox that keeps crashing the node agent, before anything else is done for it.
//!
//! The result is an ordinary `failed` record: the disk stays, the owner sees the reason and may remove
//! or start the sandbox, and the control plane does not move it to another node.

use towline_node_core::{Record, Rest};
use towline_proto::v1::OnNodeLoss;

use super::EffectExecutor;
use crate::error::chain;

/// Crashes after which a sandbox is quarantined.
const CRASHES_MAX: u32 = 2;
/// The limit with `--on-node-loss replace`: during a second restart the node's lease could expire,
/// and the sandbox would then crash the next node.
const CRASHES_MAX_REPLACED: u32 = 1;

impl EffectExecutor {
    /// Counts a crash of the previous node agent against a sandbox, and quarantines it at the limit.
    pub(crate) async fn count_crash(&self, record: &mut Record) {
        let sandbox = record.assignment.sandbox;
        let dir = self.store.sandbox(sandbox);
        let limit = match record.assignment.spec.on_node_loss() {
            OnNodeLoss::Replace | OnNodeLoss::Restore => CRASHES_MAX_REPLACED,
            OnNodeLoss::Unspecified | OnNodeLoss::Wait => CRASHES_MAX,
        };

        // If the count cannot be stored, quarantine at once to avoid a crash loop.
        let crashes = dir.count_crash().unwrap_or(limit);
        tracing::error!(%sandbox, crashes, "the node agent crashed while working for this sandbox");
        if crashes < limit {
            return;
        }

        if let Err(error) = self.end_vm(sandbox).await {
            let reason = chain(&error);
            tracing::error!(%sandbox, reason, "not quarantined: its vm could not be ended");
            return;
        }

        let reason = "quarantined because it crashed the node agent; its disk is kept. Tell the \
                      node's operator, then remove it (`tow rm`) or try again (`tow start`)";
        record.rest = Some(Rest::Failed { reason: reason.into() });
        tracing::error!(%sandbox, owner = record.assignment.owner, "sandbox quarantined");
        if let Err(error) = dir.set_record(record) {
            tracing::error!(%sandbox, reason = chain(&error), "could not write the record");
        }
    }
}
