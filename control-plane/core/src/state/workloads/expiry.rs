//! Sandbox timeouts: a sandbox is stopped `SandboxSpec.timeout_s` after each start.
//!
//! Timeouts use replicated time, so all members stop the same sandboxes at the same log entry. The
//! leader proposes an entry when the next timeout is due. A timeout deletes a sandbox only with
//! `remove_on_timeout`. Neither a pause nor a sleep for idleness suspends it, but any other sleep
//! does. Invariant: `expires_ms` is set exactly while `is_timed` holds.

use std::time::Duration;

use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Action;
use towline_proto::v1::{self, Desired, SleepTrigger};

use super::sandboxes::{Sandboxes, check_logged, no_sandbox};
use super::sleep::{is_paused_by_rule, trigger_of};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::{ApplyResult, Changes, State};

impl Sandboxes {
    /// Returns the next expiry, in replicated Unix milliseconds.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.by_expiry.first().map(|(at, _)| *at)
    }

    /// Restarts a sandbox's timeout at `now_ms`, or clears it if none applies.
    pub(in crate::state) fn reset_expiry(&mut self, id: SandboxId, now_ms: u64) {
        let Some(sandbox) = self.by_id.get_mut(&id).and_then(|record| record.sandbox.as_mut())
        else {
            return;
        };

        self.by_expiry.remove(&(sandbox.expires_ms, id));
        sandbox.expires_ms =
            if is_planted(Planted::TimeoutUncounted) { 0 } else { expiry(sandbox, now_ms) };
        if sandbox.expires_ms != 0 {
            self.by_expiry.insert((sandbox.expires_ms, id));
        }
    }
}

/// Returns the expiry of a sandbox whose timeout starts at `now_ms`, or 0 for none.
pub(in crate::state) fn expiry(sandbox: &v1::Sandbox, now_ms: u64) -> u64 {
    let timeout_s = sandbox.spec.as_ref().map_or(0, |spec| spec.timeout_s);
    if !is_timed(sandbox) {
        return 0;
    }
    now_ms.saturating_add(timeout_s.saturating_mul(1000))
}

/// Returns whether a sandbox has a timeout that is running.
pub(crate) fn is_timed(sandbox: &v1::Sandbox) -> bool {
    let runs = match trigger_of(sandbox) {
        // The user did not ask for a sleep for idleness, so the deadline that they set still applies.
        Some(trigger) => trigger == SleepTrigger::Idle,
        // The client that would remove such a sandbox may be gone, also while the sandbox is stopped.
        None if is_deleted_at_timeout(sandbox) => !sandbox.is_deleted(),
        None => sandbox.is_live(),
    };
    runs && sandbox.spec.as_ref().is_some_and(|spec| spec.timeout_s != 0)
}

/// Returns whether a sandbox's sleep suspends a timeout that would otherwise delete it.
pub(crate) fn is_spared_by_sleep(sandbox: &v1::Sandbox) -> bool {
    is_deleted_at_timeout(sandbox)
        && trigger_of(sandbox).is_some_and(|trigger| trigger != SleepTrigger::Idle)
}

fn is_deleted_at_timeout(sandbox: &v1::Sandbox) -> bool {
    sandbox.spec.as_ref().is_some_and(|spec| spec.remove_on_timeout)
        && sleep_at_timeout(sandbox).is_none()
}

fn sleep_at_timeout(sandbox: &v1::Sandbox) -> Option<v1::SleepOptions> {
    sandbox.spec.as_ref()?.sleep.as_ref()?.at_timeout
}

impl State {
    /// Stops, deletes or puts to sleep every sandbox whose timeout has passed.
    pub(in crate::state) fn stop_expired(&mut self, changes: &mut Changes) {
        if is_planted(Planted::ExpirySkipped) {
            return;
        }

        while let Some((at, id)) = self.sandboxes.by_expiry.first().copied() {
            if at > self.now_ms {
                return;
            }

            let record = self.sandboxes.get(id).and_then(|record| record.sandbox.as_ref());
            let timeout_s = record.and_then(|s| s.spec.as_ref()).map_or(0, |spec| spec.timeout_s);
            let timeout = humantime::format_duration(Duration::from_secs(timeout_s));
            let reason = format!("timeout {timeout}");

            if let Some(mut options) = record.and_then(sleep_at_timeout) {
                options.until_started |= record.is_some_and(is_paused_by_rule);
                self.fall_asleep(id, SleepTrigger::Timeout, options, changes);
            } else if record.is_some_and(is_deleted_at_timeout) {
                self.update_desired(id, Desired::Deleted, v1::Cause::Timeout, &reason, changes);
                self.lose_if_declared(id, changes);
            } else {
                self.update_desired(id, Desired::Stopped, v1::Cause::Timeout, &reason, changes);
            }

            // Stopping has removed the entry already. Removing it again guarantees that the loop
            // ends.
            self.sandboxes.by_expiry.remove(&(at, id));
        }
    }

    pub(in crate::state) fn set_expiry(
        &mut self,
        set: &v1::SetExpiryCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&set.id, &set.owner)?;
        check_logged(record, Action::Configure)?;
        let record = self.sandboxes.by_id.get_mut(&id).ok_or_else(|| no_sandbox(id))?;
        let sandbox = record.sandbox.get_or_insert_default();
        self.revision += 1;
        sandbox.revision = self.revision;
        sandbox.spec.get_or_insert_default().timeout_s = set.ttl_s;
        self.sandboxes.reset_expiry(id, self.now_ms);
        changes.sandboxes.insert(id);
        let record = self.sandboxes.get(id).ok_or_else(|| no_sandbox(id))?;
        Ok(ApplyResult::Sandbox(Box::new(self.view(record))))
    }
}
