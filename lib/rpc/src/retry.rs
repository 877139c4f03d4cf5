//! Retries with exponential backoff, jitter and a deadline. A retry budget keeps many callers from
//! overloading a slow server.
//!
//! Use this only for idempotent calls: reads, and mutations with an idempotency key.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use tokio::time::Instant;
use towline_proto::backoff::Backoff;

use crate::status::RpcError;

/// The delays and deadline for retrying a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Upper bound of the first delay.
    pub first: Duration,
    /// Upper bound of any delay.
    pub longest: Duration,
    /// Time after the first attempt beyond which no attempt starts.
    pub deadline: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            first: Duration::from_millis(50),
            longest: Duration::from_secs(2),
            deadline: Duration::from_secs(15),
        }
    }
}

/// The delays between the attempts of one call: a [`Backoff`] with jitter and a deadline.
#[derive(Debug)]
pub struct RetrySchedule {
    backoff: Backoff,
    until: Instant,
}

impl RetrySchedule {
    /// Creates a schedule whose deadline counts from now.
    pub fn new(policy: RetryPolicy) -> Self {
        let backoff = Backoff::new(policy.first, policy.longest);
        Self { backoff, until: Instant::now() + policy.deadline }
    }

    /// Returns the delay before the next attempt, no shorter than `at_least`, or `None` if it would
    /// pass the deadline.
    pub fn next(&mut self, at_least: Duration) -> Option<Duration> {
        let wait = jitter(self.backoff.next_delay()).max(at_least);
        (Instant::now() + wait < self.until).then_some(wait)
    }
}

/// Returns a random duration between half of `longest` and `longest`.
fn jitter(longest: Duration) -> Duration {
    let mut random = [0u8; 2];
    // Without randomness, fall back to the longest delay.
    if SystemRandom::new().fill(&mut random).is_err() {
        return longest;
    }
    longest / 2 + (longest / 2) * u32::from(u16::from_be_bytes(random)) / u32::from(u16::MAX)
}

/// A token bucket for retries. A retry costs one token and a success earns a tenth.
#[derive(Debug)]
pub struct RetryBudget {
    tenths: AtomicU32,
}

/// Capacity of the budget, in tenths of a token.
const BUDGET_MAX_TENTHS: u32 = 1000;

impl Default for RetryBudget {
    fn default() -> Self {
        Self { tenths: AtomicU32::new(BUDGET_MAX_TENTHS) }
    }
}

impl RetryBudget {
    /// Takes a token. Returns false if none is left.
    pub fn withdraw(&self) -> bool {
        self.tenths.try_update(Ordering::Relaxed, Ordering::Relaxed, |t| t.checked_sub(10)).is_ok()
    }

    /// Records a success.
    pub fn deposit(&self) {
        let _ = self.tenths.try_update(Ordering::Relaxed, Ordering::Relaxed, |t| {
            Some((t + 1).min(BUDGET_MAX_TENTHS))
        });
    }
}

/// Runs `attempt`, and a fresh concurrent attempt at each interval `every` until one completes. The
/// first attempt is never cancelled, so a distant peer can still answer it.
pub(crate) async fn hedge<F: Future>(every: Duration, attempt: impl Fn() -> F) -> F::Output {
    let first = attempt();
    let others = async {
        tokio::time::sleep(every).await;
        loop {
            if let Ok(output) = tokio::time::timeout(every, attempt()).await {
                return output;
            }
        }
    };
    tokio::select! {
        biased;
        output = first => output,
        output = others => output,
    }
}

/// Repeats `call` until it succeeds, fails permanently, or exhausts the deadline or budget. Returns
/// the last error on failure.
pub async fn retry<T, F, Fut>(
    policy: RetryPolicy,
    budget: &RetryBudget,
    mut call: F,
) -> Result<T, RpcError>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, RpcError>>,
{
    let mut backoff = RetrySchedule::new(policy);
    let mut was_redirected = false;
    loop {
        let error = match call().await {
            Ok(answer) => {
                budget.deposit();
                return Ok(answer);
            }
            Err(error) => error,
        };

        // A redirect is followed at once, but never two in a row: members that name each other as
        // the leader would otherwise cause a busy loop.
        was_redirected =
            !was_redirected && matches!(error, RpcError::Elsewhere { ask: Some(_), .. });
        if was_redirected && Instant::now() < backoff.until {
            continue;
        }

        let at_least = match &error {
            RpcError::Busy { retry_after, .. } => *retry_after,
            _ => Duration::ZERO,
        };
        if !error.may_retry() || !budget.withdraw() {
            return Err(error);
        }

        let Some(wait) = backoff.next(at_least) else { return Err(error) };
        tracing::debug!(%error, wait_ms = wait.as_millis(), "retrying");
        tokio::time::sleep(wait).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn either_the_first_or_a_hedged_attempt_can_win() {
        // Only one attempt completes, and only after four have started.
        for answered in [0, 3] {
            let made = std::cell::Cell::new(0);
            let attempt = || async {
                let number = made.replace(made.get() + 1);
                while number != answered || made.get() < 4 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                number
            };
            let hedged = hedge(Duration::from_millis(5), attempt);
            let ended = tokio::time::timeout(Duration::from_secs(60), hedged).await;
            assert_eq!(ended, Ok(answered));
        }
    }

    fn quick() -> RetryPolicy {
        let ms = Duration::from_millis;
        RetryPolicy { first: ms(1), longest: ms(2), deadline: Duration::from_secs(30) }
    }

    async fn attempts(
        budget: &RetryBudget,
        policy: RetryPolicy,
        error: RpcError,
        ok_at: u32,
    ) -> (u32, bool) {
        let mut calls = 0;
        let result = retry(policy, budget, || {
            calls += 1;
            let answer = if calls >= ok_at { Ok(()) } else { Err(error.clone()) };
            async move { answer }
        })
        .await;
        (calls, result.is_ok())
    }

    #[tokio::test]
    async fn only_retryable_errors_are_retried() {
        let budget = RetryBudget::default();
        let gone = || RpcError::Unreachable("x".into());
        assert_eq!(attempts(&budget, quick(), gone(), 4).await, (4, true));
        assert_eq!(attempts(&budget, quick(), RpcError::refused("x"), 4).await, (1, false));
        let busy = RpcError::Busy { reason: "x".into(), retry_after: Duration::from_secs(60) };
        assert_eq!(attempts(&budget, quick(), busy, 4).await, (1, false), "beyond the deadline");
    }

    #[tokio::test]
    async fn one_redirect_is_followed_without_a_retry() {
        let budget = RetryBudget { tenths: AtomicU32::new(0) };
        let redirect = RpcError::Elsewhere { reason: "x".into(), ask: Some("a:1".into()) };
        assert_eq!(attempts(&budget, quick(), redirect, 100).await, (2, false));
    }

    #[tokio::test]
    async fn an_empty_budget_stops_retries() {
        let budget = RetryBudget { tenths: AtomicU32::new(25) };
        let gone = RpcError::Unreachable("x".into());
        assert_eq!(attempts(&budget, quick(), gone, 100).await, (3, false));
    }
}
