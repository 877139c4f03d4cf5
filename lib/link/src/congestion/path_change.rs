//! Distinguishes a longer path from a queue filled by other flows. Both delay every packet.
//!
//! A queue implies a busy link, where each extra byte in flight adds its transmission time to every
//! packet's delay (Little's law). A delay that stays constant while the load varies belongs to the
//! path.

use std::collections::VecDeque;

/// Minimum and maximum number of rounds to compare.
const ROUNDS: (usize, usize) = (5, 12);
/// Relative tolerance within which delays above the assumed base RTT count as constant.
const TOLERANCE: f64 = 0.05;
/// Smallest detected increase. The next drain picks up smaller ones.
const MIN_INCREASE_S: f64 = 0.004;
/// Factor by which the loads must differ. Other flows can offset a smaller change.
const MIN_LOAD_RATIO: f64 = 1.5;
/// A queue's predicted delay change must exceed the observed change by this factor, and reach this
/// many seconds.
const MARGIN: f64 = 8.0;
const MARGIN_S: f64 = 0.002;

/// The most recent rounds, newest first.
#[derive(Debug, Clone, Default)]
pub(super) struct PathChangeDetector(VecDeque<Round>);

#[derive(Debug, Clone, Copy)]
struct Round {
    /// The fastest packet's delay above the base RTT, in seconds.
    late: f64,
    bytes: f64,
    /// Bytes in flight with that packet. A round's first packet still meets the previous round's
    /// load.
    load: f64,
}

impl PathChangeDetector {
    /// Records a finished round.
    pub(super) fn record(&mut self, late: f64, bytes: f64) {
        let load = self.0.front().map_or(bytes, |before| before.bytes.min(bytes));
        self.0.push_front(Round { late, bytes, load });
        self.0.truncate(ROUNDS.1);
    }

    /// Returns whether the delay has just proved constant after a sudden rise. Queues vary over
    /// time.
    pub(super) fn has_jumped(&self) -> bool {
        // Skip one round, which may span both paths.
        let mut before = self.0.iter().skip(ROUNDS.0 + 1);
        self.constant_rounds().count() == ROUNDS.0
            && before.all(|round| 2.0 * round.late < self.late())
    }

    /// Returns whether the delays are inconsistent with a queue at a link of `rate` bytes per
    /// second.
    pub(super) fn is_no_queue(&self, rate: f64) -> bool {
        let (light, heavy) = self.range(|round| round.load);
        let (early, late) = self.range(|round| round.late);
        self.constant_rounds().count() >= ROUNDS.0
            && heavy > MIN_LOAD_RATIO * light
            && (heavy - light) / rate > (MARGIN * (late - early)).max(MARGIN_S)
    }

    pub(super) fn reset(&mut self) {
        self.0.clear();
    }

    fn late(&self) -> f64 {
        self.0.front().map_or(0.0, |round| round.late)
    }

    /// Returns the most recent rounds whose delay matches the last round's, or none if that delay is
    /// too small to be detected.
    fn constant_rounds(&self) -> impl Iterator<Item = &Round> {
        let late = self.late();
        let is_detectable = late > MIN_INCREASE_S;
        self.0
            .iter()
            .take_while(move |round| is_detectable && (round.late - late).abs() <= TOLERANCE * late)
    }

    /// Returns the minimum and maximum of `field` over the rounds with constant delay.
    fn range(&self, field: fn(&Round) -> f64) -> (f64, f64) {
        let min = self.constant_rounds().map(field).fold(f64::MAX, f64::min);
        let max = self.constant_rounds().map(field).fold(0.0, f64::max);
        (min, max)
    }
}
