//! The wall clock, and waits for a condition that announces itself in no other way.

use std::time::{Duration, Instant, SystemTime};

/// Returns the time since 1970, or zero if the clock is before that.
pub fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The pauses between the checks of a condition, up to a deadline.
///
/// ```
/// # use std::time::Duration;
/// # let is_ready = || true;
/// let poll = towline_system::time::Poll::new(Duration::from_secs(5), Duration::from_millis(10));
/// while !is_ready() {
///     if !poll.pause() {
///         return Err("it did not become ready");
///     }
/// }
/// # Ok(())
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Poll {
    deadline: Instant,
    interval: Duration,
}

impl Poll {
    /// Begins a wait of at most `timeout`, with a check after each `interval`.
    pub fn new(timeout: Duration, interval: Duration) -> Self {
        Self { deadline: Instant::now() + timeout, interval }
    }

    /// Returns the pause before the next check. The last one ends at the deadline, so that a condition
    /// that becomes true in time is always seen.
    fn next_pause(&self) -> Option<Duration> {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() { None } else { Some(remaining.min(self.interval)) }
    }

    /// Blocks until the next check is due. Returns false instead once the deadline has passed.
    pub fn pause(&self) -> bool {
        let Some(pause) = self.next_pause() else { return false };
        std::thread::sleep(pause);
        true
    }

    /// Like [`Self::pause`], with the `sleep` of an async runtime.
    pub async fn pause_with<F: Future>(&self, sleep: impl FnOnce(Duration) -> F) -> bool {
        let Some(pause) = self.next_pause() else { return false };
        sleep(pause).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_pause_ends_at_the_deadline() {
        let poll = Poll::new(Duration::from_millis(20), Duration::from_secs(3600));
        assert!(poll.next_pause().is_none_or(|pause| pause <= Duration::from_millis(20)));
        while poll.pause() {}
        assert!(Instant::now() >= poll.deadline);
    }
}
