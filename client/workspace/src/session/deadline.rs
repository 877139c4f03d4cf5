//! Limits how long `tow run --rm` continues its clean-up after a termination signal.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use towline_proto::signal::HUP;

/// The time for one step after SIGINT or SIGTERM, whose sender is waiting for `tow` to exit. The two
/// steps, the final sync and the removal, fit into the 10 seconds that `docker stop` allows.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for one step after SIGHUP. Nobody waits behind a closed terminal, and nobody would read
/// that a busy machine has left a sandbox behind.
const HANGUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Completes when a step of the clean-up must give up. `received` is the signal that has already
/// arrived, and `next_signal` waits for another.
pub(super) async fn cleanup_deadline(
    received: Option<i32>,
    mut next_signal: impl AsyncFnMut() -> i32,
) {
    let first = match received {
        Some(signal) => signal,
        None => next_signal().await,
    };
    if first == HUP {
        // A closed terminal sends SIGHUP twice, through the kernel and through the shell.
        let other_signal = async { while next_signal().await == HUP {} };
        if timeout(HANGUP_TIMEOUT, other_signal).await.is_err() {
            return;
        }
    }
    sleep(STOP_TIMEOUT).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep_until};
    use towline_proto::signal::{INT, TERM};

    use super::*;

    /// Returns the second at which the deadline passes, if signals arrive at the given seconds.
    async fn deadline(received: Option<i32>, later: &[(u64, i32)]) -> Option<u64> {
        let began = Instant::now();
        let mut later = later.iter();
        let next_signal = async || {
            let Some(&(second, signal)) = later.next() else { return std::future::pending().await };
            sleep_until(began + Duration::from_secs(second)).await;
            signal
        };
        let passed = timeout(Duration::from_secs(3600), cleanup_deadline(received, next_signal));
        passed.await.ok().map(|()| began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_signal_limits_the_cleanup() {
        assert_eq!(deadline(None, &[]).await, None);
        assert_eq!(deadline(Some(TERM), &[]).await, Some(4));
        assert_eq!(deadline(None, &[(100, INT)]).await, Some(104));
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_terminal_leaves_time_until_another_signal_arrives() {
        assert_eq!(deadline(Some(HUP), &[(1, HUP)]).await, Some(60));
        assert_eq!(deadline(None, &[(100, HUP)]).await, Some(160));
        assert_eq!(deadline(Some(HUP), &[(1, HUP), (10, TERM)]).await, Some(14));
    }
}
