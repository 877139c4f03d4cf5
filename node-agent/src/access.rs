//! Each sandbox's rules, secrets and CA, as the control plane last sent them, and the counters
//! behind its limits.
//!
//! The rules are stored in the sandbox's directory, so they hold while the node is cut off. Secret
//! values stay in memory. A sandbox that has only ever had plain `public` or `none` stores nothing, like
//! one that an older node agent started. Any other sandbox without readable rules may reach nothing.

pub(crate) mod idle;
pub(crate) mod meter;
pub(crate) mod procfs;
mod record;
pub(crate) mod requests;
mod sandbox;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use towline_node_core::Assignment;
use towline_proto::ids::SandboxId;
use towline_proto::v1::SandboxAccess;

use crate::crashes;
use crate::store::Store;

pub(crate) use sandbox::{Access, Current, now_ms};

/// Time for which an access is kept without a sandbox. It arrives before the sandbox's record, which
/// may in turn wait for the removal of an earlier placement.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(60);

/// The access of this node's sandboxes.
#[derive(Debug)]
pub struct Accesses {
    store: Arc<Store>,
    sandboxes: Mutex<BTreeMap<SandboxId, Arc<Access>>>,
}

impl Accesses {
    /// Creates the registry for the sandboxes of this store.
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self { store, sandboxes: Mutex::default() })
    }

    /// Returns a sandbox's access, loading it on first use.
    pub(crate) fn of(self: &Arc<Self>, sandbox: SandboxId) -> Arc<Access> {
        let mut sandboxes = self.sandboxes.lock();
        let access = sandboxes.entry(sandbox).or_insert_with(|| {
            self.forget(sandbox);
            Access::load(sandbox, self.store.sandbox(sandbox))
        });
        Arc::clone(access)
    }

    /// Applies a directive. It is in force on return, and is stored in the background.
    pub(crate) async fn receive(self: &Arc<Self>, directive: SandboxAccess) {
        let Ok(sandbox) = SandboxId::try_from(&directive.sandbox_id[..]) else {
            return tracing::error!("access with an invalid sandbox id ignored");
        };

        let all = Arc::clone(self);
        let apply = crashes::spawn_blocking(move || {
            let access = all.of(sandbox);
            if access.apply(directive) {
                crashes::spawn_blocking(move || access.store_change());
            }
        });
        // The task fails only when the node agent stops.
        let _ = apply.await;
    }

    /// Notes a desired record, before which an older control plane sends no access.
    pub(crate) fn desired(self: &Arc<Self>, assignment: &Assignment) {
        self.of(assignment.sandbox).assume_of(assignment);
    }

    /// Drops a sandbox's access after [`ORPHAN_TIMEOUT`], unless the sandbox is on this node then.
    pub(crate) fn forget(self: &Arc<Self>, sandbox: SandboxId) {
        let all = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(ORPHAN_TIMEOUT).await;
                if all.upgrade().is_none_or(|all| all.drop_orphan(sandbox)) {
                    return;
                }
            }
        });
    }

    /// Returns false if it is too early to tell whether the sandbox will be on this node.
    fn drop_orphan(&self, sandbox: SandboxId) -> bool {
        let mut sandboxes = self.sandboxes.lock();
        if self.store.sandbox(sandbox).exists() {
            return true;
        }
        let is_old = sandboxes.get(&sandbox).is_none_or(|it| it.age() >= ORPHAN_TIMEOUT / 2);
        if is_old {
            sandboxes.remove(&sandbox);
        }
        is_old
    }
}

#[cfg(test)]
mod tests;

impl crate::feed::Owners for Arc<Accesses> {
    fn current(&self, sandbox: SandboxId) -> Option<String> {
        let access = self.sandboxes.lock().get(&sandbox).cloned()?;
        access.current().owner().map(str::to_owned)
    }

    fn stored(&self, sandbox: SandboxId) -> Option<(String, u64)> {
        let access = self.of(sandbox).offered().filter(|access| !access.owner.is_empty())?;
        Some((access.owner, access.revision))
    }
}
