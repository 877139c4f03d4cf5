//! How much a link carries for all who share it, which none of them sees in what it gets itself.
//!
//! Where there is a queue, each byte less on its way lets all packets wait less by the time that the link takes
//! for a byte (Little's law), whoever else is in the queue. So now and then one round is a little lighter, and is
//! compared with those around it. The link stays busy meanwhile.

use std::collections::VecDeque;

/// Samples whose median counts, at least and at most: others change their load, too.
const SAMPLES: (usize, usize) = (3, 9);
/// Rounds from one light round to the next, in turn: two connections do not keep in step.
const EVERY: [u32; 5] = [4, 7, 5, 11, 8];
/// So many times as many once it is known: who comes back to a full queue loses packets there.
const RARER: u32 = 3;

/// Means over the packets that arrived in a round.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Round {
    /// Bytes that were on their way when they were sent.
    pub(super) load: f64,
    /// In seconds.
    pub(super) round_trip: f64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Capacity {
    /// Seconds a byte, the newest first.
    samples: VecDeque<f64>,
    median: Option<f64>,
    /// The two rounds before, the older first.
    before: [Round; 2],
    /// Light rounds so far, rounds since the last one began, and by how many bytes it was lighter.
    turns: usize,
    since: u32,
    lighter: f64,
}

impl Capacity {
    /// Bytes per second, once that is known.
    pub(super) fn rate(&self) -> Option<f64> {
        self.median.filter(|median| *median > 0.0).map(f64::recip)
    }

    /// Bytes that this round leaves out.
    pub(super) fn left_out(&self) -> f64 {
        if self.since == 0 { self.lighter } else { 0.0 }
    }

    /// A round has ended. `spare`: so many bytes less would still leave a queue.
    pub(super) fn end_round(&mut self, round: Round, spare: f64) {
        self.since += 1;
        // What is sent in one round arrives in the next.
        if self.since == 3 && self.lighter > 0.0 {
            self.compare(round);
        }
        self.before = [self.before[1], round];
        let rarer = if self.is_confirmed() { RARER } else { 1 };
        if self.since >= rarer * EVERY[self.turns % EVERY.len()] {
            (self.turns, self.since, self.lighter) = (self.turns + 1, 0, spare);
            if spare <= 0.0 {
                // Too low a rate may have left a window too small to measure a better one.
                self.keep(self.samples.len().saturating_sub(1));
            }
        }
    }

    /// The rounds around this one differ for another reason.
    pub(super) fn disturb(&mut self) {
        self.lighter = 0.0;
    }

    /// Whether all samples are there, and the newest one is like most.
    fn is_confirmed(&self) -> bool {
        let is_like = |median: f64| (self.samples[0] - median).abs() < median / 2.0;
        self.samples.len() == SAMPLES.1 && self.median.is_some_and(is_like)
    }

    /// With both neighbours, so that a queue which grows steadily does not count.
    fn compare(&mut self, after: Round) {
        let [before, light] = self.before;
        let bytes = before.load.midpoint(after.load) - light.load;
        if bytes < self.lighter / 2.0 {
            return;
        }
        let seconds = before.round_trip.midpoint(after.round_trip) - light.round_trip;
        self.samples.push_front(seconds / bytes);
        self.keep(SAMPLES.1);
    }

    /// Goes by so many of the newest samples.
    fn keep(&mut self, samples: usize) {
        self.samples.truncate(samples);
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_by(f64::total_cmp);
        self.median = (sorted.len() >= SAMPLES.0).then(|| sorted[(sorted.len() - 1) / 2]);
    }
}
