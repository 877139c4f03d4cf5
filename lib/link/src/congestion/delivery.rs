//! Delivery rate estimation (draft-cheng-iccrg-delivery-rate-estimation), with a maximum filter
//! over ten rounds.

use std::collections::VecDeque;

const ROUNDS: usize = 10;
/// Limit on tracked sends. Older sends yield no sample.
const SENDS_MAX: usize = 20_000;

/// The delivery state at the time of a send.
#[derive(Debug, Clone, Copy)]
struct Send {
    at: f64,
    in_flight: f64,
    delivered: f64,
    delivered_at: f64,
    newest_at: f64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Delivery {
    /// Total bytes delivered, the time of the last delivery, and the send time of the newest
    /// delivered packet.
    delivered: f64,
    delivered_at: f64,
    newest_at: f64,
    sends: VecDeque<Send>,
    /// The send state of the newest packet in the ACK frame being processed.
    sample: Option<Send>,
    /// Bytes delivered when this round began. A round ends when a packet sent during it is
    /// acknowledged.
    round_since: f64,
    last_round: f64,
    round_rate: f64,
    rates: VecDeque<f64>,
    /// Bytes in flight at send time: summed over this round's bytes, and the mean of the last
    /// round.
    round_load: f64,
    last_load: f64,
}

impl Delivery {
    /// Records a send. `in_flight` excludes the bytes being sent.
    pub(super) fn sent(&mut self, now: f64, in_flight: f64) {
        if in_flight <= 0.0 {
            // Idle time must not count towards a sample.
            self.delivered_at = now;
            self.newest_at = now;
        }

        if self.sends.len() == SENDS_MAX {
            self.sends.pop_front();
        }
        let Self { delivered, delivered_at, newest_at, .. } = *self;
        self.sends.push_back(Send { at: now, in_flight, delivered, delivered_at, newest_at });
    }

    pub(super) fn arrived(&mut self, now: f64, sent: f64, bytes: f64) {
        self.delivered += bytes;
        self.delivered_at = now;

        while self.sends.get(1).is_some_and(|next| next.at <= sent) {
            self.sends.pop_front();
        }
        if let Some(send) = self.sends.front().filter(|send| send.at <= sent) {
            self.sample = Some(Send { at: sent, ..*send });
            self.round_load += bytes * send.in_flight;
        }
    }

    /// Takes a rate sample at the end of an ACK frame. Returns true if a round has ended.
    pub(super) fn measure(&mut self, now: f64, min_rtt: f64) -> bool {
        let Some(send) = self.sample.take() else { return false };

        // Use the longer interval, so that neither send bursts nor ACK bursts inflate the rate.
        let interval = (now - send.delivered_at).max(send.at - send.newest_at);
        self.newest_at = send.at;
        if interval > 0.0 && interval >= 0.9 * min_rtt {
            self.round_rate = self.round_rate.max((self.delivered - send.delivered) / interval);
        }

        send.delivered >= self.round_since
    }

    /// Ends a round and returns its rate. An application-limited round can only raise the estimate.
    pub(super) fn end_round(&mut self, limited: bool) -> f64 {
        let rate = self.round_rate;
        if !limited || rate >= self.rate() {
            self.rates.push_back(rate);
            if self.rates.len() > ROUNDS {
                self.rates.pop_front();
            }
        }

        self.last_round = self.delivered - self.round_since;
        self.last_load = std::mem::take(&mut self.round_load) / self.last_round.max(1.0);
        self.round_since = self.delivered;
        self.round_rate = 0.0;
        rate
    }

    /// Returns the delivery rate in bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.rates.iter().copied().fold(self.round_rate, f64::max)
    }

    /// Returns the bytes delivered in the last round.
    pub(super) fn last_round(&self) -> f64 {
        self.last_round
    }

    /// Returns the mean bytes in flight when the last round's packets were sent.
    pub(super) fn last_load(&self) -> f64 {
        self.last_load
    }

    pub(super) fn reset(&mut self) {
        self.rates.clear();
        self.round_rate = 0.0;
    }
}
