//! Growth and shrinking as others on the link do it: RFC 9438, with its names in the comments.

/// C, in packets per cubic second.
const SCALE: f64 = 0.4;
/// `beta_cubic`.
const SHRINKS_TO: f64 = 0.7;
/// `alpha_cubic`: packets per round trip with which Reno would keep up.
const RENO_PACKETS: f64 = 3.0 * (1.0 - SHRINKS_TO) / (1.0 + SHRINKS_TO);

#[derive(Debug, Clone)]
pub(super) struct Cubic {
    /// In bytes.
    pub(super) window: f64,
    /// `W_max`: where growth is slowest.
    plateau: f64,
    /// `W_est`.
    reno: f64,
    /// When this growth began, and how long after that it reaches the plateau (K).
    since: f64,
    until_plateau: f64,
}

impl Cubic {
    pub(super) fn new(window: f64) -> Self {
        Self { window, plateau: window, reno: window, since: 0.0, until_plateau: 0.0 }
    }

    /// Begins to grow from here, slowly at first.
    pub(super) fn hold(&mut self, now: f64, window: f64) {
        *self = Self { since: now, ..Self::new(window) };
    }

    /// Goes on as if so many more seconds had passed.
    pub(super) fn skip(&mut self, seconds: f64) {
        self.since -= seconds;
    }

    /// A queue overflowed under this window.
    pub(super) fn shrink(&mut self, now: f64, window: f64, mtu: f64) {
        self.hold(now, SHRINKS_TO * window);
        self.plateau = window;
        self.until_plateau = ((window - self.window) / mtu / SCALE).cbrt();
    }

    /// Bytes arrived; `now` is a round trip ahead, when what is sent now will count.
    pub(super) fn grow(&mut self, now: f64, bytes: f64, mtu: f64) {
        let beyond = now - self.since - self.until_plateau;
        let target = (self.plateau + SCALE * beyond.powi(3) * mtu).min(1.5 * self.window);
        self.reno += RENO_PACKETS * mtu * bytes / self.window;
        self.window += (target.max(self.reno) - self.window).max(0.0) * bytes / self.window;
    }
}
