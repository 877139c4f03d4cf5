//! The reconnection policy for a link outage: timeouts, backoff, notices to the user, and the keys
//! that cancel the wait.
//!
//! Reads no clock: `driver.rs` passes in the time and acts on the results.

use std::time::Duration;

use tokio::time::Instant;
use towline_proto::backoff::Backoff;
use towline_sdk::human;

/// Reconnection timeout for a running command. The guest agent keeps the command and its output
/// while the sandbox runs, but the client's certificate, renewed at half its lifetime, may expire
/// after this long.
const INTERACTIVE_TIMEOUT: Duration = Duration::from_secs(12 * 60 * 60);
/// Reconnection timeout without a user at the terminal. A script survives network outages, but
/// fails if a node is permanently gone.
const UNATTENDED_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Timeout for a command that has not started, and for a peer that keeps refusing.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Initial delay between attempts.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum delay between attempts.
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Delay before the first notice. Shorter outages are not reported, because a notice can disturb a
/// full-screen program.
const INTERACTIVE_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Delay before the first notice without a user at the terminal.
const UNATTENDED_NOTICE_DELAY: Duration = Duration::from_secs(10);
/// Minimum interval between notices. The interval grows with the length of the outage.
const MIN_NOTICE_INTERVAL: Duration = Duration::from_secs(60);
/// The encodings of ctrl-c in raw mode: plain, and in the keyboard protocols of kitty and xterm,
/// which the remote program may have enabled.
const CTRL_C: [&[u8]; 3] = [b"\x03", b"\x1b[99;5u", b"\x1b[27;5;99~"];

/// Returns how long to wait for an unreachable sandbox in which a command is running or has just
/// ended.
pub fn reconnect_timeout(is_interactive: bool) -> Duration {
    if is_interactive { INTERACTIVE_TIMEOUT } else { UNATTENDED_TIMEOUT }
}

/// Counts the presses of ctrl-c in `typed`.
pub(super) fn interrupts(typed: &[u8]) -> usize {
    CTRL_C.iter().map(|key| typed.windows(key.len()).filter(|bytes| bytes == key).count()).sum()
}

/// An outage: the time from a link failure until the command's stream is resumed.
#[derive(Debug)]
pub(super) struct Outage {
    since: Instant,
    /// Whether the command has started.
    runs: bool,
    /// Whether a user is at the terminal.
    is_interactive: bool,
    refused_since: Option<Instant>,
    backoff: Backoff,
    /// The error of the last attempt.
    last_error: String,
    next_notice_at: Instant,
    is_reported: bool,
}

impl Outage {
    pub(super) fn new(now: Instant, runs: bool, is_interactive: bool) -> Self {
        Self {
            since: now,
            runs,
            is_interactive,
            refused_since: None,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            last_error: String::new(),
            next_notice_at: now
                + if is_interactive { INTERACTIVE_NOTICE_DELAY } else { UNATTENDED_NOTICE_DELAY },
            is_reported: false,
        }
    }

    fn timeout(&self) -> Duration {
        if self.runs { reconnect_timeout(self.is_interactive) } else { REFUSAL_TIMEOUT }
    }

    /// Records a failed attempt; `refused` means that a peer answered with an error. Returns the
    /// delay before the next attempt, or `None` once the timeout has expired.
    pub(super) fn failed(
        &mut self,
        now: Instant,
        refused: bool,
        last_error: &str,
    ) -> Option<Duration> {
        self.last_error = human::printable(last_error);
        self.refused_since = if refused { Some(self.refused_since.unwrap_or(now)) } else { None };

        // A peer that answers with errors gets much less time than a link that is down.
        let (since, max) = match (self.runs, self.refused_since) {
            (true, Some(refused)) => (refused, REFUSAL_TIMEOUT),
            (true, None) | (false, _) => (self.since, self.timeout()),
        };
        let delay = self.backoff.next_delay();
        if now.duration_since(since) < max { Some(delay) } else { None }
    }

    /// Returns the duration of the outage, formatted for display.
    pub(super) fn elapsed_text(&self, now: Instant) -> String {
        human::duration(now.duration_since(self.since))
    }

    /// Returns the time of the next notice.
    pub(super) fn next_notice_at(&self) -> Instant {
        self.next_notice_at
    }

    /// Whether a user is at the terminal.
    pub(super) fn is_interactive(&self) -> bool {
        self.is_interactive
    }

    /// Whether a notice has been shown.
    pub(super) fn is_reported(&self) -> bool {
        self.is_reported
    }

    /// Returns the text of a notice and schedules the next one.
    pub(super) fn notify(&mut self, now: Instant) -> String {
        self.is_reported = true;
        self.next_notice_at = now + now.duration_since(self.since).max(MIN_NOTICE_INTERVAL);

        let elapsed_text = self.elapsed_text(now);
        let last_error = &self.last_error;
        let until = if self.is_interactive {
            "press ctrl-c twice to cancel".to_owned()
        } else {
            format!("for {} at most", human::duration(self.timeout()))
        };
        format!("no link to the sandbox for {elapsed_text} ({last_error}): waiting, {until}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn timeout_depends_on_command_state_terminal_and_refusal() {
        let begin = Instant::now();
        // Columns: started, interactive, refused, and the timeout in minutes.
        let cases = [
            (true, true, false, 12 * 60),
            (true, false, false, 15),
            (true, true, true, 1),
            (true, false, true, 1),
            (false, true, false, 1),
            (false, true, true, 1),
        ];
        for (runs, is_interactive, refused, minutes) in cases {
            let mut outage = Outage::new(begin, runs, is_interactive);
            let mut tried =
                |after: Duration| outage.failed(begin + after, refused, "no answer").is_some();
            assert!(tried(Duration::ZERO));
            assert!(tried(MINUTE * minutes - MAX_BACKOFF), "{runs} {is_interactive} {refused}");
            assert!(!tried(MINUTE * minutes), "{runs} {is_interactive} {refused}");
        }
    }

    #[test]
    fn refusal_timeout_starts_at_the_first_refusal() {
        let begin = Instant::now();
        let mut outage = Outage::new(begin, true, true);
        let mut tried = |minute: u32, refused| {
            let at = begin + MINUTE * minute;
            outage.failed(at, refused, "no answer").is_some()
        };
        assert!(tried(30, false) && tried(60, true) && !tried(61, true));
        assert!(
            tried(62, false) && tried(63, true),
            "an unanswered attempt resets the refusal timeout"
        );
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let begin = Instant::now();
        let mut outage = Outage::new(begin, true, true);
        let delays: Vec<Duration> =
            (0..9).filter_map(|_| outage.failed(begin, false, "no answer")).collect();
        assert_eq!(
            (delays[0], delays[1], delays[8]),
            (INITIAL_BACKOFF, INITIAL_BACKOFF * 2, MAX_BACKOFF)
        );
    }

    #[test]
    fn notices_show_the_duration_at_growing_intervals() {
        let begin = Instant::now();
        let mut outage = Outage::new(begin, true, true);
        outage.failed(begin, false, "no\x1banswer");
        assert!(
            !outage.is_reported() && outage.next_notice_at() == begin + INTERACTIVE_NOTICE_DELAY
        );
        let mut now = begin;
        let mut notices = Vec::new();
        while now < begin + MINUTE * 10 {
            now = outage.next_notice_at();
            notices.push(outage.notify(now));
        }
        assert!(outage.is_reported());
        let times = ["1 s", "1 min", "2 min", "4 min", "8 min", "16 min"];
        assert_eq!(notices.len(), times.len());
        for (text, time) in notices.iter().zip(times) {
            assert!(text.contains(&format!("for {time} (")) && !text.contains('\x1b'), "{text}");
        }
    }

    #[test]
    fn unattended_notice_is_later_and_shows_the_timeout() {
        let begin = Instant::now();
        let mut outage = Outage::new(begin, true, false);
        assert_eq!(outage.next_notice_at(), begin + UNATTENDED_NOTICE_DELAY);
        let text = outage.notify(outage.next_notice_at());
        assert!(text.contains("for 10 s (") && text.ends_with("for 15 min at most"), "{text}");
    }

    #[test]
    fn ctrl_c_is_counted_in_every_encoding() {
        let cases: [(&[u8], usize); 6] = [
            (b"", 0),
            (b"abc\x1b[99;6u", 0),
            (b"a\x03b\x03", 2),
            (b"\x1b[99;5u", 1),
            (b"\x1b[99;5u\x1b[99;5u", 2),
            (b"\x1b[27;5;99~\x03", 2),
        ];
        for (typed, times) in cases {
            assert_eq!(interrupts(typed), times, "{typed:?}");
        }
    }
}
