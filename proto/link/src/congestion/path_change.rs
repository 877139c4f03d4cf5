//! Tells a path that has become longer from a queue that others fill: both make every packet later.
//!
//! Where there is a queue the link is busy, and each byte more on its way makes all of them wait longer by
//! the time that it takes (Little's law). A delay that stays level while the load does not is the path's own.

use std::collections::VecDeque;

/// Rounds that are compared, at least and at most.
const ROUNDS: (usize, usize) = (5, 12);
/// Delays are level within this share of what they are above the path's own, as it was believed.
const WITHIN: f64 = 0.05;
/// A path that is longer by less is noticed with the next drain.
const LATE_LEAST_S: f64 = 0.004;
/// Loads are compared that differ by this factor: a small change can be made up for by others.
const LOADS: f64 = 1.5;
/// A queue would have changed so many times more than the delays have, and by so many seconds at least.
const CLEARLY: f64 = 8.0;
const CLEARLY_S: f64 = 0.002;

/// The last rounds, the newest first.
#[derive(Debug, Clone, Default)]
pub(super) struct PathChangeDetector(VecDeque<Round>);

#[derive(Debug, Clone, Copy)]
struct Round {
    /// Seconds above the path's own delay, of its quickest packet.
    late: f64,
    bytes: f64,
    /// What was on its way with that packet: the first of a round still meets the load of the one before.
    load: f64,
}

impl PathChangeDetector {
    /// A round has ended.
    pub(super) fn note(&mut self, late: f64, bytes: f64) {
        let load = self.0.front().map_or(bytes, |before| before.bytes.min(bytes));
        self.0.push_front(Round { late, bytes, load });
        self.0.truncate(ROUNDS.1);
    }

    /// Whether the delay has just turned out to be level, after it had jumped there. Queues grow and shrink.
    pub(super) fn has_jumped(&self) -> bool {
        // One round may be of both paths.
        let mut before = self.0.iter().skip(ROUNDS.0 + 1);
        self.level().count() == ROUNDS.0 && before.all(|round| 2.0 * round.late < self.late())
    }

    /// Whether no queue before a link of so many bytes a second explains them.
    pub(super) fn is_no_queue(&self, rate: f64) -> bool {
        let (light, heavy) = self.range(|round| round.load);
        let (early, late) = self.range(|round| round.late);
        self.level().count() >= ROUNDS.0
            && heavy > LOADS * light
            && (heavy - light) / rate > (CLEARLY * (late - early)).max(CLEARLY_S)
    }

    pub(super) fn forget(&mut self) {
        self.0.clear();
    }

    fn late(&self) -> f64 {
        self.0.front().map_or(0.0, |round| round.late)
    }

    /// The rounds as far back as their delays were like that of the last one.
    fn level(&self) -> impl Iterator<Item = &Round> {
        let late = self.late();
        let is_like = move |round: &&Round| (round.late - late).abs() <= WITHIN * late;
        self.0.iter().take_while(is_like).filter(move |_| late > LATE_LEAST_S)
    }

    fn range(&self, of: fn(&Round) -> f64) -> (f64, f64) {
        let all = || self.level().map(of);
        (all().fold(f64::MAX, f64::min), all().fold(0.0, f64::max))
    }
}
