//! How many packets a path loses by chance: those that were lost while there was no queue.

/// The memory, in packets and seconds.
const PACKETS_MAX: f64 = 10_000.0;
const FADES_EVERY_S: f64 = 30.0;

#[derive(Debug, Clone, Default)]
pub(super) struct RandomLossEstimator {
    packets: f64,
    lost: f64,
    faded_at: f64,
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

    pub(super) fn fade(&mut self, now: f64) {
        if now - self.faded_at > FADES_EVERY_S {
            self.faded_at = now;
            self.halve();
        }
    }

    pub(super) fn forget(&mut self) {
        (self.packets, self.lost) = (0.0, 0.0);
    }

    fn halve(&mut self) {
        self.packets /= 2.0;
        self.lost /= 2.0;
    }

    /// The share that is lost, as far as it is sure: a standard deviation below what was seen.
    pub(super) fn share(&self) -> f64 {
        (self.lost - self.lost.sqrt()).max(0.0) / (self.packets + 20.0)
    }

    /// More than these of so many packets are hardly ever lost by chance.
    pub(super) fn at_most(&self, packets: f64) -> f64 {
        let expected = self.share() * packets;
        expected + 4.0 * expected.sqrt() + 3.0 * expected.min(1.0)
    }
}
