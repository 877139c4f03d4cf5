//! Round trips, in seconds: the path's own, and what queues add.

/// The longest queue is remembered for so long, at least.
const LONGEST_S: f64 = 5.0;
/// A longer pause in what the other end tells is not made up for.
const PAUSE_MAX_S: f64 = 0.05;

#[derive(Debug, Clone)]
pub(super) struct Delays {
    /// The shortest round trip: the path's own. Seen last then.
    pub(super) floor: f64,
    pub(super) floor_at: f64,
    pub(super) smoothed: f64,
    /// Of the last round.
    pub(super) mean: f64,
    latest: f64,
    /// How much later than the first packets of a round the others arrive, though no queue grows:
    /// wireless links and lazy receivers tell of arrivals in bursts.
    pub(super) spread: f64,
    /// The shortest since the last drain. Others that drain make it short, too.
    dip: f64,
    pub(super) dip_at: f64,
    longest: f64,
    longest_next: f64,
    longest_at: f64,
    round_least: f64,
    round_sum: f64,
    round_count: f64,
    /// When an arrival was told last, and the longest wait for one in this round that made a packet late.
    seen_at: f64,
    round_pause: f64,
}

impl Default for Delays {
    fn default() -> Self {
        Self {
            floor: f64::MAX,
            floor_at: 0.0,
            smoothed: 0.1,
            mean: 0.0,
            latest: 0.0,
            spread: 0.0,
            dip: f64::MAX,
            dip_at: 0.0,
            longest: 0.0,
            longest_next: 0.0,
            longest_at: 0.0,
            round_least: f64::MAX,
            round_sum: 0.0,
            round_count: 0.0,
            seen_at: 0.0,
            round_pause: 0.0,
        }
    }
}

impl Delays {
    pub(super) fn known(&self) -> bool {
        self.floor < f64::MAX
    }

    pub(super) fn seen(&mut self, now: f64, round_trip: f64) {
        self.latest = round_trip;
        self.smoothed += (round_trip - self.smoothed) / 8.0;
        self.round_least = self.round_least.min(round_trip);
        self.round_sum += round_trip;
        self.round_count += 1.0;
        if round_trip <= self.floor {
            self.set_floor(now, round_trip);
        }
        self.round_pause = self.round_pause.max(self.queue().min(now - self.seen_at));
        self.seen_at = now;
        let depth = self.smoothed - self.dip;
        let again = depth > 0.05 * self.smoothed && round_trip <= self.dip + 0.15 * depth;
        if round_trip < self.dip || again {
            self.expect_dip(now, self.dip.min(round_trip));
        }
        self.longest = self.longest.max(self.queue());
        self.longest_next = self.longest_next.max(self.queue());
    }

    pub(super) fn set_floor(&mut self, now: f64, floor: f64) {
        (self.floor, self.floor_at) = (floor, now);
    }

    pub(super) fn expect_dip(&mut self, now: f64, dip: f64) {
        (self.dip, self.dip_at) = (dip, now);
    }

    /// What the last packet waited.
    pub(super) fn queue(&self) -> f64 {
        self.latest - self.floor
    }

    /// Of the last seconds.
    pub(super) fn longest_queue(&self) -> f64 {
        self.longest
    }

    pub(super) fn fade(&mut self, now: f64) {
        if now - self.longest_at > LONGEST_S {
            (self.longest, self.longest_next, self.longest_at) = (self.longest_next, 0.0, now);
        }
    }

    /// The shortest round trip of a round that ends. If it was a `steady` one, it shows the spread.
    /// `usual`: so many seconds pass between two words of arrivals where nothing holds them up.
    pub(super) fn end_round(&mut self, steady: bool, usual: f64) -> f64 {
        let least = self.round_least;
        self.mean = self.round_sum / self.round_count.max(1.0);
        if steady && self.round_count > 0.0 {
            let spread = (2.0 * (self.mean - least)).min(0.01 + self.floor / 4.0);
            // Where a whole window is told of at once, its packets are all as late, and it is too small.
            let pause = (self.round_pause - usual).min(PAUSE_MAX_S);
            self.spread += (spread.max(pause) - self.spread) / 4.0;
        }
        self.round_pause = 0.0;
        (self.round_least, self.round_sum, self.round_count) = (f64::MAX, 0.0, 0.0);
        least
    }
}
