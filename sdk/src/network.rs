//! Reconnect delays that end early when the network comes back.
//!
//! A delay ends as soon as the kernel reports an address or route change, or any task in this
//! process connects to a node. This is only an optimisation: without notifications, each delay runs
//! to its end.

use std::net::{IpAddr, SocketAddr};
use std::sync::Once;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use towline_proto::backoff::Backoff;
use towline_system::Platform;
use towline_system::routes::RouteMonitor;

/// Debounce interval: an address and its routes are announced in separate messages.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of attempts that one call of [`race_on_change`] starts.
const ATTEMPTS_MAX: usize = 4;
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

static CHANGED: Notify = Notify::const_new();
static CONNECTED: Notify = Notify::const_new();

/// Waits for the next change of this machine's addresses or routes.
pub async fn changed() {
    static LISTENING: Once = Once::new();
    LISTENING.call_once(|| {
        let thread = std::thread::Builder::new().name("network".into());
        if let Err(error) =
            RouteMonitor::open().and_then(|monitor| thread.spawn(move || listen(&monitor)))
        {
            tracing::debug!(%error, "could not subscribe to network changes");
        }
    });
    CHANGED.notified().await;
}

/// Ends every pending [`pause`] in this process. Called after connecting to a node.
pub fn notify_connected() {
    CONNECTED.notify_waiters();
}

/// Sleeps for `max`, or until the network changes or a node is connected. The timer starts when
/// this function is called, not when the future is first polled.
pub fn pause(max: Duration) -> impl Future<Output = ()> {
    let waiting = timeout(max, async {
        tokio::select! {
            () = changed() => {}
            () = CONNECTED.notified() => {}
        }
    });
    async { waiting.await.unwrap_or_default() }
}

/// Runs `attempt`, and starts another one concurrently each time the network changes.
///
/// An attempt made before the change may have lost its packets and take seconds to time out.
/// Returns the first success, or the last error once all started attempts have failed.
pub async fn race_on_change<T, E, F>(attempt: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut attempts = FuturesUnordered::from_iter([attempt()]);
    let mut attempts_started = 1;
    loop {
        tokio::select! {
            Some(ended) = attempts.next() => {
                if ended.is_ok() || attempts.is_empty() {
                    return ended;
                }
            }
            () = changed(), if attempts_started < ATTEMPTS_MAX => {
                attempts.push(attempt());
                attempts_started += 1;
            }
        }
    }
}

/// Exponential backoff between connection attempts, starting at 50 ms.
#[derive(Debug)]
pub struct ReconnectBackoff {
    backoff: Backoff,
    max: Duration,
}

impl ReconnectBackoff {
    /// Creates a backoff whose delay is capped at `max`.
    pub fn up_to(max: Duration) -> Self {
        Self { backoff: Backoff::new(INITIAL_BACKOFF, max), max }
    }

    /// Restarts at the initial delay. Call this after a success.
    pub fn reset(&mut self) {
        self.backoff.reset();
    }

    /// Waits before the next attempt. The time since `began`, the start of the failed attempt,
    /// counts towards the delay.
    pub async fn after(&mut self, began: Instant) {
        pause(self.next_delay(began.elapsed())).await;
    }

    /// Returns the delay after an attempt that lasted `took`.
    ///
    /// An attempt that lasted as long as the cap resets the backoff. The first response after an
    /// outage may be that the node is not ready yet, and that should be retried quickly.
    fn next_delay(&mut self, took: Duration) -> Duration {
        let remaining = self.backoff.next_delay().saturating_sub(took);
        if took >= self.max {
            self.backoff.reset();
        }
        remaining.max(INITIAL_BACKOFF)
    }
}

/// Signals each burst of changes.
fn listen(monitor: &RouteMonitor) -> std::io::Result<()> {
    loop {
        monitor.wait()?;
        std::thread::sleep(DEBOUNCE_INTERVAL);
        monitor.drain()?;
        notify_changed();
    }
}

/// Acts as if the network had changed.
pub(crate) fn notify_changed() {
    CHANGED.notify_waiters();
}

/// Returns a clause for the error about an unreachable `HOST:PORT`, or an empty string.
///
/// macOS refuses connections to the local network without the user's permission. The refusal looks
/// like a missing route, and over UDP like silence.
pub(crate) fn privacy_advice(platform: Platform, endpoint: &str) -> &'static str {
    let may_be_local = match endpoint.parse::<SocketAddr>().map(|it| it.ip().to_canonical()) {
        Ok(IpAddr::V4(ip)) => ip.is_private() || ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => !ip.is_loopback(),
        Err(_) => !endpoint.starts_with("localhost:"),
    };
    if platform != Platform::MacOs || !may_be_local {
        return "";
    }
    " (on a local network, macOS must allow your terminal under System Settings > Privacy & \
     Security > Local Network)"
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use rustix::thread::UnshareFlags;

    use super::*;

    #[tokio::test]
    async fn a_network_change_starts_a_concurrent_attempt() {
        let made = Cell::new(0);
        let mut racing = Box::pin(race_on_change(|| async {
            match made.replace(made.get() + 1) {
                0 => std::future::pending().await,
                1 => Err("there is no route yet"),
                _ => Ok(()),
            }
        }));
        while (&mut racing).now_or_never().map(Result::unwrap).is_none() {
            CHANGED.notify_waiters();
        }
        assert_eq!(made.get(), 3);
        assert_eq!(race_on_change(|| async { Err::<(), _>("refused") }).await, Err("refused"));
    }

    #[test]
    fn backoff_grows_with_fast_failures_and_resets_after_a_timeout() {
        let mut backoff = ReconnectBackoff::up_to(Duration::from_millis(200));
        let took_ms = [0, 0, 0, 0, 5000, 0, 0];
        let waits = took_ms.map(|ms| backoff.next_delay(Duration::from_millis(ms)).as_millis());
        assert_eq!(waits, [50, 100, 200, 200, 50, 50, 100]);
    }

    #[test]
    fn only_macos_needs_permission_and_only_for_the_local_network() {
        for local in ["192.168.1.7:7400", "[fe80::1]:7400", "box.local:7400", "10.0.0.1:1"] {
            assert!(privacy_advice(Platform::MacOs, local).contains("Local Network"), "{local}");
            assert_eq!(privacy_advice(Platform::Linux, local), "");
        }
        for other in ["127.0.0.1:7400", "[::1]:7400", "localhost:7400", "203.0.113.9:7400"] {
            assert_eq!(privacy_advice(Platform::MacOs, other), "", "{other}");
        }
    }

    #[tokio::test]
    async fn a_new_connection_ends_pending_pauses() {
        let mut waiting = Box::pin(pause(Duration::from_secs(3600)));
        assert!((&mut waiting).now_or_never().is_none());
        notify_connected();
        assert!(waiting.now_or_never().is_some());
    }

    #[tokio::test]
    #[expect(
        unsafe_code,
        clippy::print_stderr,
        reason = "unshares the network namespace, or prints why the test is skipped"
    )]
    async fn a_new_address_ends_a_pause() {
        // SAFETY: only unsharing the descriptor table is unsafe, and `NEWNET` does not do that.
        if let Err(error) = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) } {
            return eprintln!("SKIPPED: no network namespace: {error}");
        }
        // Another test may have subscribed already, in the original namespace.
        let monitor = RouteMonitor::open().unwrap();
        std::thread::spawn(move || listen(&monitor));
        let mut waiting = Box::pin(pause(Duration::from_secs(3600)));
        assert!((&mut waiting).now_or_never().is_none());
        let add = ["address", "add", "192.0.2.1/24", "dev", "lo"];
        assert!(std::process::Command::new("ip").args(add).status().unwrap().success());
        timeout(Duration::from_secs(60), waiting).await.expect("the pause did not end");
    }
}
