//! Delay-based congestion control that tolerates random loss.
//!
//! quinn's Cubic treats every lost packet as congestion, so at 1 % random loss it uses a tenth of
//! the link. This controller also measures delay: a growing queue delays every packet and drops
//! none until it is full, whereas random loss adds no delay.
//!
//! ```text
//! Start ── rate plateaus, or a queue forms ──► Steady ◄──► Drain (one RTT every ten seconds)
//!   ▲                                            │  alone     ◄── the drain empties the queue
//!   └────────── persistent congestion ───────────┘  contended ◄── other flows fill the queue
//! ```
//!
//! - **Alone**, the window is the bandwidth-delay product (BDP: delivery rate × minimum RTT, as in
//!   BBR) plus a few queued packets that reveal rate changes (as in TCP Vegas). Their number is the
//!   square root of the BDP, so that several such flows share a link equally and the queue stays
//!   below a few milliseconds.
//! - **Contended**, other flows fill the queue and would starve a delay-based flow. The window then
//!   follows Cubic (RFC 9438), ignoring losses that the random loss rate explains. That alone is
//!   unfair, since paced packets fit into a full queue that drops TCP's bursts. So the controller
//!   estimates the link's capacity and takes more than half only if other flows leave it unused.
//! - **Drain** halves the bytes in flight, to measure the base RTT and find who fills the queue.
//! - Extra delay that does not vary with load is a path change, and restarts the measurements.
//!
//! The algorithm has no clock or sockets; `controller` adapts it to quinn. The tests run it against
//! Cubic on simulated links. See decisions 0029 and 0040. [`Algorithm`] selects Cubic instead.

mod algorithm;
mod capacity;
mod controller;
mod cubic;
mod delays;
mod delivery;
mod path_change;
mod random_loss;
mod stalls;

use std::time::Duration;

pub use algorithm::{Algorithm, CONGESTION_VARIABLE, UnknownAlgorithm};
use capacity::{Capacity, Round};
use cubic::Cubic;
use delays::Delays;
use delivery::Delivery;
use path_change::PathChangeDetector;
use random_loss::RandomLossEstimator;

/// Initial window in packets. quinn paces them.
pub(crate) const INITIAL_PACKETS: u16 = 32;
const MIN_PACKETS: f64 = 4.0;
/// Window after persistent congestion, in packets.
const RESTART_PACKETS: f64 = 8.0;
/// Interval between drains, which measure the base RTT.
const DRAIN_INTERVAL_S: f64 = 10.0;
/// Period after leaving contended mode in which a drop in rate means that the other flows are still
/// there.
const PROBATION_S: f64 = 15.0;
/// Age at which the minimum RTT expires unless it is observed again.
const MIN_RTT_EXPIRY_S: f64 = 60.0;
/// Extra delay that a radio or CPU waking from sleep can add to a round.
const WAKEUP_DELAY_S: f64 = 0.03;
/// Highest random loss rate that the window compensates for.
const COMPENSATED_LOSS_MAX: f64 = 0.06;
/// Random loss rate from which the path counts as lossy. Lower rates may be misclassified overflow.
const LOSSY: f64 = 0.02;
/// Highest share of a contended link's capacity. Slightly over half, because each overflow reduces
/// it.
const SHARE_MAX: f64 = 0.55;
/// Below this share of capacity, the window grows three times as fast during the first `NEWCOMER_S`
/// of contention. Cubic takes minutes to yield otherwise.
const SHARE_CATCH_UP: f64 = 0.42;
const NEWCOMER_S: f64 = 30.0;
/// Below this share of link capacity, stay in contended mode even if a drain empties the queue.
const SHARE_ALONE: f64 = 0.75;
/// Largest fraction by which a capacity probe reduces the load.
const PROBE_REDUCTION_MAX: f64 = 0.2;

/// The controller's state: computes a congestion window from sends, acknowledgements and losses.
/// Bytes and seconds are floats, since mostly their ratios matter.
#[derive(Debug, Clone)]
pub struct Congestion {
    mtu: f64,
    in_flight: f64,
    phase: Phase,
    /// Whether other flows also fill the queue.
    contended: bool,
    delivery: Delivery,
    delays: Delays,
    random_loss: RandomLossEstimator,
    path_change: PathChangeDetector,
    capacity: Capacity,
    /// The window in the start phase and in contended mode.
    cubic: Cubic,
    rounds: u64,
    /// The round in which the phase became steady.
    steady_since: u64,
    /// Whether this round was application-limited.
    limited: bool,
    /// Whether the previous round was nearly idle.
    was_idle: bool,
    /// Packets lost in this round that appear to be queue overflow.
    round_lost: f64,
    /// Time of the last window reduction. Losses of packets sent before it are ignored.
    cut_at: f64,
    drained_at: f64,
    /// Times at which contended mode was last entered and left.
    contended_at: f64,
    alone_at: f64,
    /// Consecutive rounds with more queueing than this flow explains.
    foreign_queue_rounds: u32,
    /// Highest rates in bytes per second: in the start phase, since the last drain, and while
    /// alone.
    start_rate: f64,
    best_rate: f64,
    alone_rate: f64,
    /// Rounds of the start phase without rate growth.
    full_rounds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Phase {
    Start,
    Steady,
    /// Contains the end time of the drain, once the bytes in flight have fallen.
    Drain(Option<f64>),
}

impl Congestion {
    /// Creates a controller for a new path with packets of `mtu` bytes.
    pub fn new(mtu: u16) -> Self {
        let mtu = f64::from(mtu);
        Self {
            mtu,
            in_flight: 0.0,
            phase: Phase::Start,
            contended: false,
            delivery: Delivery::default(),
            delays: Delays::default(),
            random_loss: RandomLossEstimator::default(),
            path_change: PathChangeDetector::default(),
            capacity: Capacity::default(),
            cubic: Cubic::new(f64::from(INITIAL_PACKETS) * mtu),
            rounds: 0,
            steady_since: 0,
            limited: false,
            was_idle: false,
            round_lost: 0.0,
            cut_at: -1.0,
            drained_at: 0.0,
            contended_at: 0.0,
            alone_at: f64::MIN,
            foreign_queue_rounds: 0,
            start_rate: 0.0,
            best_rate: 0.0,
            alone_rate: 0.0,
            full_rounds: 0,
        }
    }

    /// Returns the congestion window in bytes.
    pub fn window(&self) -> f64 {
        let window = match self.phase {
            _ if !self.delays.known() => self.cubic.window,
            Phase::Start if self.rounds > 2 => {
                let initial = f64::from(INITIAL_PACKETS) * self.mtu;
                self.cubic.window.min((2.0 * self.bdp() + self.queue_allowance()).max(initial))
            }
            Phase::Start => self.cubic.window,
            Phase::Steady if self.contended => {
                self.contended_window() - self.capacity.window_reduction()
            }
            Phase::Steady => self.uncontended_window(),
            Phase::Drain(_) => self.bdp() / 2.0,
        };

        window.max(MIN_PACKETS * self.mtu)
    }

    /// Updates the path's MTU.
    pub fn set_mtu(&mut self, mtu: u16) {
        self.mtu = f64::from(mtu);
    }

    /// Records sent bytes.
    pub fn on_sent(&mut self, now: Duration, bytes: u64) {
        self.delivery.sent(now.as_secs_f64(), self.in_flight);
        self.in_flight += float(bytes);
    }

    /// Records the acknowledgement of a packet sent at `sent`. `limited` is true if the sender is
    /// application-limited.
    pub fn on_ack(&mut self, now: Duration, sent: Duration, bytes: u64, limited: bool) {
        let now = now.as_secs_f64();
        let sent = sent.as_secs_f64();
        let bytes = float(bytes);

        self.in_flight = (self.in_flight - bytes).max(0.0);
        self.delivery.arrived(now, sent, bytes);

        let previous_min_rtt = self.delays.min_rtt;
        self.delays.on_sample(now, now - sent);
        if previous_min_rtt < f64::MAX && self.delays.min_rtt < 0.95 * previous_min_rtt - 0.000_5 {
            self.random_loss.reset(); // the earlier samples included queueing
        }

        if self.no_queue() {
            self.random_loss.arrived(bytes / self.mtu);
        }

        self.limited |= limited;
        match self.phase {
            _ if limited => {}
            Phase::Start => self.cubic.window += bytes,
            Phase::Steady if self.contended && self.cubic.window < self.ceiling() => {
                self.cubic.grow(now + self.delays.min_rtt, bytes, self.mtu);
            }
            Phase::Steady | Phase::Drain(_) => {}
        }
    }

    /// Finishes processing one ACK frame, after which `in_flight` bytes remain outstanding.
    pub fn on_end_acks(&mut self, now: Duration, in_flight: u64) {
        let now = now.as_secs_f64();
        self.in_flight = float(in_flight);
        if self.delivery.measure(now, self.delays.min_rtt) {
            self.end_round(now);
        }
        self.random_loss.decay(now);
        self.delays.decay(now);
    }

    /// Records lost packets, the last of which was sent at `sent`.
    pub fn on_loss(&mut self, now: Duration, sent: Duration, bytes: u64) {
        let now = now.as_secs_f64();
        let sent = sent.as_secs_f64();
        let bytes = float(bytes);
        self.in_flight = (self.in_flight - bytes).max(0.0);

        // Without a queue nothing can have overflowed, so the loss is random.
        if self.no_queue() {
            self.random_loss.lost(bytes / self.mtu);
            return;
        }
        if !self.is_new_congestion(sent) {
            return;
        }

        // A loss at a queue may still be random. Only an excess within one round counts as overflow.
        self.round_lost += bytes / self.mtu;
        let packets = self.in_flight.max(self.delivery.last_round()) / self.mtu;
        let random_losses = match self.phase {
            // The window doubles each round until the queue overflows.
            Phase::Start => 3.0 + 0.08 * packets,
            Phase::Steady | Phase::Drain(_) => self.random_loss.at_most(packets),
        };
        if self.round_lost > random_losses {
            self.on_overflow(now);
        }
    }

    /// Records ECN congestion marks.
    pub fn on_ecn(&mut self, now: Duration, sent: Duration) {
        if self.is_new_congestion(sent.as_secs_f64()) {
            self.on_overflow(now.as_secs_f64());
        }
    }

    /// Handles persistent congestion by discarding the rate estimates and restarting.
    pub fn on_persistent_congestion(&mut self) {
        self.phase = Phase::Start;
        self.contended = false;
        self.cubic.window = RESTART_PACKETS * self.mtu;
        self.delivery.reset();
        self.capacity = Capacity::default();
        self.start_rate = 0.0;
        self.full_rounds = 0;
    }

    /// Returns whether a loss is a new congestion event, not one that a smaller window already
    /// addresses.
    fn is_new_congestion(&self, sent: f64) -> bool {
        sent > self.cut_at && (self.phase == Phase::Start || self.rounds >= self.steady_since + 3)
    }

    /// Reduces the window after a queue overflow.
    fn on_overflow(&mut self, now: f64) {
        self.cut_at = now;
        self.round_lost = 0.0;
        if self.phase == Phase::Start {
            self.end_start(now);
            return;
        }

        self.capacity.cancel_probe();
        self.path_change.reset(); // a full queue also has constant delay

        // Avoid `window()`, which is briefly small during a drain or a capacity probe.
        let window =
            if self.contended { self.contended_window() } else { self.uncontended_window() };
        self.cubic.shrink(now, window, self.mtu);
        if !self.contended {
            self.enter_contended(now);
        }
    }

    /// Leaves the start phase. Its window is twice the BDP, too large to reuse in contended mode.
    fn end_start(&mut self, now: f64) {
        if self.delays.known() {
            self.cubic.start_epoch(now, 1.25 * self.bdp() + self.queue_allowance());
        }
        self.enter_steady();
    }

    fn enter_steady(&mut self) {
        self.phase = Phase::Steady;
        self.capacity.cancel_probe();
        self.steady_since = self.rounds;
    }

    /// Enters contended mode with the previous window: the other flows did not back off while this
    /// one yielded.
    fn resume_contended(&mut self, now: f64) {
        self.cubic.start_epoch(now, self.cubic.window);
        self.enter_contended(now);
    }

    fn enter_contended(&mut self, now: f64) {
        self.contended = true;
        self.contended_at = now;
        self.capacity.cancel_probe();
        self.foreign_queue_rounds = 0;
        self.drained_at = now;
        self.delays.expect_dip(now, f64::MAX);
    }

    /// Returns the bandwidth-delay product.
    fn bdp(&self) -> f64 {
        self.delivery.rate() * self.delays.min_rtt
    }

    fn queue_allowance(&self) -> f64 {
        (self.bdp() / self.mtu).sqrt().max(MIN_PACKETS) * self.mtu
    }

    /// Returns the window that fills the path plus a short queue, compensating for random loss and
    /// delayed acknowledgements.
    fn uncontended_window(&self) -> f64 {
        // Loss this high means that the queue has no room for the ACK spread.
        let overflows = self.random_loss.share() > 2.0 * COMPENSATED_LOSS_MAX;
        let spread = if overflows { 0.0 } else { self.delays.spread };
        self.delivery.rate() * (self.delays.min_rtt + spread) / self.delivered_fraction()
            + self.queue_allowance()
    }

    /// Returns the fraction of packets that survive random loss, within the compensation limit.
    fn delivered_fraction(&self) -> f64 {
        1.0 - self.random_loss.share().min(COMPENSATED_LOSS_MAX)
    }

    fn contended_window(&self) -> f64 {
        self.cubic.window.min(self.ceiling())
    }

    fn ceiling(&self) -> f64 {
        self.fair_share_limit().min(self.lossy_limit())
    }

    /// Returns the window limit on a lossy path: TCP's window (Mathis et al., 1997) or the capacity
    /// TCP leaves unused, whichever is larger. TCP's few packets are too few to estimate capacity
    /// from.
    fn lossy_limit(&self) -> f64 {
        let lost = self.random_loss.share();
        if lost < LOSSY {
            return f64::MAX;
        }
        ((1.5 / lost).sqrt() * self.mtu).max(self.uncontended_window())
    }

    /// Returns the window for half of the link's capacity, or for the part that other flows leave
    /// unused.
    fn fair_share_limit(&self) -> f64 {
        // An estimate below the current delivery rate was distorted by the pauses of a busy peer.
        let capacity = self.capacity.rate().filter(|capacity| *capacity > self.delivery.rate());
        let Some(capacity) = capacity else { return f64::MAX };
        // Lost packets count as load but never queue, which inflates the estimate by the loss rate.
        let half = SHARE_MAX * capacity * self.delivered_fraction() * self.delays.mean;
        // Leave out the ACK spread, which here reflects the other flows' queue.
        half.max(self.bdp() / self.delivered_fraction() + self.queue_allowance())
    }

    /// Returns whether `rate` is known to be below `share` of the link's capacity.
    fn has_less_than(&self, share: f64, rate: f64) -> bool {
        self.capacity.rate().is_some_and(|capacity| rate < share * capacity)
    }

    /// Returns whether the last acknowledged packet met no significant queue.
    fn no_queue(&self) -> bool {
        self.delays.queue() <= self.short_queue()
    }

    /// Returns the queueing delay up to which a queue is assumed not to drop packets.
    fn short_queue(&self) -> f64 {
        let short = (self.delays.longest_queue() / 4.0).max(0.000_2);
        match self.phase {
            Phase::Start => short.min(0.000_5 + self.delays.min_rtt / 32.0),
            Phase::Steady | Phase::Drain(_) => short,
        }
    }

    /// Updates the estimates with the round that has just ended, and advances the phase.
    fn end_round(&mut self, now: f64) {
        self.rounds += 1;
        let rate = self.delivery.end_round(self.limited);
        let steady = self.phase == Phase::Steady && self.rounds > self.steady_since + 4;
        let round_min_rtt =
            self.delays.end_round(steady, self.limited, self.mtu / self.delivery.rate());
        let queue = round_min_rtt - self.delays.min_rtt;

        if self.is_nearly_idle() {
            self.capacity = Capacity::default(); // the path may change while idle
        } else {
            self.path_change.record(queue, self.delivery.last_round());
        }

        match self.phase {
            _ if self.path_is_longer() || self.slower_after_idle(queue) => {
                self.restart(now, round_min_rtt);
            }
            Phase::Start => self.start_round(now, rate, queue),
            Phase::Steady if self.contended => self.contended_round(now, queue),
            Phase::Steady => self.alone_round(now, rate, queue),
            Phase::Drain(None) => {
                if self.in_flight <= (0.6 * self.bdp()).max((MIN_PACKETS + 1.0) * self.mtu) {
                    self.phase = Phase::Drain(Some(now + self.delays.min_rtt / 2.0));
                }
            }
            Phase::Drain(Some(until)) if now >= until => self.drained(now, rate, round_min_rtt),
            Phase::Drain(Some(_)) => {}
        }

        self.round_lost = 0.0;
        self.was_idle = self.is_nearly_idle();
        self.limited = false;
    }

    /// Returns whether the round was nearly idle. Single packets get delayed ACKs, so their RTT
    /// does not indicate a queue.
    fn is_nearly_idle(&self) -> bool {
        self.limited && self.delivery.last_round() <= MIN_PACKETS * self.mtu
    }

    /// Returns whether the extra delay comes from a path change (route, VPN or cell) and not from a
    /// queue.
    fn path_is_longer(&self) -> bool {
        let rate = self.alone_rate.max(self.delivery.rate());
        !self.is_nearly_idle() && self.path_change.is_no_queue(rate)
    }

    /// Returns whether the first round after an idle period takes twice the base RTT. Whether the
    /// cause is a new path or other flows, the old window is unsuitable and would take many seconds
    /// to grow.
    fn slower_after_idle(&self, queue: f64) -> bool {
        self.was_idle && !self.is_nearly_idle() && queue > self.delays.min_rtt.max(WAKEUP_DELAY_S)
    }

    /// Restarts with a new base RTT, from the amount just delivered.
    fn restart(&mut self, now: f64, min_rtt: f64) {
        let window = self.bdp().max(self.delivery.last_round());
        self.on_persistent_congestion();
        self.cubic.window = window.max(self.cubic.window);
        self.delays.set_min_rtt(now, min_rtt);
        self.delays.expect_dip(now, min_rtt);
        self.path_change.reset();
        self.foreign_queue_rounds = 0;
        self.best_rate = 0.0;
        self.drained_at = now;
    }

    /// Ends a round of the start phase. One late round does not end the phase, as it may be
    /// wireless jitter.
    fn start_round(&mut self, now: f64, rate: f64, queue: f64) {
        if self.limited {
            return; // an application-limited round does not measure the BDP
        }

        let grew = rate >= 1.25 * self.start_rate;
        if grew {
            self.start_rate = rate;
        }

        if queue > (self.delays.min_rtt / 4.0).max(0.004) {
            self.full_rounds += 2;
        } else if grew {
            self.full_rounds = 0;
        } else {
            self.full_rounds += 1;
        }

        if self.full_rounds >= 3 {
            self.end_start(now);
        }
    }

    /// Ends a steady round without contention, and watches for signs of other flows.
    fn alone_round(&mut self, now: f64, rate: f64, queue: f64) {
        self.alone_rate = self.alone_rate.max(rate);
        if !self.is_nearly_idle() {
            self.foreign_queue_rounds =
                if queue > self.own_queue_max() { self.foreign_queue_rounds + 1 } else { 0 };
        }

        let rate = self.delivery.rate();
        let fell = self.rate_has_fallen();
        let on_probation = now - self.alone_at < PROBATION_S;
        if self.foreign_queue_rounds >= 4 || fell && on_probation {
            self.resume_contended(now);
        } else if self.drain_due(now, DRAIN_INTERVAL_S) || fell && now - self.drained_at > 1.0 {
            self.phase = Phase::Drain(None);
        }

        self.best_rate = self.best_rate.max(rate);
    }

    /// Returns the longest queueing delay that this flow explains by itself.
    fn own_queue_max(&self) -> f64 {
        let min_rtt = self.delays.min_rtt;
        let margin = (min_rtt / 4.0).min(0.01) + 0.001 + 8.0 * self.mtu / self.alone_rate;
        // The bytes that compensate for late ACKs wait in the queue while the ACKs are on time.
        let load = self.delivery.last_load() - self.queue_allowance();
        margin + (load / self.alone_rate - min_rtt).min(self.delays.spread).max(0.0)
    }

    fn rate_has_fallen(&self) -> bool {
        self.delivery.rate() < 0.7 * self.best_rate
    }

    /// Ends a steady round under contention: measures the link's capacity and schedules drains.
    fn contended_round(&mut self, now: f64, queue: f64) {
        let round = Round { load: self.delivery.last_load(), round_trip: self.delays.mean };
        let spare = round.load * (queue / round.round_trip).min(PROBE_REDUCTION_MAX);
        self.capacity.end_round(round, if spare >= self.mtu { spare } else { 0.0 });

        let is_new = now - self.contended_at < NEWCOMER_S && !self.limited;
        if is_new && self.has_less_than(SHARE_CATCH_UP, self.cubic.window / round.round_trip) {
            self.cubic.skip(2.0 * round.round_trip);
        }

        let interval = (30.0 * self.delays.smoothed).max(DRAIN_INTERVAL_S);
        let is_due = self.drain_due(now, interval) || now - self.drained_at > 2.0 * interval;
        // A drain shows whether a sudden rise in delay is a queue at all.
        let is_sudden = !self.is_nearly_idle() && self.path_change.has_jumped();
        if is_due || is_sudden && now - self.alone_at > PROBATION_S {
            self.phase = Phase::Drain(None);
        }
    }

    /// Returns whether a drain is due. Flows that observe each other's drains synchronise the next
    /// one, so all measure the base RTT.
    fn drain_due(&self, now: f64, interval: f64) -> bool {
        now - self.delays.dip_at > interval && now - self.drained_at > 5.0
    }

    /// Ends a drain, and decides from its last round whether other flows fill the queue.
    fn drained(&mut self, now: f64, rate: f64, round_min_rtt: f64) {
        // A quarter of a deep queue is not empty: other flows can keep that much queued during a
        // drain.
        let short = self.short_queue().min(self.delays.min_rtt / 4.0).max(0.001);
        let empty = round_min_rtt - self.delays.min_rtt < short;

        self.drained_at = now;
        self.delays.expect_dip(now, round_min_rtt);
        self.enter_steady();

        if !self.contended && !empty && self.rate_has_fallen() {
            // Taking this delay as the base RTT would yield to the other flows permanently.
            return self.resume_contended(now);
        }

        if !self.contended || now - self.delays.min_rtt_at > MIN_RTT_EXPIRY_S {
            self.delays.set_min_rtt(now, round_min_rtt);
        }
        if !self.contended {
            self.alone_rate = self.delivery.rate();
        } else if empty && !self.has_less_than(SHARE_ALONE, self.delivery.rate()) {
            self.contended = false;
            self.foreign_queue_rounds = 0;
            self.alone_at = now;
            self.alone_rate = rate.max(self.delivery.rate() / 2.0);
        } else {
            return;
        }
        self.best_rate = self.delivery.rate();
    }
}

#[allow(clippy::cast_precision_loss, reason = "far below 2^52 bytes")]
fn float(bytes: u64) -> f64 {
    bytes as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends single packets on a 20 ms path. QUIC allows the peer to delay each ACK by 25 ms.
    #[test]
    fn delayed_acks_of_an_idle_flow_do_not_indicate_contention() {
        for limited in [true, false] {
            let mut congestion = Congestion::new(1452);
            congestion.enter_steady();
            congestion.alone_rate = 10e6;
            for packet in 0..8 {
                let sent = Duration::from_millis(100 * packet);
                let acked = sent + Duration::from_millis(if packet == 0 { 20 } else { 45 });
                congestion.on_sent(sent, 80);
                congestion.on_ack(acked, sent, 80, limited);
                congestion.on_end_acks(acked, 0);
            }
            assert_eq!(congestion.contended, !limited);
        }
    }
}
