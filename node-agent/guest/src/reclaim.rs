//! Returns to the host what a microVM no longer uses: the blocks of deleted files, free memory, and
//! the caches of a workload that has long been idle.

pub(crate) mod balloon;
pub(crate) mod trim;

use std::fs;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::activity;
use crate::configure::blocking;
use crate::exec::ExecTable;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A workload is idle if it uses less CPU time than this between two checks.
const IDLE_CPU: Duration = Duration::from_millis(200);
/// The number of idle checks after which the caches are dropped. They are kept for five minutes,
/// because a developer's next build often follows within that time.
const CACHE_IDLE_CHECKS: u32 = 30;

/// The work that a check calls for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Nothing,
    Trim,
    DropCaches,
}

/// Counts the consecutive checks in which the workload was idle.
#[derive(Debug, Default)]
struct Idleness {
    cpu: Duration,
    checks: u32,
}

impl Idleness {
    /// Takes the workload's total CPU time.
    fn check(&mut self, cpu: Duration) -> Action {
        let used = cpu.saturating_sub(std::mem::replace(&mut self.cpu, cpu));
        self.checks = if used < IDLE_CPU { self.checks.saturating_add(1) } else { 0 };
        match self.checks {
            0 => Action::Nothing,
            CACHE_IDLE_CHECKS => Action::DropCaches,
            _ => Action::Trim,
        }
    }
}

/// Runs for the life of a guest that has its own kernel.
pub(crate) async fn run(execs: Arc<ExecTable>) {
    trim::begin().await;
    let mut idleness = Idleness::default();
    let mut has_failed = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let cpu = Duration::from_micros(activity::cpu_us(&execs).unwrap_or(0));
        if let Err(error) = perform(idleness.check(cpu)).await
            && !std::mem::replace(&mut has_failed, true)
        {
            crate::agent::log(&format!("cannot return memory to the host: {error}"));
        }
    }
}

async fn perform(action: Action) -> io::Result<()> {
    if action != Action::Nothing {
        trim::if_due().await;
    }
    let is_reporting = blocking(balloon::attach).await?;
    if is_reporting && action == Action::DropCaches {
        blocking(drop_caches).await?;
    }
    Ok(())
}

/// Frees the clean caches, and joins the free pages, because only large runs of them are reported.
fn drop_caches() -> io::Result<()> {
    fs::write("/proc/sys/vm/drop_caches", "3")?;
    fs::write("/proc/sys/vm/compact_memory", "1")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn caches_are_dropped_once_in_each_long_pause(pauses in prop::collection::vec(0..90_u32, 1..6)) {
            let mut idleness = Idleness::default();
            let mut cpu = Duration::ZERO;
            for pause in pauses {
                cpu += IDLE_CPU;
                prop_assert_eq!(idleness.check(cpu), Action::Nothing);
                let mut drops = Vec::new();
                for check in 1..=pause {
                    cpu += IDLE_CPU / 2;
                    let action = idleness.check(cpu);
                    prop_assert_ne!(action, Action::Nothing);
                    drops.extend((action == Action::DropCaches).then_some(check));
                }
                let expected = (pause >= CACHE_IDLE_CHECKS).then_some(CACHE_IDLE_CHECKS);
                prop_assert_eq!(drops, Vec::from_iter(expected));
            }
        }
    }
}
