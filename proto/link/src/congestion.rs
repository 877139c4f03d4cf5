//! Congestion control: how many bytes may be on their way.
//!
//! Cubic, which quinn brings, takes each lost packet for a full queue: where 1 % is lost by chance, it
//! uses a tenth of the link. This controller also looks at what chance does not do: a queue that grows
//! makes every packet later, and loses none before it is full.
//!
//! ```text
//! Start ── the rate grows no more, or a queue ──► Steady ◄──► Drain (every ten seconds, a round trip)
//!   ▲                                               │  alone ◄── the drained queue is empty
//!   └────────── nothing arrives any more ───────────┘  contended ◄── it fills without us
//! ```
//!
//! - **Alone**, the window is what the path holds (delivery rate × shortest round trip, as BBR measures
//!   them) and a few packets whose queue shows when the rate changes (TCP Vegas). With the square root
//!   of the path as their number, several such connections share a link equally, and the queue stays
//!   below a few milliseconds.
//! - **Contended**, others fill the queue, and who did not would get nothing: the window grows and
//!   shrinks as Cubic's does (RFC 9438), but not for losses that chance explains. That alone is not fair: paced
//!   packets slip into a full queue where TCP's bursts are lost. So it measures what the link carries for
//!   all, and takes more than half of that only where the others leave it.
//! - **Drain** halves what is on its way. It shows the path's own delay, and whether a queue is ours.
//! - A delay that is the same whatever is sent is no queue: the path has become longer, and is measured anew.
//!
//! It decides from what it is told, without a clock or sockets; [`controller`] puts it into quinn.
//! `tests/congestion` plays it on simulated links, beside Cubic. Decisions 0029 and 0040 say more.

mod capacity;
pub(crate) mod controller;
mod cubic;
mod delays;
mod delivery;
mod path_change;
mod random_loss;

use std::time::Duration;

use capacity::{Capacity, Round};
use cubic::Cubic;
use delays::Delays;
use delivery::Delivery;
use path_change::PathChangeDetector;
use random_loss::RandomLossEstimator;

/// Sent at once on a new path, in packets; quinn paces them.
pub(crate) const INITIAL_PACKETS: u16 = 32;
const LEAST_PACKETS: f64 = 4.0;
/// After nothing arrived any more.
const AGAIN_PACKETS: f64 = 8.0;
/// A queue drained so often shows the path's own delay.
const DRAIN_EVERY_S: f64 = 10.0;
/// A share of the path's rate that is lost again so soon after others seemed gone: they were not.
const DOUBT_S: f64 = 15.0;
/// The shortest round trip is believed for so long without being seen again.
const FLOOR_AGE_MAX_S: f64 = 60.0;
/// A radio or a processor that wakes up makes a round later by up to so much.
const WAKING_S: f64 = 0.03;
/// Lost packets that are sent on top of what the path holds, at most this share.
const MADE_UP_MAX: f64 = 0.06;
/// A share of lost packets that is not mistaken: a few of a full queue pass for chance.
const LOSSY: f64 = 0.02;
/// Of a link that others want, too. A little more than half: each overflow takes some away.
const SHARE_MAX: f64 = 0.55;
/// Who has less grows three times as fast, for so long after the others came: Cubic takes minutes to make room.
const SHARE_LEAST: f64 = 0.42;
const NEWCOMER_S: f64 = 30.0;
/// Who has less is not alone, though a drain empties the queue.
const SHARE_ALONE: f64 = 0.75;
/// A round that measures the link is lighter by this share at most.
const LIGHTER_MAX: f64 = 0.2;

/// Sends, arrivals and losses in, a window out. Bytes and seconds are floats: what counts are their
/// quotients.
#[derive(Debug, Clone)]
pub struct Congestion {
    mtu: f64,
    in_flight: f64,
    phase: Phase,
    /// Others fill the queue, too.
    contended: bool,
    delivery: Delivery,
    delays: Delays,
    chance: RandomLossEstimator,
    level: PathChangeDetector,
    capacity: Capacity,
    /// The window at the start and while contended.
    cubic: Cubic,
    rounds: u64,
    /// The round in which the phase became steady.
    steady_since: u64,
    /// The application had less to send than it was allowed to.
    limited: bool,
    /// The round before this one was a trickle.
    has_rested: bool,
    /// Packets lost in this round by a queue, as it seems.
    round_lost: f64,
    /// Packets sent before were answered already.
    cut_at: f64,
    drained_at: f64,
    /// When the others came, and when they were gone.
    contended_at: f64,
    alone_at: f64,
    /// Rounds in a row with a queue that is not ours.
    strange_rounds: u32,
    /// The highest rate, in bytes per second: of the start, since the last drain, and seen alone.
    start_rate: f64,
    best_rate: f64,
    alone_rate: f64,
    /// Rounds of the start without a higher rate.
    full_rounds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Phase {
    Start,
    Steady,
    /// Until when, once less is on its way.
    Drain(Option<f64>),
}

impl Congestion {
    /// Of a new path, whose packets have `mtu` bytes.
    pub fn new(mtu: u16) -> Self {
        let mtu = f64::from(mtu);
        Self {
            mtu,
            in_flight: 0.0,
            phase: Phase::Start,
            contended: false,
            delivery: Delivery::default(),
            delays: Delays::default(),
            chance: RandomLossEstimator::default(),
            level: PathChangeDetector::default(),
            capacity: Capacity::default(),
            cubic: Cubic::new(f64::from(INITIAL_PACKETS) * mtu),
            rounds: 0,
            steady_since: 0,
            limited: false,
            has_rested: false,
            round_lost: 0.0,
            cut_at: -1.0,
            drained_at: 0.0,
            contended_at: 0.0,
            alone_at: f64::MIN,
            strange_rounds: 0,
            start_rate: 0.0,
            best_rate: 0.0,
            alone_rate: 0.0,
            full_rounds: 0,
        }
    }

    /// Bytes that may be on their way.
    pub fn window(&self) -> f64 {
        let window = match self.phase {
            _ if !self.delays.known() => self.cubic.window,
            Phase::Start if self.rounds > 2 => {
                let initial = f64::from(INITIAL_PACKETS) * self.mtu;
                self.cubic.window.min((2.0 * self.held() + self.extra()).max(initial))
            }
            Phase::Start => self.cubic.window,
            Phase::Steady if self.contended => self.contending() - self.capacity.left_out(),
            Phase::Steady => self.filling(),
            Phase::Drain(_) => self.held() / 2.0,
        };
        window.max(LEAST_PACKETS * self.mtu)
    }

    /// The path takes packets of another size.
    pub fn set_mtu(&mut self, mtu: u16) {
        self.mtu = f64::from(mtu);
    }

    /// Bytes were sent.
    pub fn sent(&mut self, now: Duration, bytes: u64) {
        self.delivery.sent(now.as_secs_f64(), self.in_flight);
        self.in_flight += float(bytes);
    }

    /// A packet arrived that was `sent` then. `limited`: the application has nothing more to send.
    pub fn arrived(&mut self, now: Duration, sent: Duration, bytes: u64, limited: bool) {
        let (now, sent, bytes) = (now.as_secs_f64(), sent.as_secs_f64(), float(bytes));
        self.in_flight = (self.in_flight - bytes).max(0.0);
        self.delivery.arrived(now, sent, bytes);
        let believed = self.delays.floor;
        self.delays.seen(now, now - sent);
        if believed < f64::MAX && self.delays.floor < 0.95 * believed - 0.000_5 {
            self.chance.forget(); // there was a queue when it was thought to be empty
        }
        if self.no_queue() {
            self.chance.arrived(bytes / self.mtu);
        }
        self.limited |= limited;
        match self.phase {
            _ if limited => {}
            Phase::Start => self.cubic.window += bytes,
            Phase::Steady if self.contended && self.cubic.window < self.ceiling() => {
                self.cubic.grow(now + self.delays.floor, bytes, self.mtu);
            }
            Phase::Steady | Phase::Drain(_) => {}
        }
    }

    /// All packets that one message acknowledges were told; so many bytes are still on their way.
    pub fn told_arrivals(&mut self, now: Duration, in_flight: u64) {
        let now = now.as_secs_f64();
        self.in_flight = float(in_flight);
        if self.delivery.measure(now, self.delays.floor) {
            self.end_round(now);
        }
        self.chance.fade(now);
        self.delays.fade(now);
    }

    /// Packets were lost, the last of which was `sent` then.
    pub fn lost(&mut self, now: Duration, sent: Duration, bytes: u64) {
        let (now, sent, bytes) = (now.as_secs_f64(), sent.as_secs_f64(), float(bytes));
        self.in_flight = (self.in_flight - bytes).max(0.0);
        if self.no_queue() {
            self.chance.lost(bytes / self.mtu);
            return;
        }
        if !self.answers(sent) {
            return;
        }
        self.round_lost += bytes / self.mtu;
        let packets = self.in_flight.max(self.delivery.last_round()) / self.mtu;
        let by_chance = match self.phase {
            // It doubles until something overflows.
            Phase::Start => 3.0 + 0.08 * packets,
            Phase::Steady | Phase::Drain(_) => self.chance.at_most(packets),
        };
        if self.round_lost > by_chance {
            self.give_way(now);
        }
    }

    /// A router marked packets instead of losing them (ECN).
    pub fn marked(&mut self, now: Duration, sent: Duration) {
        if self.answers(sent.as_secs_f64()) {
            self.give_way(now.as_secs_f64());
        }
    }

    /// Nothing arrived for several round trips: whatever was known of the path is old.
    pub fn silent(&mut self) {
        self.phase = Phase::Start;
        self.contended = false;
        self.cubic.window = AGAIN_PACKETS * self.mtu;
        self.delivery.forget();
        self.capacity = Capacity::default();
        (self.start_rate, self.full_rounds) = (0.0, 0);
    }

    /// Whether a loss is news: not of a queue that a smaller window empties already.
    fn answers(&self, sent: f64) -> bool {
        sent > self.cut_at && (self.phase == Phase::Start || self.rounds >= self.steady_since + 3)
    }

    /// A queue overflowed.
    fn give_way(&mut self, now: f64) {
        self.cut_at = now;
        self.round_lost = 0.0;
        if self.phase == Phase::Start {
            self.end_start(now);
            return;
        }
        self.capacity.disturb();
        self.level.forget(); // a queue that is full is level, too
        // Not the window of a drain or of a light round: that is small for a moment only.
        let window = if self.contended { self.contending() } else { self.filling() };
        self.cubic.shrink(now, window, self.mtu);
        if !self.contended {
            self.contend(now);
        }
    }

    /// Its window is twice what the path takes: too much to contend with later.
    fn end_start(&mut self, now: f64) {
        if self.delays.known() {
            self.cubic.hold(now, 1.25 * self.held() + self.extra());
        }
        self.settle();
    }

    fn settle(&mut self) {
        self.phase = Phase::Steady;
        self.capacity.disturb();
        self.steady_since = self.rounds;
    }

    /// With the window of before: the others gave up nothing while we made room for them.
    fn join_others(&mut self, now: f64) {
        self.cubic.hold(now, self.cubic.window);
        self.contend(now);
    }

    fn contend(&mut self, now: f64) {
        self.contended = true;
        self.contended_at = now;
        self.capacity.disturb();
        self.strange_rounds = 0;
        self.drained_at = now;
        self.delays.expect_dip(now, f64::MAX);
    }

    /// What the path holds without a queue.
    fn held(&self) -> f64 {
        self.delivery.rate() * self.delays.floor
    }

    fn extra(&self) -> f64 {
        (self.held() / self.mtu).sqrt().max(LEAST_PACKETS) * self.mtu
    }

    /// Fills the path and a little of its queue, whatever chance takes away and however late the
    /// other end tells of arrivals.
    fn filling(&self) -> f64 {
        // So many are lost where the queue has no room for the spread.
        let overflows = self.chance.share() > 2.0 * MADE_UP_MAX;
        let spread = if overflows { 0.0 } else { self.delays.spread };
        self.delivery.rate() * (self.delays.floor + spread) / self.arriving() + self.extra()
    }

    /// The share of packets that chance leaves, as far as the others are made up for.
    fn arriving(&self) -> f64 {
        1.0 - self.chance.share().min(MADE_UP_MAX)
    }

    fn contending(&self) -> f64 {
        self.cubic.window.min(self.ceiling())
    }

    fn ceiling(&self) -> f64 {
        self.half().min(self.as_tcp())
    }

    /// Where much is lost, TCP's window is a few packets (Mathis et al., 1997), too few to measure a link by.
    /// No more than that, or what TCP leaves.
    fn as_tcp(&self) -> f64 {
        let lost = self.chance.share();
        if lost < LOSSY {
            return f64::MAX;
        }
        ((1.5 / lost).sqrt() * self.mtu).max(self.filling())
    }

    /// Half of the link, or what the others leave of it.
    fn half(&self) -> f64 {
        // A link that seems to carry less than it has just done was measured through the pauses of a busy peer.
        let capacity = self.capacity.rate().filter(|capacity| *capacity > self.delivery.rate());
        let Some(capacity) = capacity else { return f64::MAX };
        // What is lost counts as load and waits in no queue: the link seems faster by as much.
        let half = SHARE_MAX * capacity * self.arriving() * self.delays.mean;
        // Without the spread: here that is the queue of the others.
        half.max(self.held() / self.arriving() + self.extra())
    }

    /// Whether a rate is known to be below this share of the link.
    fn has_less_than(&self, share: f64, rate: f64) -> bool {
        self.capacity.rate().is_some_and(|capacity| rate < share * capacity)
    }

    /// As far as the last packet saw.
    fn no_queue(&self) -> bool {
        self.delays.queue() <= self.short_queue()
    }

    /// A queue not longer than this loses no packets.
    fn short_queue(&self) -> f64 {
        let short = (self.delays.longest_queue() / 4.0).max(0.000_2);
        match self.phase {
            Phase::Start => short.min(0.000_5 + self.delays.floor / 32.0),
            Phase::Steady | Phase::Drain(_) => short,
        }
    }

    fn end_round(&mut self, now: f64) {
        self.rounds += 1;
        let rate = self.delivery.end_round(self.limited);
        let steady = self.phase == Phase::Steady && self.rounds > self.steady_since + 4;
        // QUIC tells of every second packet. Who has little to send makes pauses himself.
        let usual = if self.limited { f64::MAX } else { 2.0 * self.mtu / self.delivery.rate() };
        let least = self.delays.end_round(steady, usual);
        let queue = least - self.delays.floor;
        if self.trickles() {
            self.capacity = Capacity::default(); // the link may be another one when there is more to send
        } else {
            self.level.note(queue, self.delivery.last_round());
        }
        match self.phase {
            _ if self.is_longer() || self.wakes_elsewhere(queue) => self.start_again(now, least),
            Phase::Start => self.start_round(now, rate, queue),
            Phase::Steady if self.contended => self.contended_round(now, queue),
            Phase::Steady => self.alone_round(now, rate, queue),
            Phase::Drain(None) => {
                if self.in_flight <= (0.6 * self.held()).max((LEAST_PACKETS + 1.0) * self.mtu) {
                    self.phase = Phase::Drain(Some(now + self.delays.floor / 2.0));
                }
            }
            Phase::Drain(Some(until)) if now >= until => self.drained(now, rate, least),
            Phase::Drain(Some(_)) => {}
        }
        self.round_lost = 0.0;
        self.has_rested = self.trickles();
        self.limited = false;
    }

    /// Of a single packet the other end tells late: a trickle says nothing of a queue.
    fn trickles(&self) -> bool {
        self.limited && self.delivery.last_round() <= LEAST_PACKETS * self.mtu
    }

    /// Whether what looks like a queue is another route, a VPN or another cell.
    fn is_longer(&self) -> bool {
        let rate = self.alone_rate.max(self.delivery.rate());
        !self.trickles() && self.level.is_no_queue(rate)
    }

    /// Whether the first round after a rest takes twice as long as the path did. Be it another path or the queue
    /// of others: the window of before is of no use, and would take many seconds to grow.
    fn wakes_elsewhere(&self, queue: f64) -> bool {
        self.has_rested && !self.trickles() && queue > self.delays.floor.max(WAKING_S)
    }

    /// Finds out what a path of this delay holds, from what it has just carried.
    fn start_again(&mut self, now: f64, floor: f64) {
        let window = self.held().max(self.delivery.last_round());
        self.silent();
        self.cubic.window = window.max(self.cubic.window);
        self.delays.set_floor(now, floor);
        self.delays.expect_dip(now, floor);
        self.level.forget();
        (self.strange_rounds, self.best_rate, self.drained_at) = (0, 0.0, now);
    }

    /// A single late round can be a hiccup of a wireless link.
    fn start_round(&mut self, now: f64, rate: f64, queue: f64) {
        if self.limited {
            return; // a trickle says nothing of what the path holds
        }
        let grew = rate >= 1.25 * self.start_rate;
        if grew {
            self.start_rate = rate;
        }
        if queue > (self.delays.floor / 4.0).max(0.004) {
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

    fn alone_round(&mut self, now: f64, rate: f64, queue: f64) {
        self.alone_rate = self.alone_rate.max(rate);
        let ours = (self.delays.floor / 4.0).min(0.01) + 0.001 + 8.0 * self.mtu / self.alone_rate;
        if !self.trickles() {
            self.strange_rounds = if queue > ours { self.strange_rounds + 1 } else { 0 };
        }
        let (rate, fell) = (self.delivery.rate(), self.has_fallen());
        let doubt = now - self.alone_at < DOUBT_S;
        if self.strange_rounds >= 4 || fell && doubt {
            self.join_others(now);
        } else if self.drain_due(now, DRAIN_EVERY_S) || fell && now - self.drained_at > 1.0 {
            self.phase = Phase::Drain(None);
        }
        self.best_rate = self.best_rate.max(rate);
    }

    fn has_fallen(&self) -> bool {
        self.delivery.rate() < 0.7 * self.best_rate
    }

    fn contended_round(&mut self, now: f64, queue: f64) {
        let round = Round { load: self.delivery.last_load(), round_trip: self.delays.mean };
        let spare = round.load * (queue / round.round_trip).min(LIGHTER_MAX);
        self.capacity.end_round(round, if spare >= self.mtu { spare } else { 0.0 });
        let is_new = now - self.contended_at < NEWCOMER_S && !self.limited;
        if is_new && self.has_less_than(SHARE_LEAST, self.cubic.window / round.round_trip) {
            self.cubic.skip(2.0 * round.round_trip);
        }
        let every = (30.0 * self.delays.smoothed).max(DRAIN_EVERY_S);
        let is_due = self.drain_due(now, every) || now - self.drained_at > 2.0 * every;
        // With less on its way it shows whether what has come so suddenly is a queue at all.
        let is_sudden = !self.trickles() && self.level.has_jumped();
        if is_due || is_sudden && now - self.alone_at > DOUBT_S {
            self.phase = Phase::Drain(None);
        }
    }

    /// Connections that see each other's drains do the next together, and see the path's own delay.
    fn drain_due(&self, now: f64, every: f64) -> bool {
        now - self.delays.dip_at > every && now - self.drained_at > 5.0
    }

    fn drained(&mut self, now: f64, rate: f64, least: f64) {
        // A quarter of a deep queue is not empty: others keep as much in it while we drain.
        let short = self.short_queue().min(self.delays.floor / 4.0).max(0.001);
        let empty = least - self.delays.floor < short;
        self.drained_at = now;
        self.delays.expect_dip(now, least);
        self.settle();
        if !self.contended && !empty && self.has_fallen() {
            // Who took this delay for the path's own would yield to the others for good.
            return self.join_others(now);
        }
        if !self.contended || now - self.delays.floor_at > FLOOR_AGE_MAX_S {
            self.delays.set_floor(now, least);
        }
        if !self.contended {
            self.alone_rate = self.delivery.rate();
        } else if empty && !self.has_less_than(SHARE_ALONE, self.delivery.rate()) {
            self.contended = false;
            self.strange_rounds = 0;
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

    /// Single packets on a path of 20 ms. QUIC lets the other end wait 25 ms before it tells of one.
    #[test]
    fn a_trickle_whose_arrivals_are_told_late_is_no_sign_of_others() {
        for limited in [true, false] {
            let mut congestion = Congestion::new(1452);
            congestion.settle();
            congestion.alone_rate = 10e6;
            for packet in 0..8 {
                let sent = Duration::from_millis(100 * packet);
                let told = sent + Duration::from_millis(if packet == 0 { 20 } else { 45 });
                congestion.sent(sent, 80);
                congestion.arrived(told, sent, 80, limited);
                congestion.told_arrivals(told, 0);
            }
            assert_eq!(congestion.contended, !limited);
        }
    }
}
