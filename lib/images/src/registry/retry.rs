//! Retry backoff and timeouts for pulls and pushes.

use std::time::Duration;

use towline_proto::backoff::Backoff;

/// Retry limits and timeouts of one pull or push.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    /// Maximum number of consecutive attempts at a request that fail without progress.
    pub tries: u32,
    /// Backoff after the first failed attempt. It doubles after each further failure.
    pub first_pause: Duration,
    /// Maximum backoff, and the longest `Retry-After` that is honoured.
    pub longest_pause: Duration,
    /// Connection timeout.
    pub connect: Duration,
    /// Timeout between two reads of a response body.
    pub read: Duration,
    /// Timeout for a whole response that is a document or a token.
    pub document: Duration,
    /// Period in which a blob transfer must move at least [`MIN_BYTES_PER_WINDOW`] bytes.
    pub window: Duration,
    /// Timeout from the last byte of an upload to the response. Some registries copy the blob
    /// before they respond.
    pub settle: Duration,
}

/// Minimum number of bytes that a blob transfer must move in each window.
pub(crate) const MIN_BYTES_PER_WINDOW: u64 = 64 << 10;
/// Number of transferred bytes that resets the count of failed attempts.
pub(crate) const PROGRESS_THRESHOLD: u64 = 1 << 20;

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy {
            tries: 5,
            first_pause: Duration::from_millis(500),
            longest_pause: Duration::from_secs(60),
            connect: Duration::from_secs(10),
            read: Duration::from_secs(30),
            document: Duration::from_secs(60),
            window: Duration::from_secs(60),
            settle: Duration::from_secs(600),
        }
    }
}

impl RetryPolicy {
    /// Returns the backoff after `failed` attempts, or `None` if the request should not be retried.
    /// `retry_after` is the delay that the registry requested.
    pub(crate) fn backoff(&self, failed: u32, retry_after: Option<Duration>) -> Option<Duration> {
        if failed >= self.tries
            || retry_after.is_some_and(|retry_after| retry_after > self.longest_pause)
        {
            return None;
        }
        let backoff = Backoff::new(self.first_pause, self.longest_pause);
        Some(backoff.delay_at(failed.saturating_sub(1)).max(retry_after.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_until_retries_run_out() {
        let pace = RetryPolicy::default();
        let seconds = |failed, retry_after: Option<u64>| {
            pace.backoff(failed, retry_after.map(Duration::from_secs))
                .map(|backoff| backoff.as_secs_f32())
        };
        assert_eq!(seconds(1, None), Some(0.5));
        assert_eq!(seconds(3, None), Some(2.0));
        assert_eq!(seconds(5, None), None);
        assert_eq!(seconds(1, Some(7)), Some(7.0));
        assert_eq!(seconds(1, Some(3600)), None, "an hour exceeds the maximum backoff");
    }
}
