//! One link with one queue, that loses packets by chance and by overflow, and senders who always have
//! more to send. Seconds and bytes are floats; the same input gives the same outcome.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use towline_link::congestion::Congestion;

use super::MTU;
use super::cubic::Cubic;

const PACKET: f64 = MTU as f64;
/// No router's queue is shorter, in packets.
const QUEUE_LEAST: f64 = 30.0;
/// Packets that [`Kind::Linux`] sends at once, at most.
const BURST: f64 = 4.0;
/// The last seconds are measured.
const MEASURED_S: f64 = 30.0;

#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) mbit: f64,
    pub(crate) round_trip_ms: f64,
    /// How much it takes: in shares of what is on the link itself.
    pub(crate) queue: f64,
    pub(crate) loss_percent: f64,
    /// Acknowledgements come together, so often.
    pub(crate) burst_ms: f64,
    /// From the first second on the other end is busy: it looks at what came after pauses of up to so long.
    pub(crate) busy_ms: f64,
    /// From this second on it has another rate and round trip.
    pub(crate) then: Option<(f64, f64, f64)>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Ours,
    Cubic,
    /// Cubic as Linux sends it: several packets at once (TSO). Of a full queue it hears more often than one
    /// who paces.
    Linux,
    /// Cubic from a server that is so many milliseconds further away.
    Far(f64),
}

pub(crate) struct Outcome {
    /// Of each sender.
    pub(crate) mbit: Vec<f64>,
    queued: Vec<f64>,
}

impl Outcome {
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an index")]
    pub(crate) fn queued_ms(&self, quantile: f64) -> f64 {
        1e3 * self.queued[(quantile * (self.queued.len() - 1) as f64) as usize]
    }
}

/// Plays so many seconds with senders that begin at these.
pub(crate) fn play(link: &Link, senders: &[(Kind, f64)], seconds: f64) -> Outcome {
    measure(link, senders, seconds, MEASURED_S)
}

/// The minute from when the last sender begins.
pub(crate) fn first_minute(link: &Link, senders: &[(Kind, f64)]) -> Outcome {
    let last = senders.iter().map(|(_, at)| *at).fold(0.0, f64::max);
    measure(link, senders, last + 60.0, 60.0)
}

fn measure(link: &Link, senders: &[(Kind, f64)], seconds: f64, measured: f64) -> Outcome {
    let mut play = Play {
        events: BinaryHeap::new(),
        count: 0,
        chance: 88_172_645_463_325_252,
        rate: link.mbit * 1e6 / 8.0,
        round_trip: link.round_trip_ms / 1e3,
        queue: 0.0,
        free_at: 0.0,
        looks_at: 1.0,
        link,
        senders: senders.iter().map(|&(kind, at)| Sender::new(kind, at)).collect(),
        queued: Vec::new(),
    };
    play.queue = (link.queue * play.rate * play.round_trip).max(QUEUE_LEAST * PACKET);
    for (sender, &(_, at)) in senders.iter().enumerate() {
        play.later(at, What::Look { sender });
    }
    let from = seconds - measured;
    let mut before = None;
    while let Some(event) = play.events.pop().filter(|event| event.at < seconds) {
        if event.at >= from && before.is_none() {
            before = Some(play.senders.iter().map(|sender| sender.arrived).collect::<Vec<_>>());
            play.queued.clear();
        }
        play.step(event.at, event.what);
    }
    play.queued.sort_by(f64::total_cmp);
    let arrived = play.senders.iter().zip(before.unwrap());
    let mbit = arrived.map(|(sender, before)| (sender.arrived - before) * 8e-6 / measured);
    Outcome { mbit: mbit.collect(), queued: play.queued }
}

#[derive(Debug, Clone, Copy)]
enum What {
    /// The sender hears of a packet's arrival.
    Acknowledged { sender: usize, number: u64 },
    /// Its pacer lets it go on.
    Paced { sender: usize },
    /// It looks whether anything arrives at all.
    Look { sender: usize },
}

struct Event {
    at: f64,
    /// Of events at the same time, the older goes first.
    count: u64,
    what: What,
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
    heard_at: f64,
    smoothed: f64,
    /// quinn's pacer: bytes that may go at once, since when, and when it goes on.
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
            heard_at: began,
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
        self.heard_at = now;
        let Ok(index) = self.out.binary_search_by_key(&number, |packet| packet.number) else {
            return; // taken for lost before
        };
        let packet = &mut self.out[index];
        packet.arrived = true;
        let sent = packet.sent;
        self.in_flight -= PACKET;
        self.arrived += PACKET;
        self.smoothed += (now - sent - self.smoothed) / 8.0;
        let (at, sent_at, in_flight) = (self.time(now), self.time(sent), self.in_flight);
        match &mut self.control {
            Control::Ours(congestion) => {
                congestion.arrived(at, sent_at, MTU.into(), false);
                congestion.told_arrivals(at, whole(in_flight));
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
        let (at, sent_at) = (self.time(now), self.time(sent));
        match &mut self.control {
            Control::Ours(congestion) => congestion.lost(at, sent_at, MTU.into()),
            Control::Cubic(cubic) => cubic.lost(now, sent),
        }
    }

    /// If nothing arrived for long, all is lost.
    fn look(&mut self, now: f64) {
        if now - self.heard_at < 0.2 + 3.0 * self.smoothed || self.out.is_empty() {
            return;
        }
        self.heard_at = now;
        self.out.clear();
        self.in_flight = 0.0;
        match &mut self.control {
            Control::Ours(congestion) => congestion.silent(),
            Control::Cubic(cubic) => cubic.silent(),
        }
    }

    /// Whether it waits until the window has room for a burst.
    fn defers(&self) -> bool {
        let burst = (self.window() / 8.0).min(BURST * PACKET);
        matches!(self.kind, Kind::Linux) && self.in_flight + burst > self.window()
    }

    /// Whether the pacer lets a packet go; else when it will.
    fn pace(&mut self, now: f64) -> Result<(), f64> {
        if let Control::Cubic(_) = self.control {
            return Ok(()); // TCP's acknowledgements are its clock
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

struct Play<'a> {
    link: &'a Link,
    events: BinaryHeap<Event>,
    count: u64,
    chance: u64,
    /// In bytes per second, seconds, and bytes.
    rate: f64,
    round_trip: f64,
    queue: f64,
    /// When the link has sent all that waits.
    free_at: f64,
    /// When a busy other end looks next.
    looks_at: f64,
    senders: Vec<Sender>,
    queued: Vec<f64>,
}

impl Play<'_> {
    fn later(&mut self, at: f64, what: What) {
        self.count += 1;
        self.events.push(Event { at, count: self.count, what });
    }

    fn step(&mut self, now: f64, what: What) {
        if let Some((_, mbit, round_trip_ms)) = self.link.then.filter(|then| now >= then.0) {
            let rate = mbit * 1e6 / 8.0;
            self.free_at = now + (self.free_at - now).max(0.0) * self.rate / rate;
            (self.rate, self.round_trip) = (rate, round_trip_ms / 1e3);
        }
        let sender = match what {
            What::Acknowledged { sender, number } => {
                self.senders[sender].acknowledged(now, number);
                sender
            }
            What::Paced { sender } => {
                self.senders[sender].paced_until = None;
                sender
            }
            What::Look { sender } => {
                self.senders[sender].look(now);
                self.later(now + 0.05, what);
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
                    self.later(until, What::Paced { sender: index });
                }
                return;
            }
            let number = sender.next;
            sender.next += 1;
            sender.in_flight += PACKET;
            sender.out.push_back(Packet { number, sent: now, arrived: false });
            let at = sender.time(now);
            if let Control::Ours(congestion) = &mut sender.control {
                congestion.sent(at, MTU.into());
            }
            if let Some(at) = self.carry(now) {
                self.later(at + further, What::Acknowledged { sender: index, number });
            }
        }
    }

    /// When the sender hears of a packet's arrival, if it arrives.
    fn carry(&mut self, now: f64) -> Option<f64> {
        let waits = (self.free_at - now).max(0.0);
        if waits * self.rate + PACKET > self.queue || self.draws() < self.link.loss_percent / 100.0
        {
            return None;
        }
        self.queued.push(waits);
        self.free_at = now + waits + PACKET / self.rate;
        let at = self.free_at + self.round_trip;
        if self.link.busy_ms > 0.0 && at > 1.0 {
            while self.looks_at < at {
                self.looks_at += self.draws() * self.link.busy_ms / 1e3;
            }
            return Some(self.looks_at);
        }
        let burst = self.link.burst_ms / 1e3;
        Some(if burst > 0.0 { (at / burst).ceil() * burst } else { at })
    }

    /// From 0 to 1 (xorshift).
    fn draws(&mut self) -> f64 {
        self.chance ^= self.chance << 13;
        self.chance ^= self.chance >> 7;
        self.chance ^= self.chance << 17;
        (self.chance >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole packets")]
fn whole(bytes: f64) -> u64 {
    bytes.max(0.0) as u64
}
