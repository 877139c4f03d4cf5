//! How long a session keeps trying after each kind of failure.

use crate::session::{ATTEMPTS, BACKOFF};
use std::time::Duration;
use tokio::time::Instant;
use towline_sdk::human;

/// A stream that lasted this long resets the backoff.
const STABLE_STREAM_AGE: Duration = Duration::from_secs(10);
/// Time for which an unreachable sandbox is retried without a pending request. It equals the time
/// that a foreground command waits.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(12 * 60 * 60);
/// Shorter outages are not reported.
const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(60);

/// The retry state of a failing stream.
pub(super) struct RetryState {
    pub(super) times: u32,
    /// The time of the sandbox's last response.
    pub(super) last_response: Instant,
    /// The start of the current run of failures from a responding peer, and its timeout.
    pub(super) failing: Option<(Instant, Duration)>,
}

impl Default for RetryState {
    fn default() -> Self {
        Self { times: 0, last_response: Instant::now(), failing: None }
    }
}

impl RetryState {
    /// Records that the sandbox responded on a stream that lasted this long.
    pub(super) fn answered(&mut self, stream_age: Duration) {
        if stream_age > STABLE_STREAM_AGE {
            *self = Self::default();
        } else {
            self.last_response = Instant::now();
        }
    }

    /// Returns whether to retry without a pending request. `timeout` is the timeout if the peer
    /// responded.
    pub(super) fn should_retry(&mut self, now: Instant, timeout: Option<Duration>) -> bool {
        // A different kind of failure starts its own timeout.
        let before = self.failing.filter(|(_, before)| Some(*before) == timeout);
        self.failing = timeout.map(|timeout| before.unwrap_or((now, timeout)));
        let (since, max) = self.failing.unwrap_or((self.last_response, UNREACHABLE_TIMEOUT));
        now.duration_since(since) < max
    }

    /// Counts a failure and returns the backoff.
    pub(super) fn next_backoff(&mut self) -> Duration {
        let pause = BACKOFF.0.saturating_mul(1 << self.times.min(8)).min(BACKOFF.1);
        self.times += 1;
        pause
    }

    /// Returns the duration of the outage, if it is long enough to report.
    pub(super) fn outage(&self) -> Option<String> {
        let outage = self.last_response.elapsed();
        if outage >= OUTAGE_REPORT_DELAY { Some(human::duration(outage)) } else { None }
    }

    /// Returns the progress message for pending requests.
    pub(super) fn text(&self) -> String {
        let what = match self.outage() {
            Some(outage) => format!("the sandbox has not been reached for {outage}"),
            None => "the stream broke".to_owned(),
        };
        format!("{what}, trying again ({} of {ATTEMPTS})", self.times.clamp(1, ATTEMPTS))
    }
}
