//! Distinguishes an isolated stall of a host or radio from regular ACK aggregation. In both, the
//! RTT jumps from one packet to the next.

/// Rounds from which the usual jump is taken, as their median.
const ROUNDS: usize = 7;
/// A jump is a stall if it exceeds twice the usual one by this much, plus the time of a burst.
const MARGIN_S: f64 = 0.002;
/// Packets in a paced burst. On a slow link, another flow's burst also causes a jump.
const BURST_PACKETS: f64 = 10.0;
/// Rounds that one stall disturbs.
const DISTURBED_ROUNDS: usize = 3;

/// The largest RTT jump of each round in seconds, starting with the current one.
#[derive(Debug, Clone, Default)]
pub(super) struct StallDetector([f64; ROUNDS]);

impl StallDetector {
    /// Records the difference between two consecutive RTT samples.
    pub(super) fn record(&mut self, jump: f64) {
        self.0[0] = self.0[0].max(jump);
    }

    /// Ends a round and returns whether a stall disturbed it. `packet_time` is the time to deliver
    /// one packet.
    pub(super) fn end_round(&mut self, packet_time: f64) -> bool {
        let mut sorted = self.0;
        sorted.sort_by(f64::total_cmp);
        let limit = 2.0 * sorted[ROUNDS / 2] + MARGIN_S + BURST_PACKETS * packet_time;
        let stalled = self.0[..DISTURBED_ROUNDS].iter().any(|jump| *jump > limit);
        self.0.rotate_right(1);
        self.0[0] = 0.0;
        stalled
    }
}
