//! How fast data arrives: draft-cheng-iccrg-delivery-rate-estimation, and the best of ten rounds.

use std::collections::VecDeque;

const ROUNDS: usize = 10;
/// Sends on their way that are remembered; older ones give no sample.
const SENDS_MAX: usize = 20_000;

/// What was known when packets were sent.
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
    /// Bytes that arrived, when the last did, and when the newest packet of them was sent.
    delivered: f64,
    delivered_at: f64,
    newest_at: f64,
    sends: VecDeque<Send>,
    /// Of the newest packet in the acknowledgement that is being told.
    sample: Option<Send>,
    /// A round ends when something arrives that was sent after the one before ended.
    round_since: f64,
    last_round: f64,
    round_rate: f64,
    rates: VecDeque<f64>,
    /// What was on its way when they were sent: summed over the bytes of this round, and the mean of the last.
    round_load: f64,
    last_load: f64,
}

impl Delivery {
    /// `in_flight`: the bytes that were on their way before.
    pub(super) fn sent(&mut self, now: f64, in_flight: f64) {
        if in_flight <= 0.0 {
            // The time until now says nothing about the path.
            (self.delivered_at, self.newest_at) = (now, now);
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

    /// Takes a sample when all arrivals of an acknowledgement are told. True: a round has ended.
    pub(super) fn measure(&mut self, now: f64, floor: f64) -> bool {
        let Some(send) = self.sample.take() else { return false };
        // The slower of the two: neither a burst of packets nor one of acknowledgements is the path.
        let took = (now - send.delivered_at).max(send.at - send.newest_at);
        self.newest_at = send.at;
        if took > 0.0 && took >= 0.9 * floor {
            self.round_rate = self.round_rate.max((self.delivered - send.delivered) / took);
        }
        send.delivered >= self.round_since
    }

    /// Its rate. Where the application was the limit, a lower one says nothing.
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

    /// Bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.rates.iter().copied().fold(self.round_rate, f64::max)
    }

    /// Bytes that arrived in the last round.
    pub(super) fn last_round(&self) -> f64 {
        self.last_round
    }

    /// Bytes that were on their way with those, in the mean.
    pub(super) fn last_load(&self) -> f64 {
        self.last_load
    }

    pub(super) fn forget(&mut self) {
        self.rates.clear();
        self.round_rate = 0.0;
    }
}
