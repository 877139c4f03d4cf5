//! Measures the use of a sandbox that has an idle timeout, and tells the core when it is idle.
//!
//! The node counts streams and connections itself. Commands and CPU time come from the guest, which
//! can only keep its own sandbox awake with them, or let it sleep.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use towline_node_core::{Input, SleepTimer, UseSample};
use towline_proto::frame::FrameKind;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{Activity, ActivityOpen};

use super::{Guest, GuestSupervisor};
use crate::host::boottime;

/// Time after which a guest that does not answer counts as busy.
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle timer of one guest.
#[derive(Debug, Default)]
pub(super) struct Idleness {
    /// `None`: the sandbox has no idle timeout.
    watch: watch::Sender<Option<Watch>>,
    timer: Mutex<Option<SleepTimer>>,
}

#[derive(Debug, Clone, Copy)]
struct Watch {
    timeout: Duration,
    /// Whether the sandbox's processes can survive a sleep.
    can_hibernate: bool,
}

/// The finding that a sandbox is idle.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Idle {
    /// The sandbox's count of uses at that time.
    pub(crate) use_count: u64,
    /// Whether a stop would end a server that the next boot does not start.
    pub(crate) needs_memory: bool,
}

impl Guest {
    /// Restarts the idle timer. A timeout of zero stops it.
    pub(crate) fn watch_idle(&self, timeout: Duration, can_hibernate: bool) {
        let watch = if timeout.is_zero() { None } else { Some(Watch { timeout, can_hibernate }) };
        *self.idleness.timer.lock() = watch.map(|watch| SleepTimer::new(watch.timeout));
        self.idleness.watch.send_replace(watch);
    }

    /// Measures the sandbox now. Returns `None` unless it has been idle for its whole timeout.
    pub(crate) async fn idle(&self) -> Option<Idle> {
        let watch = (*self.idleness.watch.borrow())?;
        let use_count = self.access.use_count();
        let activity = if self.access.is_kept_awake() { None } else { self.activity().await };
        let needs_memory = activity.is_some_and(|activity| activity.servers_without_restart > 0);
        let sample = activity.map(|activity| UseSample {
            is_held: activity.commands > 0 || needs_memory && !watch.can_hibernate,
            uses: use_count,
            cpu: Duration::from_micros(activity.cpu_us),
        });
        let is_idle = self.idleness.timer.lock().as_mut()?.sample(boottime(), sample);
        is_idle.then_some(Idle { use_count, needs_memory })
    }

    async fn activity(&self) -> Option<Activity> {
        let answer = timeout(ACTIVITY_TIMEOUT, self.request(Kind::Activity(ActivityOpen {}))).await;
        answer.ok()?.filter(|frame| frame.is(FrameKind::Activity))?.decode().ok()
    }
}

impl GuestSupervisor {
    /// Tells the core whenever the sandbox becomes idle, or is used again.
    pub(super) async fn report_idleness(&self, guest: &Guest) -> ! {
        let mut restarts = guest.idleness.watch.subscribe();
        loop {
            tokio::select! {
                never = self.sample_until_restart(guest) => never,
                // `guest` holds the sender, so this cannot fail.
                _ = restarts.changed() => {}
            }
        }
    }

    async fn sample_until_restart(&self, guest: &Guest) -> ! {
        let timer = *guest.idleness.timer.lock();
        let Some(timer) = timer else { std::future::pending().await };
        let sandbox = self.sandbox;
        let run = self.run;
        let mut was_idle = false;
        loop {
            // The guest of a paused sandbox cannot answer.
            let is_idle = self.served.egress.is_running() && guest.idle().await.is_some();
            if std::mem::replace(&mut was_idle, is_idle) != is_idle {
                let _ = self.inputs.send(Input::Idle { sandbox, run, is_idle }).await;
            }
            sleep(timer.interval()).await;
        }
    }
}
