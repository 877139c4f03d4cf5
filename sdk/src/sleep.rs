//! Putting sandboxes to sleep, and waking them.
//!
//! A sleeping sandbox is a stopped or paused one that starts again when it is used. Commands, copies
//! and other streams of a [`Transport`](crate::transport::Transport) wake it by themselves.

use std::time::Duration;

use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};
use towline_proto::backoff::Backoff;
use towline_proto::lifecycle::{Lifecycle, Memory};
use towline_proto::limits::{IDLE_MAX, IDLE_MIN};
use towline_proto::v1::{self};

use crate::sandboxes::id_selector;
use crate::session::new_key;
use crate::{Client, Progress, Result, config};

/// Timeout for starting a watch. Later records arrive only on changes.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Delays before restarting the watch of a sleeping sandbox.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Calls a method that an older control plane lacks.
macro_rules! call_sleep {
    ($client:expr, $method:ident, $request:expr) => {{
        let request = $request;
        $client.call(move |mut rpc| {
            let request = request.clone();
            async move { rpc.$method(request).await.map_err(explain_unimplemented) }
        })
    }};
}

fn explain_unimplemented(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(
            "this cluster's version has no sleep: upgrade its control plane, which for the embedded \
             cluster takes only `tow down`",
        ),
        _ => status,
    }
}

/// Returns whether a sandbox has finished falling asleep.
pub fn is_asleep(sandbox: &v1::Sandbox) -> bool {
    sandbox.sleeping_memory().is_some()
}

/// Returns whether a sandbox is asleep, and its processes will continue when it wakes.
pub fn has_memory(sandbox: &v1::Sandbox) -> bool {
    matches!(sandbox.sleeping_memory(), Some(Memory::Saved | Memory::Frozen))
}

/// Returns whether a sandbox is on its way to running on its own disk, as it is after a wake.
pub fn is_starting(sandbox: &v1::Sandbox) -> bool {
    let is_pending = match sandbox.lifecycle() {
        Lifecycle::Starting | Lifecycle::Resuming => sandbox.desired() == v1::Desired::Running,
        // The node may still act on an earlier request, such as a sleep that was withdrawn.
        Lifecycle::Running => !sandbox.is_acknowledged(),
        _ => false,
    };
    is_pending && !sandbox.awaits_disk()
}

/// Parses an idle timeout into seconds: a duration such as `10m`, or `off`, `never` or `0`.
pub fn parse_idle(text: &str) -> Result<u64, String> {
    crate::interval::parse(text, IDLE_MIN..=IDLE_MAX)
}

/// Sets the idle timeout of a new sandbox. 0 disables it, whatever the project's default is.
///
/// An older cluster ignores it, which [`v1::SandboxSpec::idle_s`] of the new record shows.
pub fn set_idle(spec: &mut v1::SandboxSpec, idle_s: u64) {
    spec.sleep.get_or_insert_default().idle_s = Some(idle_s);
}

impl Client {
    /// Requests that a running sandbox sleeps now. [`Self::wait_asleep`] waits for that.
    pub async fn sleep_sandbox(
        &self,
        sandbox: &v1::Sandbox,
        options: v1::SleepOptions,
    ) -> Result<v1::Sandbox> {
        let id = sandbox.id.clone();
        let request =
            v1::SleepSandboxRequest { idempotency_key: new_key(), id, options: Some(options) };
        call_sleep!(self, sleep_sandbox, request).await
    }

    /// Requests that a sleeping sandbox runs. Unlike a start, this needs only the right to run
    /// commands, and fails for a sandbox that was stopped or paused.
    pub async fn wake_sandbox(&self, sandbox: &v1::Sandbox) -> Result<v1::Sandbox> {
        let request = v1::WakeSandboxRequest { idempotency_key: new_key(), id: sandbox.id.clone() };
        call_sleep!(self, wake_sandbox, request).await
    }

    /// Wakes a sandbox that [wakes on use](v1::Sandbox::wakes_on_use), after any move, and waits until
    /// it runs. Any other sandbox is returned as it is.
    pub async fn ensure_awake(
        &self,
        sandbox: &v1::Sandbox,
        progress: &impl Progress,
    ) -> Result<v1::Sandbox> {
        if !sandbox.wakes_on_use() || sandbox.is_deleted() {
            return Ok(sandbox.clone());
        }
        if sandbox.relocation().is_some() {
            // A move that fails leaves the sandbox where it was, and the wake reports anything else.
            let _ = self.wait_relocated(sandbox, progress).await;
        }
        let waking = Box::new(self.wake_sandbox(sandbox).await?);
        self.wait_running(&waking, progress).await
    }

    /// Waits, without waking it, for as long as a sandbox sleeps and its record meets `condition`.
    /// Returns whether that was ever so. The wait also ends if this client may no longer watch it.
    pub async fn outlast_sleep(&self, id: &[u8], condition: impl Fn(&v1::Sandbox) -> bool) -> bool {
        let mut was_asleep = false;
        let mut backoff = WATCH_BACKOFF;
        loop {
            match timeout(WATCH_TIMEOUT, self.session().watch(id_selector(id))).await {
                Ok(Ok(mut changes)) => {
                    while let Some(Ok(now)) = changes.next().await {
                        if now.sleep.is_none() || now.is_deleted() || !condition(&now) {
                            return was_asleep;
                        }
                        was_asleep = true;
                        backoff.reset();
                    }
                }
                Ok(Err(error)) if !error.may_retry() => return was_asleep,
                Ok(Err(_)) | Err(_) => {}
            }

            if !was_asleep || config::is_down(self.context()) {
                return was_asleep;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Makes a sandbox fall asleep after `idle_s` seconds without use. 0 disables that.
    pub async fn set_idle_timeout(
        &self,
        sandbox: &v1::Sandbox,
        idle_s: u64,
    ) -> Result<v1::Sandbox> {
        let id = sandbox.id.clone();
        let request = v1::SetIdleTimeoutRequest { idempotency_key: new_key(), id, idle_s };
        call_sleep!(self, set_idle_timeout, request).await
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Desired, Phase};

    use super::*;

    fn record(desired: Desired, phase: Phase, reported: u64) -> v1::Sandbox {
        let observed =
            v1::Observed { phase: phase.into(), generation: reported, ..Default::default() };
        v1::Sandbox {
            desired: desired.into(),
            generation: 2,
            observed: Some(observed),
            ..Default::default()
        }
    }

    #[test]
    fn memory_is_kept_by_a_pause_or_by_an_image_that_may_be_resumed() {
        let kept = |desired, phase, hibernated, memory_id| {
            let mut sandbox = v1::Sandbox { memory_id, ..record(desired, phase, 2) };
            sandbox.observed.get_or_insert_default().hibernated = hibernated;
            assert!(!is_asleep(&sandbox) && !has_memory(&sandbox));
            sandbox.sleep = Some(Box::default());
            is_asleep(&sandbox).then(|| has_memory(&sandbox))
        };
        assert_eq!(kept(Desired::Paused, Phase::Paused, false, 0), Some(true));
        assert_eq!(kept(Desired::Stopped, Phase::Stopped, true, 2), Some(true));
        assert_eq!(kept(Desired::Stopped, Phase::Stopped, true, 0), Some(false), "it was resized");
        assert_eq!(kept(Desired::Stopped, Phase::Stopped, false, 2), Some(false));
        assert_eq!(kept(Desired::Stopped, Phase::Stopping, false, 2), None);
        assert_eq!(kept(Desired::Deleted, Phase::Stopped, true, 2), None);
    }

    #[test]
    fn only_a_sandbox_that_will_run_is_starting() {
        for phase in [Phase::Stopping, Phase::Stopped, Phase::Paused, Phase::Running] {
            assert!(is_starting(&record(Desired::Running, phase, 1)), "{phase:?}");
            assert!(!is_starting(&record(Desired::Running, phase, 2)), "{phase:?}");
            assert!(!is_starting(&record(Desired::Stopped, phase, 1)), "{phase:?}");
        }
        assert!(is_starting(&record(Desired::Running, Phase::Booting, 2)));
        assert!(!is_starting(&record(Desired::Running, Phase::Unknown, 1)));
    }

    #[test]
    fn an_idle_timeout_has_limits() {
        let parsed = ["off", "never", "0", "2s", "90", "10m", "30d"].map(parse_idle);
        assert_eq!(parsed, [0, 0, 0, 2, 90, 600, 2_592_000].map(Ok));
        for text in ["", "1s", "31d", "-5", "on"] {
            assert!(parse_idle(text).unwrap_err().contains("from 2s to 30days"), "{text}");
        }
        assert_eq!(parse_idle("2H"), Ok(7200));
        assert!(parse_idle("10M").unwrap_err().contains("ambiguous"));
    }
}
