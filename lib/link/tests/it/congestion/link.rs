//! A deterministic simulator of one bottleneck link with random loss, a drop-tail queue and senders
//! that always have data. Seconds and bytes are floats.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use towline_link::congestion::Congestion;

use super::MTU;
use super::cubic::Cubic;

const PACKET: f64 = MTU as f64;
/// Minimum queue size in packets.
const QUEUE_MIN: f64 = 30.0;
/// Largest burst of a [`Kind::Linux`] sender, in packets.
const BURST: f64 = 4.0;
/// Fraction of a busy receiver's pauses that are stalls.
const STALL_SHARE: f64 = 0.002;
/// Length of the measured period at the end of a run.
const MEASURED_S: f64 = 30.0;

#[derive(Debug, Clone, Default)]
pub(crate) struct Link {
    pub(crate) mbit: f64,
    pub(crate) round_trip_ms: f64,
    /// Queue size as a multiple of the bandwidth-delay product.
    pub(crate) queue: f64,
    pub(crate) loss_percent: f64,
    /// Interval at which acknowledgements are batched.
    pub(crate) burst_ms: f64,
    /// Longest pause of a busy receiver, from the first second on.
    pub(crate) busy_ms: f64,
    /// Longest of a busy receiver's occasional stalls.
    pub(crate) stall_ms: f64,
    /// A change of the link: its time in seconds, the new rate and the new RTT.
    pub(crate) then: Option<(f64, f64, f64)>,
}

/// Creates a constant link whose receiver acknowledges at once.
pub(crate) fn link(mbit: f64, round_trip_ms: f64, queue: f64, loss_percent: f64) -> Link {
    Link { mbit, round_trip_ms, queue, loss_percent, ..Link::default() }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Ours,
    Cubic,
    /// Cubic with Linux's bursts (TSO), which a full queue drops more often than paced packets.
    Linux,
    /// Cubic with this many milliseconds of extra RTT.
    Far(f64),
}

pub(crate) struct Outcome {
    /// Throughput of each sender.
    pub(crate) mbit: Vec<f64>,
    queued: Vec<f64>,
}

impl Outcome {
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an index")]
    pub(crate) fn queued_ms(&self, quantile: f64) -> f64 {
        1e3 * self.queued[(quantile * (self.queued.len() - 1) as f64) as usize]
    }
}

/// Simulates `seconds` with the given senders and their start times.
pub(crate) fn simulate(link: &Link, senders: &[(Kind, f64)], seconds: f64) -> Outcome {
    measure(link, senders, seconds, MEASURED_S)
}

/// Measures the first minute after the last sender starts.
pub(crate) fn first_minute(link: &Link, senders: &[(Kind, f64)]) -> Outcome {
    let last = senders.iter().map(|(_, at)| *at).fold(0.0, f64::max);
    measure(link, senders, last + 60.0, 60.0)
}

fn measure(link: &Link, senders: &[(Kind, f64)], seconds: f64, measured: f64) -> Outcome {
    let mut sim = Simulation {
        events: BinaryHeap::new(),
        count: 0,
        rng: 88_172_645_463_325_252,
        rate: link.mbit * 1e6 / 8.0,
        round_trip: link.round_trip_ms / 1e3,
        queue: 0.0,
        free_at: 0.0,
        reads_at: 1.0,
        link,
        senders: senders.iter().map(|&(kind, at)| Sender::new(kind, at)).collect(),
        queued: Vec::new(),
    };
    sim.queue = (link.queue * sim.rate * sim.round_trip).max(QUEUE_MIN * PACKET);
    for (sender, &(_, at)) in senders.iter().enumerate() {
        sim.schedule(at, EventKind::CheckTimeout { sender });
    }
    let from = seconds - measured;
    let mut before = None;
    while let Some(event) = sim.events.pop().filter(|event| event.at < seconds) {
        if event.at >= from && before.is_none() {
            before = Some(sim.senders.iter().map(|sender| sender.arrived).collect::<Vec<_>>());
            sim.queued.clear();
        }
        sim.step(event.at, event.kind);
    }
    sim.queued.sort_by(f64::total_cmp);
    let arrived = sim.senders.iter().zip(before.unwrap());
    let mbit = arrived.map(|(sender, before)| (sender.arrived - before) * 8e-6 / measured);
    Outcome { mbit: mbit.collect(), queued: sim.queued }
}

#[derive(Debug, Clone, Copy)]
enum EventKind {
    /// An acknowledgement reaches the sender.
    Acknowledged { sender: usize, number: u64 },
    /// The sender's pacing timer fires.
    Paced { sender: usize },
    /// The sender checks for a retransmission timeout.
    CheckTimeout { sender: usize },
}

struct Event {
    at: f64,
    /// Sequence number that orders simultaneous events.
    count: u64,
    kind: EventKind,
}

impl Ord for Event {
    fn cmp(&self, other: &Self) -> Ordering {
        other.at.total_cmp(&self.at).then(other.count.cmp(&self.count))
    }
}
impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl PartialEq for Event {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl Eq for Event {}

enum Control {
    Ours(Box<Congestion>),
    Cubic(Cubic),
}

struct Packet {
    number: u64,
    sent: f64,
    arrived: bool,
}

struct Sender {
    kind: Kind,
    control: Control,
    began: f64,
    next: u64,
    out: VecDeque<Packet>,
    in_flight: f64,
    arrived: f64,
    acked_at: f64,
    smoothed: f64,
    /// State of quinn's pacer: available bytes, the last refill, and the pending timer.
    tokens: f64,
    filled_at: f64,
    paced_until: Option<f64>,
}

impl Sender {
    fn new(kind: Kind, began: f64) -> Self {
        Self {
            kind,
            control: match kind {
                Kind::Ours => Control::Ours(Box::new(Congestion::new(MTU))),
                Kind::Cubic | Kind::Linux | Kind::Far(_) => Control::Cubic(Cubic::default()),
            },
            began,
            next: 0,
            out: VecDeque::new(),
            in_flight: 0.0,
            arrived: 0.0,
            acked_at: began,
            smoothed: 0.02,
            tokens: 10.0 * PACKET,
            filled_at: began,
            paced_until: None,
        }
    }

    fn time(&self, at: f64) -> Duration {
        Duration::from_secs_f64((at - self.began).max(0.0))
    }

    fn window(&self) -> f64 {
        match &self.control {
            Control::Ours(congestion) => congestion.window(),
            Control::Cubic(cubic) => cubic.window * PACKET,
        }
    }

    fn acknowledged(&mut self, now: f64, number: u64) {
        self.acked_at = now;
        let Ok(index) = self.out.binary_search_by_key(&number, |packet| packet.number) else {
            return; // already declared lost
        };
        let packet = &mut self.out[index];
        packet.arrived = true;
        let sent = packet.sent;
        self.in_flight -= PACKET;
        self.arrived += PACKET;
        self.smoothed += (now - sent - self.smoothed) / 8.0;
        let at = self.time(now);
        let sent_at = self.time(sent);
        let in_flight = self.in_flight;
        match &mut self.control {
            Control::Ours(congestion) => {
                congestion.on_ack(at, sent_at, MTU.into(), false);
                congestion.on_end_acks(at, whole(in_flight));
            }
            Control::Cubic(cubic) => cubic.arrived(now, sent, number, self.next),
        }
        while let Some(packet) = self.out.front() {
            if !packet.arrived && packet.number + 3 > number {
                break;
            }
            if let Some(packet) = self.out.pop_front().filter(|packet| !packet.arrived) {
                self.lost(now, packet.sent);
            }
        }
    }

    fn lost(&mut self, now: f64, sent: f64) {
        self.in_flight -= PACKET;
        let at = self.time(now);
        let sent_at = self.time(sent);
        match &mut self.control {
            Control::Ours(congestion) => congestion.on_loss(at, sent_at, MTU.into()),
            Control::Cubic(cubic) => cubic.lost(now, sent),
        }
    }

    /// Declares all packets lost if none has been acknowledged for too long.
    fn check_timeout(&mut self, now: f64) {
        if now - self.acked_at < 0.2 + 3.0 * self.smoothed || self.out.is_empty() {
            return;
        }
        self.acked_at = now;
        self.out.clear();
        self.in_flight = 0.0;
        match &mut self.control {
            Control::Ours(congestion) => congestion.on_persistent_congestion(),
            Control::Cubic(cubic) => cubic.silent(),
        }
    }

    /// Returns whether the sender waits for window space for a whole burst.
    fn defers(&self) -> bool {
        let burst = (self.window() / 8.0).min(BURST * PACKET);
        matches!(self.kind, Kind::Linux) && self.in_flight + burst > self.window()
    }

    /// Takes pacing tokens for one packet, or returns the time at which to retry.
    fn pace(&mut self, now: f64) -> Result<(), f64> {
        if let Control::Cubic(_) = self.control {
            return Ok(()); // TCP is ACK-clocked
        }
        let window = self.window();
        let most = (window * 0.002 / self.smoothed).clamp(10.0 * PACKET, 256.0 * PACKET);
        let more = 1.25 * window * (now - self.filled_at) / self.smoothed;
        self.tokens = (self.tokens + more).min(most);
        self.filled_at = now;
        if self.tokens < PACKET {
            return Err(now + 0.8 * (most - self.tokens) * self.smoothed / window);
        }
        self.tokens -= PACKET;
        Ok(())
    }
}

struct Simulation<'a> {
    link: &'a Link,
    events: BinaryHeap<Event>,
    count: u64,
    rng: u64,
    /// The rate in bytes per second, the RTT in seconds and the queue size in bytes.
    rate: f64,
    round_trip: f64,
    queue: f64,
    /// Time at which the queue will be empty.
    free_at: f64,
    /// Time at which a busy receiver next reads.
    reads_at: f64,
    senders: Vec<Sender>,
    queued: Vec<f64>,
}

impl Simulation<'_> {
    fn schedule(&mut self, at: f64, kind: EventKind) {
        self.count += 1;
        self.events.push(Event { at, count: self.count, kind });
    }

    fn step(&mut self, now: f64, kind: EventKind) {
        if let Some((_, mbit, round_trip_ms)) = self.link.then.filter(|then| now >= then.0) {
            let rate = mbit * 1e6 / 8.0;
            self.free_at = now + (self.free_at - now).max(0.0) * self.rate / rate;
            (self.rate, self.round_trip) = (rate, round_trip_ms / 1e3);
        }
        let sender = match kind {
            EventKind::Acknowledged { sender, number } => {
                self.senders[sender].acknowledged(now, number);
                sender
            }
            EventKind::Paced { sender } => {
                self.senders[sender].paced_until = None;
                sender
            }
            EventKind::CheckTimeout { sender } => {
                self.senders[sender].check_timeout(now);
                self.schedule(now + 0.05, kind);
                sender
            }
        };
        self.send(now, sender);
    }

    fn send(&mut self, now: f64, index: usize) {
        if self.senders[index].defers() {
            return;
        }
        let further = if let Kind::Far(ms) = self.senders[index].kind { ms / 1e3 } else { 0.0 };
        while self.senders[index].in_flight + PACKET <= self.senders[index].window() {
            let sender = &mut self.senders[index];
            if let Err(until) = sender.pace(now) {
                if sender.paced_until.is_none() {
                    sender.paced_until = Some(until);
                    self.schedule(until, EventKind::Paced { sender: index });
                }
                return;
            }
            let number = sender.next;
            sender.next += 1;
            sender.in_flight += PACKET;
            sender.out.push_back(Packet { number, sent: now, arrived: false });
            let at = sender.time(now);
            if let Control::Ours(congestion) = &mut sender.control {
                congestion.on_sent(at, MTU.into());
            }
            if let Some(at) = self.transmit(now) {
                self.schedule(at + further, EventKind::Acknowledged { sender: index, number });
            }
        }
    }

    /// Sends a packet over the link. Returns the time of its acknowledgement, or `None` if it is
    /// lost.
    fn transmit(&mut self, now: f64) -> Option<f64> {
        let waits = (self.free_at - now).max(0.0);
        if waits * self.rate + PACKET > self.queue || self.random() < self.link.loss_percent / 100.0
        {
            return None;
        }
        self.queued.push(waits);
        self.free_at = now + waits + PACKET / self.rate;
        let at = self.free_at + self.round_trip;
        if self.link.busy_ms > 0.0 && at > 1.0 {
            while self.reads_at < at {
                let stalls = self.link.stall_ms > 0.0 && self.random() < STALL_SHARE;
                let longest_ms = if stalls { self.link.stall_ms } else { self.link.busy_ms };
                self.reads_at += self.random() * longest_ms / 1e3;
            }
            return Some(self.reads_at);
        }
        let burst = self.link.burst_ms / 1e3;
        Some(if burst > 0.0 { (at / burst).ceil() * burst } else { at })
    }

    /// Returns a random number from 0 to 1 (xorshift).
    fn random(&mut self) -> f64 {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        (self.rng >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole packets")]
fn whole(bytes: f64) -> u64 {
    bytes.max(0.0) as u64
}
