//! The competing flow: TCP Cubic (RFC 9438) with delay-based slow start exit (HyStart).

const SCALE: f64 = 0.4;
const BETA: f64 = 0.7;

/// Cubic's state, in packets and seconds.
#[derive(Debug)]
pub(crate) struct Cubic {
    pub(crate) window: f64,
    slow_start: bool,
    plateau: f64,
    reno: f64,
    since: Option<f64>,
    until_plateau: f64,
    cut_at: f64,
    floor: f64,
    round_least: f64,
    round_ends: u64,
}

impl Default for Cubic {
    fn default() -> Self {
        Self {
            window: 10.0,
            slow_start: true,
            plateau: 0.0,
            reno: 0.0,
            since: None,
            until_plateau: 0.0,
            cut_at: -1.0,
            floor: f64::MAX,
            round_least: f64::MAX,
            round_ends: 0,
        }
    }
}

impl Cubic {
    pub(crate) fn arrived(&mut self, now: f64, sent: f64, number: u64, next: u64) {
        let round_trip = now - sent;
        self.floor = self.floor.min(round_trip);
        if self.slow_start {
            self.window += 1.0;
            self.round_least = self.round_least.min(round_trip);
            if number >= self.round_ends {
                let late = self.floor + (self.floor / 8.0).clamp(0.004, 0.016);
                self.slow_start = self.round_least <= late || self.window <= 16.0;
                (self.round_least, self.round_ends) = (f64::MAX, next);
            }
            return;
        }
        let since = *self.since.get_or_insert_with(|| {
            self.plateau = self.plateau.max(self.window);
            self.reno = self.window;
            self.until_plateau = ((self.plateau - self.window) / SCALE).cbrt();
            now
        });
        self.reno += 0.53 / self.window;
        let beyond = now - since + self.floor - self.until_plateau;
        let target = (self.plateau + SCALE * beyond.powi(3)).max(self.reno);
        self.window += (target.min(1.5 * self.window) - self.window).max(0.01) / self.window;
    }

    pub(crate) fn lost(&mut self, now: f64, sent: f64) {
        if sent <= self.cut_at {
            return;
        }
        let less = if self.window < self.plateau { 0.85 } else { 1.0 };
        self.plateau = less * self.window;
        self.window = (BETA * self.window).max(2.0);
        (self.cut_at, self.since, self.slow_start) = (now, None, false);
    }

    pub(crate) fn silent(&mut self) {
        self.window = 2.0;
    }
}
