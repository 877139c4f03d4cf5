//! RTT statistics in seconds: the path's base RTT and the queueing delay.

use super::stalls::StallDetector;

/// Minimum time for which the longest queueing delay is remembered.
const LONGEST_QUEUE_WINDOW_S: f64 = 5.0;
/// Longest gap between acknowledgements that the window compensates for.
const ACK_GAP_MAX_S: f64 = 0.05;

#[derive(Debug, Clone)]
pub(super) struct Delays {
    /// The base (minimum) RTT, and the time it was last observed.
    pub(super) min_rtt: f64,
    pub(super) min_rtt_at: f64,
    pub(super) smoothed: f64,
    /// The mean RTT of the last round.
    pub(super) mean: f64,
    latest: f64,
    /// ACK spread: the extra delay of a round's later packets when no queue is growing. Wireless
    /// links and slow receivers acknowledge in bursts.
    pub(super) spread: f64,
    stalls: StallDetector,
    /// The minimum RTT since the last drain. Other flows' drains also lower it.
    dip: f64,
    pub(super) dip_at: f64,
    longest: f64,
    longest_next: f64,
    longest_at: f64,
    round_least: f64,
    round_sum: f64,
    round_count: f64,
    /// The time of the last acknowledgement, and this round's longest ACK gap that delayed a
    /// packet.
    last_ack_at: f64,
    round_ack_gap: f64,
}

impl Default for Delays {
    fn default() -> Self {
        Self {
            min_rtt: f64::MAX,
            min_rtt_at: 0.0,
            smoothed: 0.1,
            mean: 0.0,
            latest: 0.0,
            spread: 0.0,
            stalls: StallDetector::default(),
            dip: f64::MAX,
            dip_at: 0.0,
            longest: 0.0,
            longest_next: 0.0,
            longest_at: 0.0,
            round_least: f64::MAX,
            round_sum: 0.0,
            round_count: 0.0,
            last_ack_at: 0.0,
            round_ack_gap: 0.0,
        }
    }
}

impl Delays {
    pub(super) fn known(&self) -> bool {
        self.min_rtt < f64::MAX
    }

    pub(super) fn on_sample(&mut self, now: f64, round_trip: f64) {
        self.stalls.record(round_trip - self.latest);
        self.latest = round_trip;
        self.smoothed += (round_trip - self.smoothed) / 8.0;
        self.round_least = self.round_least.min(round_trip);
        self.round_sum += round_trip;
        self.round_count += 1.0;
        if round_trip <= self.min_rtt {
            self.set_min_rtt(now, round_trip);
        }

        self.round_ack_gap = self.round_ack_gap.max(self.queue().min(now - self.last_ack_at));
        self.last_ack_at = now;

        // An RTT at or near the previous dip suggests that some flow is draining the queue.
        let depth = self.smoothed - self.dip;
        let dips_again = depth > 0.05 * self.smoothed && round_trip <= self.dip + 0.15 * depth;
        if round_trip < self.dip || dips_again {
            self.expect_dip(now, self.dip.min(round_trip));
        }

        self.longest = self.longest.max(self.queue());
        self.longest_next = self.longest_next.max(self.queue());
    }

    pub(super) fn set_min_rtt(&mut self, now: f64, min_rtt: f64) {
        self.min_rtt = min_rtt;
        self.min_rtt_at = now;
    }

    pub(super) fn expect_dip(&mut self, now: f64, dip: f64) {
        self.dip = dip;
        self.dip_at = now;
    }

    /// Returns the queueing delay of the last packet.
    pub(super) fn queue(&self) -> f64 {
        self.latest - self.min_rtt
    }

    /// Returns the longest queueing delay of the last few seconds.
    pub(super) fn longest_queue(&self) -> f64 {
        self.longest
    }

    pub(super) fn decay(&mut self, now: f64) {
        if now - self.longest_at > LONGEST_QUEUE_WINDOW_S {
            self.longest = self.longest_next;
            self.longest_next = 0.0;
            self.longest_at = now;
        }
    }

    /// Ends a round and returns its minimum RTT. A `steady` round also updates the ACK spread.
    /// `packet_time` is the time to deliver one packet.
    pub(super) fn end_round(&mut self, steady: bool, limited: bool, packet_time: f64) -> f64 {
        // QUIC acknowledges every second packet. An application-limited sender causes its own gaps.
        let usual_gap = if limited { f64::MAX } else { 2.0 * packet_time };
        let least = self.round_least;
        self.mean = self.round_sum / self.round_count.max(1.0);

        // A stall is already over, so a larger window would only lengthen the queue.
        let stalled = self.stalls.end_round(packet_time);
        if steady && !stalled && self.round_count > 0.0 {
            let spread = (2.0 * (self.mean - least)).min(0.01 + self.min_rtt / 4.0);
            // If a whole window is acknowledged at once, all its packets are equally late and the
            // spread is underestimated.
            let pause = (self.round_ack_gap - usual_gap).min(ACK_GAP_MAX_S);
            self.spread += (spread.max(pause) - self.spread) / 4.0;
        }

        self.round_ack_gap = 0.0;
        self.round_least = f64::MAX;
        self.round_sum = 0.0;
        self.round_count = 0.0;
        least
    }
}
