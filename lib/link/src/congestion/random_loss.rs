//! Estimates a path's random loss rate from the packets lost while there was no queue.

/// The counts are halved at this many packets, and at this interval.
const PACKETS_MAX: f64 = 10_000.0;
const DECAY_INTERVAL_S: f64 = 30.0;

#[derive(Debug, Clone, Default)]
pub(super) struct RandomLossEstimator {
    packets: f64,
    lost: f64,
    decayed_at: f64,
}

impl RandomLossEstimator {
    pub(super) fn arrived(&mut self, packets: f64) {
        self.packets += packets;
        if self.packets > PACKETS_MAX {
            self.halve();
        }
    }

    pub(super) fn lost(&mut self, packets: f64) {
        self.packets += packets;
        self.lost += packets;
    }

    pub(super) fn decay(&mut self, now: f64) {
        if now - self.decayed_at > DECAY_INTERVAL_S {
            self.decayed_at = now;
            self.halve();
        }
    }

    pub(super) fn reset(&mut self) {
        self.packets = 0.0;
        self.lost = 0.0;
    }

    fn halve(&mut self) {
        self.packets /= 2.0;
        self.lost /= 2.0;
    }

    /// Returns a conservative loss rate, one standard deviation below the observed rate.
    pub(super) fn share(&self) -> f64 {
        (self.lost - self.lost.sqrt()).max(0.0) / (self.packets + 20.0)
    }

    /// Returns the number of losses among `packets` that random loss almost never exceeds.
    pub(super) fn at_most(&self, packets: f64) -> f64 {
        let expected = self.share() * packets;
        expected + 4.0 * expected.sqrt() + 3.0 * expected.min(1.0)
    }
}
