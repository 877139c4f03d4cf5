//! Cubic window growth and reduction (RFC 9438). Comments give the RFC's names.

/// C, in packets per cubic second.
const SCALE: f64 = 0.4;
/// `beta_cubic`.
const BETA: f64 = 0.7;
/// `alpha_cubic`: the Reno-friendly increase, in packets per round trip.
const ALPHA: f64 = 3.0 * (1.0 - BETA) / (1.0 + BETA);

#[derive(Debug, Clone)]
pub(super) struct Cubic {
    /// The window in bytes.
    pub(super) window: f64,
    /// `W_max`: the window at which growth is slowest.
    plateau: f64,
    /// `W_est`.
    reno: f64,
    /// The start of this epoch, and the time from then to the plateau (K).
    since: f64,
    until_plateau: f64,
}

impl Cubic {
    pub(super) fn new(window: f64) -> Self {
        Self { window, plateau: window, reno: window, since: 0.0, until_plateau: 0.0 }
    }

    /// Starts a new epoch with its plateau at `window`.
    pub(super) fn start_epoch(&mut self, now: f64, window: f64) {
        *self = Self { since: now, ..Self::new(window) };
    }

    /// Advances the epoch by `seconds`.
    pub(super) fn skip(&mut self, seconds: f64) {
        self.since -= seconds;
    }

    /// Reduces the window after an overflow at `window`.
    pub(super) fn shrink(&mut self, now: f64, window: f64, mtu: f64) {
        self.start_epoch(now, BETA * window);
        self.plateau = window;
        self.until_plateau = ((window - self.window) / mtu / SCALE).cbrt();
    }

    /// Grows the window for acknowledged bytes. `now` is one RTT ahead, when new data takes effect.
    pub(super) fn grow(&mut self, now: f64, bytes: f64, mtu: f64) {
        let beyond = now - self.since - self.until_plateau;
        let target = (self.plateau + SCALE * beyond.powi(3) * mtu).min(1.5 * self.window);
        self.reno += ALPHA * mtu * bytes / self.window;
        self.window += (target.max(self.reno) - self.window).max(0.0) * bytes / self.window;
    }
}
