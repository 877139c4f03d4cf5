//! Round counts and random timing for kill tests. The timing varies between runs on purpose; a test
//! that prints its seed can be replayed with `TOWLINE_MOMENTS`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns `TOWLINE_KILLS`, or `default` if it is unset.
pub fn kills(default: u32) -> u32 {
    std::env::var("TOWLINE_KILLS").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// A xorshift generator for choosing delays and victims.
#[derive(Debug)]
pub struct Rng(u64);

impl Default for Rng {
    fn default() -> Self {
        let seed = std::env::var("TOWLINE_MOMENTS").ok().and_then(|text| text.parse().ok());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(seed.unwrap_or_else(|| u64::from(now.subsec_nanos()) | 1))
    }
}

impl Rng {
    /// Returns a random number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    /// Sleeps for a random duration below `bound`.
    pub fn pause(&mut self, bound: Duration) {
        let bound = u64::try_from(bound.as_millis()).unwrap_or(u64::MAX);
        std::thread::sleep(Duration::from_millis(self.below(bound.max(1))));
    }
}
