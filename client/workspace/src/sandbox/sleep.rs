//! Messages about a sandbox's sleep, and changes to its idle timeout.

use towline_proto::v1::{self, Cause};
use towline_sdk::sandboxes::{name, reason};
use towline_sdk::{Client, ErrorKind, human, sleep};

use crate::error::Result;
use crate::frontend::Reporter;
use crate::state;

/// The file in a sandbox's state directory with the `memory_id` of the last loss that was reported.
const REPORTED: &str = "lost-memory";

/// Says that a running sandbox has woken without its processes, once for each sleep. `before` is its
/// record while it slept, if this process woke it. Returns whether it has woken in that way.
pub(super) fn report_lost_memory(
    before: Option<&v1::Sandbox>,
    running: &v1::Sandbox,
    reporter: &dyn Reporter,
) -> bool {
    let Some(cause) = lost_memory(before, running) else { return false };

    // Never create the directory: its existence shows that this machine knows the sandbox.
    let directory = state::directory(&running.id).ok().filter(|directory| directory.exists());
    let marker = directory.map(|directory| directory.join(REPORTED));
    let id = running.memory_id.to_string();
    let is_new = marker.is_some_and(|marker| {
        std::fs::read(&marker).ok().as_deref() != Some(id.as_bytes())
            && state::write(&marker, id.as_bytes()).is_ok()
    });

    if is_new || before.is_some() {
        let cause = if cause.is_empty() { cause } else { format!(": {cause}") };
        let name = name(running);
        reporter.note(format!("sandbox {name} woke without its processes{cause}"));
    }
    true
}

/// Returns why a sandbox has woken without its memory, if it has. The text may be empty.
fn lost_memory(before: Option<&v1::Sandbox>, running: &v1::Sandbox) -> Option<String> {
    if running.phase() != v1::Phase::Running {
        return None;
    }
    let observed = running.observed.as_ref()?;
    if observed.cause() == Cause::Sleep && running.memory_id != 0 {
        return Some(reason(running));
    }

    let before = before.filter(|before| before.is_down())?;
    if observed.start == "resumed" {
        return None;
    }

    // Without a `memory_id` the memory was discarded on request, and the node knows no reason.
    let has_failed = before.memory_id != 0 && !sleep::has_memory(before);
    Some(if has_failed { reason(before) } else { String::new() })
}

/// Changes the idle timeout of an existing sandbox. A cluster that refuses costs only a warning.
pub(crate) async fn set_idle(
    cluster: &Client,
    sandbox: &v1::Sandbox,
    idle_s: u64,
    reporter: &dyn Reporter,
) -> Result<()> {
    if sandbox.spec.as_ref().is_some_and(|spec| spec.idle_s() == idle_s) {
        return Ok(());
    }
    let name = name(sandbox);
    match cluster.set_idle_timeout(sandbox, idle_s).await {
        Ok(_) if idle_s == 0 => reporter.hint(format!("sandbox {name} no longer falls asleep")),
        Ok(_) => {
            let idle = human::timeout(idle_s);
            reporter.hint(format!("sandbox {name} now falls asleep after {idle} without use"));
        }
        Err(error) if matches!(error.kind(), ErrorKind::Refused(_)) && !error.is_retryable() => {
            reporter.warning(format!("the idle timeout has no effect on sandbox {name}: {error}"));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Warns about the settings of a new sandbox that an older cluster has dropped.
pub(crate) fn report_dropped(
    wanted: &v1::SandboxSpec,
    created: &v1::Sandbox,
    reporter: &dyn Reporter,
) {
    let Some(stored) = &created.spec else { return };
    let dropped = [
        ("the idle timeout", wanted.idle_s() != 0 && stored.idle_s() == 0),
        ("metadata", !wanted.metadata.is_empty() && stored.metadata.is_empty()),
    ];
    for (what, _) in dropped.iter().filter(|(_, is_dropped)| *is_dropped) {
        reporter.warning(format!("{what} has no effect: the cluster runs an older version"));
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::Phase;

    use super::*;

    fn record(phase: Phase, change: impl FnOnce(&mut v1::Observed)) -> v1::Sandbox {
        let mut observed = v1::Observed { phase: phase.into(), ..Default::default() };
        change(&mut observed);
        v1::Sandbox {
            observed: Some(observed),
            memory_id: 2,
            sleep: (phase != Phase::Running).then(Box::default),
            ..Default::default()
        }
    }

    #[test]
    fn memory_is_lost_only_if_the_sandbox_stopped_and_was_not_resumed() {
        let unsaved = record(Phase::Stopped, |observed| observed.reason = "no space".into());
        let saved = record(Phase::Stopped, |observed| observed.hibernated = true);
        let booted = record(Phase::Running, |observed| observed.start = "warm".into());
        let resumed = record(Phase::Running, |observed| observed.start = "resumed".into());
        let explained = record(Phase::Running, |observed| {
            observed.set_cause(Cause::Sleep);
            observed.reason = "another kernel".into();
        });
        assert_eq!(lost_memory(Some(&unsaved), &booted).unwrap(), "no space");
        assert_eq!(lost_memory(Some(&saved), &booted).unwrap(), "");
        assert_eq!(lost_memory(None, &explained).unwrap(), "another kernel");
        assert_eq!(lost_memory(Some(&saved), &resumed), None);
        assert_eq!(lost_memory(Some(&record(Phase::Paused, |_| {})), &booted), None);
        assert_eq!(lost_memory(None, &booted), None);
    }
}
