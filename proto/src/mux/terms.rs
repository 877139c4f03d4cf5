//! Session parameters exchanged in the preamble: the protocol version and the per-stream receive
//! window.
//!
//! A guest keeps running the build it booted with while the node agent is upgraded, so neither side
//! can assume the other's parameters. Invariant: until it knows the peer's terms, an end stays
//! within the limits of every build ([`WINDOW_MIN`], frames of [`VERSION_MIN`]).

/// Newest multiplexer protocol version that this build supports.
pub const VERSION: u16 = 1;
/// Oldest protocol version that this build supports.
pub const VERSION_MIN: u16 = 1;

/// Smallest stream window, assumed until the peer announces its own.
pub const WINDOW_MIN: u32 = 16 << 10;
/// Largest valid stream window.
pub const WINDOW_MAX: u32 = 64 << 20;

/// Length of encoded terms.
pub const TERMS_LEN: usize = 8;

/// One end's session parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terms {
    /// From a host, its newest supported version. From a guest, the negotiated version.
    pub version: u16,
    /// This end's receive window per stream, in bytes.
    pub window: u32,
}

impl Terms {
    /// Returns this build's terms, with `window` clamped to the valid range.
    pub fn new(window: u32) -> Self {
        Self { version: VERSION, window: window.clamp(WINDOW_MIN, WINDOW_MAX) }
    }

    /// Returns a guest's reply to a host's terms, with the newest common version. If there is none,
    /// it has this build's oldest version, which the host rejects.
    #[must_use]
    pub fn answer_to(self, host: Self) -> Self {
        Self { version: self.version.min(host.version).max(VERSION_MIN), ..self }
    }

    /// Returns whether this build supports the version.
    pub fn is_supported(&self) -> bool {
        (VERSION_MIN..=VERSION).contains(&self.version)
    }

    /// Encodes the version, two zero bytes and the window, little endian.
    pub(super) fn encode(self) -> [u8; TERMS_LEN] {
        let [a, b] = self.version.to_le_bytes();
        let [w, x, y, z] = self.window.to_le_bytes();
        [a, b, 0, 0, w, x, y, z]
    }

    /// Decodes terms from the start of `bytes`. Returns `None` if they are invalid.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let [a, b, _, _, w, x, y, z] = *bytes.first_chunk::<TERMS_LEN>()?;
        let version = u16::from_le_bytes([a, b]);
        let window = u32::from_le_bytes([w, x, y, z]);
        let is_valid = version > 0 && (WINDOW_MIN..=WINDOW_MAX).contains(&window);
        is_valid.then_some(Self { version, window })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_round_trip_and_invalid_ones_are_rejected() {
        let terms = Terms::new(512 << 10);
        assert_eq!(Terms::decode(&terms.encode()), Some(terms));
        assert_eq!(Terms::new(0).window, WINDOW_MIN);
        for (version, window) in [(0, WINDOW_MIN), (1, 0), (1, WINDOW_MIN - 1), (1, u32::MAX)] {
            assert_eq!(Terms::decode(&Terms { version, window }.encode()), None);
        }
        assert_eq!(Terms::decode(&terms.encode()[..7]), None);
    }

    #[test]
    fn the_session_has_the_older_ends_version() {
        let of = |version| Terms { version, window: WINDOW_MIN };
        assert_eq!(of(3).answer_to(of(1)).version, 1);
        assert_eq!(of(1).answer_to(of(3)).version, 1);
        assert!(of(VERSION).is_supported() && !of(VERSION + 1).is_supported());
    }
}
