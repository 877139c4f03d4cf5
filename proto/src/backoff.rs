//! Exponential backoff without a clock or jitter: the caller does the waiting.

use std::time::Duration;

/// A sequence of delays that doubles from an initial value up to a cap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    current: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and doubles up to `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, current: initial }
    }

    /// Returns the delay that [`Self::next_delay`] will return, without advancing.
    pub const fn peek(&self) -> Duration {
        self.current
    }

    /// Returns the current delay and doubles the following one.
    pub fn next_delay(&mut self) -> Duration {
        let doubled = self.current.saturating_mul(2).min(self.max);
        std::mem::replace(&mut self.current, doubled)
    }

    /// Restarts the sequence at the initial delay, typically after a success.
    pub fn reset(&mut self) {
        self.current = self.initial;
    }

    /// Returns the initial delay doubled `doublings` times and capped, for callers that count
    /// attempts themselves. The current position is ignored.
    pub fn delay_at(&self, doublings: u32) -> Duration {
        self.initial.saturating_mul(2u32.saturating_pow(doublings)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_cap_and_reset() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(5), ms(30));
        for (doublings, expected) in (0..).zip([5, 10, 20, 30, 30].map(ms)) {
            assert_eq!(backoff.peek(), expected);
            assert_eq!(backoff.delay_at(doublings), expected);
            assert_eq!(backoff.next_delay(), expected);
        }
        backoff.reset();
        assert_eq!(backoff.next_delay(), ms(5));
    }

    #[test]
    fn an_uncapped_backoff_saturates() {
        let mut backoff = Backoff::new(Duration::from_secs(u64::MAX), Duration::MAX);
        backoff.next_delay();
        assert_eq!(backoff.next_delay(), Duration::MAX);
        assert_eq!(backoff.delay_at(u32::MAX), Duration::MAX);
    }
}
