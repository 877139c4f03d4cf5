//! Adapter from [`Congestion`] to quinn's controller trait.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use super::{Congestion, INITIAL_PACKETS};

/// A factory that creates a controller for each path.
#[derive(Debug)]
pub(crate) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let initial_window = u64::from(INITIAL_PACKETS) * u64::from(mtu);
        Box::new(PathController { since: now, initial_window, congestion: Congestion::new(mtu) })
    }
}

#[derive(Debug, Clone)]
struct PathController {
    since: Instant,
    initial_window: u64,
    congestion: Congestion,
}

impl PathController {
    fn time(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.since)
    }
}

impl Controller for PathController {
    fn on_sent(&mut self, now: Instant, bytes: u64, _last: u64) {
        self.congestion.on_sent(self.time(now), bytes);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, limited: bool, _: &RttEstimator) {
        self.congestion.on_ack(self.time(now), self.time(sent), bytes, limited);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _limited: bool, _largest: Option<u64>) {
        let rounds = self.congestion.rounds;
        self.congestion.on_end_acks(self.time(now), in_flight);
        if self.congestion.rounds != rounds {
            trace_round(&self.congestion);
        }
    }

    /// Handles loss, or ECN marks if `lost` is zero.
    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        let now = self.time(now);
        let sent = self.time(sent);
        match lost {
            _ if persistent => self.congestion.on_persistent_congestion(),
            0 => self.congestion.on_ecn(now, sent),
            lost => self.congestion.on_loss(now, sent, lost),
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.congestion.set_mtu(mtu);
    }

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole packets")]
    fn window(&self) -> u64 {
        self.congestion.window() as u64
    }

    fn initial_window(&self) -> u64 {
        self.initial_window
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Logs the estimates at the end of a round, in bytes and seconds.
fn trace_round(congestion: &Congestion) {
    tracing::trace!(
        phase = ?congestion.phase,
        contended = congestion.contended,
        window = congestion.window(),
        load = congestion.delivery.last_load(),
        rate = congestion.delivery.rate(),
        alone_rate = congestion.alone_rate,
        capacity = congestion.capacity.rate(),
        min_rtt = congestion.delays.min_rtt,
        mean_rtt = congestion.delays.mean,
        ack_spread = congestion.delays.spread,
        foreign_queue_rounds = congestion.foreign_queue_rounds,
        "round ended"
    );
}
