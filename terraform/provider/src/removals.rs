//! Refuses a plan that destroys an object which will still be in use.
//!
//! Terraform destroys an object's dependents first, so a refusal during the apply comes after the
//! damage. It plans one resource per call and shows a provider no whole plan. This module therefore
//! collects the calls of one plan, and fails the call that completes a conflict.

mod conflicts;
mod dependents;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::diagnostic::Result;
use crate::lifecycle::ResourceLifecycle;
use crate::value::Value;
use conflicts::{Cause, Fate, Key, Plan};
use dependents::Inventory;

/// A conflict is final when nothing has been refreshed or planned for this long. Terraform plans
/// resources that do not refer to each other in any order.
const QUIET_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The removals of one plan. Each plan has its own provider process.
#[derive(Default)]
pub(crate) struct Removals {
    plan: RefCell<Plan>,
    /// The resources of the state that have been refreshed, or planned to stay or to be replaced.
    existing: RefCell<BTreeMap<Key, Value>>,
    inventory: Inventory,
    last_call: Cell<Option<Instant>>,
    /// Only one call waits, because Terraform limits the number of concurrent calls.
    is_waiting: Cell<bool>,
}

impl Removals {
    /// Returns whether this is the plan of `destroy`, whose refresh ran in an earlier process.
    /// A plan with `-refresh=false` looks the same until it keeps or creates a resource.
    pub(crate) fn is_destroy(&self) -> bool {
        !self.plan.borrow().has_other_calls
    }

    fn note_other_call(&self) {
        self.last_call.set(Some(Instant::now()));
        self.plan.borrow_mut().has_other_calls = true;
    }

    pub(crate) fn note_existing(&self, kind: &'static str, state: &Value) {
        self.note_other_call();
        self.existing.borrow_mut().insert(Key::new(kind, state.text("id")), state.clone());
    }

    /// Records an ephemeral token that is revoked when the plan ends.
    pub(crate) fn note_temporary_token(&self, id: &str) {
        self.plan.borrow_mut().decide(Key::new(conflicts::TOKEN, id), Fate::Removed);
    }

    /// Checks a resource that is destroyed without a successor.
    pub(crate) async fn check_delete(
        &self,
        lifecycle: &ResourceLifecycle<'_>,
        prior: &Value,
    ) -> Result<()> {
        self.remove(lifecycle, prior, Cause::Removal).await
    }

    /// Checks a resource that is unchanged or updated, or that the attributes `replacing` replace.
    pub(crate) async fn check_change(
        &self,
        lifecycle: &ResourceLifecycle<'_>,
        prior: &Value,
        replacing: &[&str],
    ) -> Result<()> {
        self.note_existing(lifecycle.schema.name, prior);
        if replacing.is_empty() {
            self.plan
                .borrow_mut()
                .decide(Key::new(lifecycle.schema.name, prior.text("id")), Fate::Kept);
            return self.settle().await;
        }
        let cause = if replacing.contains(&"name") { Cause::Rename } else { Cause::Rebuild };
        self.remove(lifecycle, prior, cause).await
    }

    /// Checks a new resource. With the id of an existing one, it is a replacement that no attribute
    /// has caused: `-replace`, a taint or a new address.
    pub(crate) async fn check_create(
        &self,
        lifecycle: &ResourceLifecycle<'_>,
        id: &str,
    ) -> Result<()> {
        self.note_other_call();
        let prior = self.existing.borrow().get(&Key::new(lifecycle.schema.name, id)).cloned();
        match prior {
            Some(prior) if !id.is_empty() => {
                self.remove(lifecycle, &prior, Cause::Recreation).await
            }
            _ => Ok(()),
        }
    }

    async fn remove(
        &self,
        lifecycle: &ResourceLifecycle<'_>,
        prior: &Value,
        cause: Cause,
    ) -> Result<()> {
        let key = Key::new(lifecycle.schema.name, prior.text("id"));
        self.plan.borrow_mut().decide(key.clone(), Fate::Removed);
        if lifecycle.connection.checks_removals() {
            let op = lifecycle.begin("read", prior);
            let dependents = self.inventory.dependents(&op, &key, prior, cause).await?;
            self.plan.borrow_mut().remove(key, prior.text("name"), cause, dependents);
        }
        self.settle().await
    }

    /// Returns whether Terraform has made a call so recently that more may follow.
    fn is_busy(&self) -> bool {
        self.last_call.get().is_some_and(|call| call.elapsed() < QUIET_TIMEOUT)
    }

    /// Waits for the rest of the plan to resolve all conflicts, and fails with those that remain.
    async fn settle(&self) -> Result<()> {
        self.last_call.set(Some(Instant::now()));
        if self.is_waiting.replace(true) {
            return Ok(());
        }

        while self.plan.borrow().has_conflict() && self.is_busy() {
            sleep(POLL_INTERVAL).await;
        }
        self.is_waiting.set(false);
        self.plan.borrow_mut().take_conflicts().map_or(Ok(()), Err)
    }
}
