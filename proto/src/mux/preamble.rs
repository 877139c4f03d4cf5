//! Session synchronisation on a byte pipe that may still hold data from an earlier session.
//!
//! The host sends a marker, a nonce and its [terms](super::terms) inside a PAD frame. The guest
//! scans all input for its marker, even inside frames, and replies with the marker, the nonce and
//! its own terms. The host discards everything before that reply.
//!
//! Invariant: no byte of the guest's marker is ever delivered as session data.

use bytes::{Bytes, BytesMut};
use memchr::memmem;

use super::StreamId;
use super::terms::{TERMS_LEN, Terms};
use super::wire::{Kind, put_header};

/// Length of a marker.
pub const MARKER_LEN: usize = 32;
/// Length of a nonce.
pub const NONCE_LEN: usize = 16;
/// Length of the opening that follows a marker: the nonce and the sender's terms.
const OPENING_LEN: usize = NONCE_LEN + TERMS_LEN;
const PREAMBLE_LEN: usize = MARKER_LEN + OPENING_LEN;

/// A value chosen by the host for each session and echoed by the guest.
pub type Nonce = [u8; NONCE_LEN];

/// The byte string that announces a session. Both ends replace its zero bytes, so an empty PAD
/// frame, which ends in zeros, always ends a partial match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Marker([u8; MARKER_LEN]);

impl Marker {
    /// Marks the first session of a guest's boot.
    pub const BOOT: Self = Self(*b"towline guest link boot marker 1");

    /// Creates a marker from bytes that should be random and secret.
    pub fn new(mut bytes: [u8; MARKER_LEN]) -> Self {
        for byte in &mut bytes {
            if *byte == 0 {
                *byte = 0xa5;
            }
        }
        Self(bytes)
    }

    /// Returns the length of the longest suffix of `bytes` that is a proper prefix of this marker.
    fn partial_match(&self, bytes: &[u8]) -> usize {
        let longest = bytes.len().min(MARKER_LEN - 1);
        (1..=longest).rev().find(|&len| bytes.ends_with(&self.0[..len])).unwrap_or(0)
    }
}

impl std::fmt::Debug for Marker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Marker(..)")
    }
}

/// An item found in the guest's input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// A new session with the host's terms. Drop the previous session and send [`answer`].
    Session(Nonce, Terms),
    /// Data of the current session.
    Bytes(Bytes),
}

/// The guest's scanner, which searches all input for the marker.
#[derive(Debug)]
pub struct GuestScan {
    marker: Marker,
    finder: memmem::Finder<'static>,
    /// Buffered input that may be the start of a marker or an opening.
    buffered: BytesMut,
    /// Bytes of `buffered` that were already consumed as an opening and are not session data.
    used: usize,
    state: GuestState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GuestState {
    /// No session yet.
    Waiting,
    /// `buffered` is the start of an opening.
    Opening,
    Running,
}

impl GuestScan {
    /// Creates a scanner that waits for the first session.
    pub fn new(marker: Marker) -> Self {
        Self {
            marker,
            finder: memmem::Finder::new(&marker.0).into_owned(),
            buffered: BytesMut::new(),
            used: 0,
            state: GuestState::Waiting,
        }
    }

    /// Replaces the marker for all later sessions.
    pub fn set_marker(&mut self, marker: Marker) {
        self.marker = marker;
        self.finder = memmem::Finder::new(&marker.0).into_owned();
    }

    /// Returns the current marker.
    pub fn marker(&self) -> Marker {
        self.marker
    }

    /// Ends the session after an error. Input is discarded until the next marker.
    pub fn end_session(&mut self) {
        if self.state == GuestState::Running {
            self.state = GuestState::Waiting;
        }
    }

    /// Scans input, which may be split at any position, and appends the results to `items`.
    pub fn push(&mut self, input: Bytes, items: &mut Vec<Found>) {
        let mut input = self.join(input);
        while !input.is_empty() {
            if self.state == GuestState::Opening {
                if input.len() < OPENING_LEN {
                    self.buffered = BytesMut::from(&input[..]);
                    return;
                }

                self.start_session(&input, items);
                // If the preamble was truncated, the last bytes of this opening are really the start of
                // the next marker. Scan them again, but remember not to deliver them as data.
                self.used = self.marker.partial_match(&input[..OPENING_LEN]);
                let _ = input.split_to(OPENING_LEN - self.used);
                continue;
            }

            // A marker ends the current session, so the bytes before it are discarded.
            if let Some(at) = self.finder.find(&input) {
                let _ = input.split_to(at + MARKER_LEN);
                self.used = 0;
                self.state = GuestState::Opening;
                continue;
            }

            // Deliver everything but a suffix that the next input could complete to a marker.
            let partial_match = self.marker.partial_match(&input);
            let suffix = input.split_off(input.len() - partial_match);
            self.deliver(input, items);
            self.buffered = BytesMut::from(&suffix[..]);
            return;
        }
    }

    fn join(&mut self, input: Bytes) -> Bytes {
        if self.buffered.is_empty() {
            return input;
        }
        let mut joined = std::mem::take(&mut self.buffered);
        joined.extend_from_slice(&input);
        joined.freeze()
    }

    fn start_session(&mut self, input: &[u8], items: &mut Vec<Found>) {
        // Invalid terms come from a truncated preamble and start no session.
        self.state = GuestState::Waiting;
        if let Some((nonce, rest)) = input.split_first_chunk::<NONCE_LEN>()
            && let Some(terms) = Terms::decode(rest)
        {
            self.state = GuestState::Running;
            items.push(Found::Session(*nonce, terms));
        }
    }

    fn deliver(&mut self, mut bytes: Bytes, items: &mut Vec<Found>) {
        let used = self.used.min(bytes.len());
        self.used -= used;
        let _ = bytes.split_to(used);
        if self.state == GuestState::Running && !bytes.is_empty() {
            items.push(Found::Bytes(bytes));
        }
    }
}

/// The host's scanner, which discards everything before the guest's reply.
#[derive(Debug)]
pub struct HostScan {
    /// The possible prefixes of a reply, one for each marker sent.
    answers: Vec<memmem::Finder<'static>>,
    buffered: BytesMut,
    /// The guest's terms, once it has replied.
    terms: Option<Terms>,
}

/// The guest replied with invalid or unsupported terms.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the guest agent's protocol parameters are unsupported ({0:02x?}): it is from another version, \
     and is replaced when the sandbox is stopped and started"
)]
pub struct BadTerms([u8; TERMS_LEN]);

impl HostScan {
    /// Creates a scanner for the reply to a [`preamble`] with the same markers and nonce.
    pub fn new(markers: &[Marker], nonce: &Nonce) -> Self {
        let answers =
            markers.iter().map(|marker| memmem::Finder::new(&opening(marker, nonce)).into_owned());
        Self { answers: answers.collect(), buffered: BytesMut::new(), terms: None }
    }

    /// Returns the guest's terms, once it has replied.
    pub fn terms(&self) -> Option<Terms> {
        self.terms
    }

    /// Scans input, which may be split at any position, and returns the session data in it.
    pub fn push(&mut self, input: Bytes) -> Result<Bytes, BadTerms> {
        if self.terms.is_some() {
            return Ok(input);
        }

        self.buffered.extend_from_slice(&input);
        let position = self.answers.iter().filter_map(|answer| answer.find(&self.buffered)).min();
        let Some(at) = position else {
            // Keep only as much as an incomplete reply can have.
            let keep = self.buffered.len().min(PREAMBLE_LEN - 1);
            self.buffered = self.buffered.split_off(self.buffered.len() - keep);
            return Ok(Bytes::new());
        };

        let end = at + PREAMBLE_LEN;
        if self.buffered.len() < end {
            return Ok(Bytes::new());
        }

        let rest = self.buffered.split_off(end).freeze();
        let encoded_terms = &self.buffered[end - TERMS_LEN..];
        let Some(terms) = Terms::decode(encoded_terms).filter(Terms::is_supported) else {
            let mut bytes = [0; TERMS_LEN];
            bytes.copy_from_slice(encoded_terms);
            return Err(BadTerms(bytes));
        };

        self.terms = Some(terms);
        self.buffered = BytesMut::new();
        Ok(rest)
    }
}

/// Returns the bytes with which a host starts a session. Offer several markers, the secret one
/// first, if the guest's is unknown; a guest in a session treats the others as padding.
pub fn preamble(markers: &[Marker], nonce: &Nonce, terms: Terms) -> Bytes {
    let mut out = BytesMut::new();
    for marker in markers {
        put_header(&mut out, StreamId(0), Kind::Pad, PREAMBLE_LEN);
        out.extend_from_slice(&answer(marker, nonce, terms));
    }
    pad_after(&mut out, markers);
    out.freeze()
}

/// Returns a guest's reply to a preamble. `terms` come from [`Terms::answer_to`].
pub fn answer(marker: &Marker, nonce: &Nonce, terms: Terms) -> [u8; PREAMBLE_LEN] {
    let mut out = [0; PREAMBLE_LEN];
    out[..MARKER_LEN + NONCE_LEN].copy_from_slice(&opening(marker, nonce));
    out[MARKER_LEN + NONCE_LEN..].copy_from_slice(&terms.encode());
    out
}

fn opening(marker: &Marker, nonce: &Nonce) -> [u8; MARKER_LEN + NONCE_LEN] {
    let mut out = [0; MARKER_LEN + NONCE_LEN];
    out[..MARKER_LEN].copy_from_slice(&marker.0);
    out[MARKER_LEN..].copy_from_slice(nonce);
    out
}

/// Appends an empty PAD frame if the host's batch ends with a partial marker, which the guest would
/// otherwise withhold until more input arrives.
pub fn pad_after(out: &mut BytesMut, markers: &[Marker]) {
    if markers.iter().any(|marker| marker.partial_match(out) > 0) {
        put_header(out, StreamId(0), Kind::Pad, 0);
    }
}
