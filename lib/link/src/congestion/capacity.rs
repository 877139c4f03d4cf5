//! Estimates the total capacity of a shared link, which no flow can infer from its own rate.
//!
//! While a queue exists, each byte less in flight shortens every packet's delay by the link's time
//! per byte (Little's law), whichever flows fill the queue. So an occasional probe round carries
//! slightly less load and is compared with its neighbours. The link stays busy throughout.

use std::collections::VecDeque;

/// Minimum and maximum number of samples in the median, which filters out other flows' load
/// changes.
const SAMPLES: (usize, usize) = (3, 9);
/// Rounds between probes, used in rotation so that two flows do not synchronise.
const PROBE_INTERVALS: [u32; 5] = [4, 7, 5, 11, 8];
/// Factor by which probes become rarer once the estimate is confirmed. Refilling a full queue after
/// a probe loses packets.
const CONFIRMED_INTERVAL_FACTOR: u32 = 3;

/// Averages over the packets acknowledged in a round.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Round {
    /// Bytes in flight when the packets were sent.
    pub(super) load: f64,
    /// RTT in seconds.
    pub(super) round_trip: f64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Capacity {
    /// Seconds per byte, newest first.
    samples: VecDeque<f64>,
    median: Option<f64>,
    /// The previous two rounds, older first.
    before: [Round; 2],
    /// The number of probes so far, the rounds since the last one began, and its load reduction in
    /// bytes.
    probes: usize,
    since: u32,
    reduction: f64,
}

impl Capacity {
    /// Returns the capacity in bytes per second, if known.
    pub(super) fn rate(&self) -> Option<f64> {
        self.median.filter(|median| *median > 0.0).map(f64::recip)
    }

    /// Returns the bytes by which this round reduces the window.
    pub(super) fn window_reduction(&self) -> f64 {
        if self.since == 0 { self.reduction } else { 0.0 }
    }

    /// Ends a round. `spare` is the load reduction that would still leave a queue.
    pub(super) fn end_round(&mut self, round: Round, spare: f64) {
        self.since += 1;

        // Data sent in one round is acknowledged in the next.
        if self.since == 3 && self.reduction > 0.0 {
            self.compare(round);
        }
        self.before = [self.before[1], round];

        let rarer = if self.is_confirmed() { CONFIRMED_INTERVAL_FACTOR } else { 1 };
        if self.since >= rarer * PROBE_INTERVALS[self.probes % PROBE_INTERVALS.len()] {
            self.probes += 1;
            self.since = 0;
            self.reduction = spare;
            if spare <= 0.0 {
                // Too low an estimate may have left the window too small to measure a better one.
                self.retain(self.samples.len().saturating_sub(1));
            }
        }
    }

    /// Cancels the current probe, because its neighbouring rounds differ for another reason.
    pub(super) fn cancel_probe(&mut self) {
        self.reduction = 0.0;
    }

    /// Returns whether the sample set is full and the newest sample is near the median.
    fn is_confirmed(&self) -> bool {
        self.samples.len() == SAMPLES.1
            && self.median.is_some_and(|median| (self.samples[0] - median).abs() < median / 2.0)
    }

    /// Compares the probe round with both neighbours, which cancels out steady queue growth.
    fn compare(&mut self, after: Round) {
        let [before, light] = self.before;
        let bytes = before.load.midpoint(after.load) - light.load;
        if bytes < self.reduction / 2.0 {
            return;
        }

        let seconds = before.round_trip.midpoint(after.round_trip) - light.round_trip;
        self.samples.push_front(seconds / bytes);
        self.retain(SAMPLES.1);
    }

    /// Retains the newest `samples` samples and recomputes the median.
    fn retain(&mut self, samples: usize) {
        self.samples.truncate(samples);
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_by(f64::total_cmp);
        self.median =
            if sorted.len() >= SAMPLES.0 { Some(sorted[(sorted.len() - 1) / 2]) } else { None };
    }
}
