//! A link that is away: how long it is waited for, how often it is tried, what a person is told,
//! and which keys end the waiting.
//!
//! Knows no clock: `driver.rs` says what time it is, and does what is decided here.

use std::time::Duration;

use tokio::time::Instant;
use towline_sdk::human;

/// How long a command that runs is waited for. The guest agent keeps it and what it writes for as
/// long as its sandbox runs; our certificate, renewed at half of its life, may have ended then.
const AWAY_MAX: Duration = Duration::from_secs(12 * 60 * 60);
/// The same where nobody is there to end it: a script survives what networks do, and fails when a
/// node has died for good.
const ALONE_MAX: Duration = Duration::from_secs(15 * 60);
/// How long one that never began is tried, and somebody who answers and refuses.
const REFUSED_MAX: Duration = Duration::from_secs(60);
/// First and longest pause between attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// A link that is back before this is no news: the screen may be an editor's.
const TELL_AFTER: Duration = Duration::from_secs(1);
/// The same of a log.
const LOG_AFTER: Duration = Duration::from_secs(10);
/// Before it is said again; then each time twice as long.
const TELL_AGAIN: Duration = Duration::from_secs(60);
/// Ctrl-c as a terminal in raw mode says it: plainly, or by the protocol of kitty or of xterm, if
/// the command's program has switched that on.
const CTRL_C: [&[u8]; 3] = [b"\x03", b"\x1b[99;5u", b"\x1b[27;5;99~"];

/// How long a sandbox is waited for in which a command runs, or has just ended.
pub fn patience(is_watched: bool) -> Duration {
    if is_watched { AWAY_MAX } else { ALONE_MAX }
}

/// How often ctrl-c was pressed.
pub(super) fn interrupts(typed: &[u8]) -> usize {
    CTRL_C.iter().map(|key| typed.windows(key.len()).filter(|bytes| bytes == key).count()).sum()
}

/// The time from a break of the link until the command is heard again.
#[derive(Debug)]
pub(super) struct Away {
    since: Instant,
    /// The command runs in its sandbox.
    runs: bool,
    /// A person is there.
    is_watched: bool,
    refused_since: Option<Instant>,
    pause: Duration,
    /// What the last attempt met.
    why: String,
    tell_at: Instant,
    is_told: bool,
}

impl Away {
    pub(super) fn new(now: Instant, runs: bool, is_watched: bool) -> Self {
        Self {
            since: now,
            runs,
            is_watched,
            refused_since: None,
            pause: PAUSES.0,
            why: String::new(),
            tell_at: now + if is_watched { TELL_AFTER } else { LOG_AFTER },
            is_told: false,
        }
    }

    fn patience(&self) -> Duration {
        match self.runs {
            true => patience(self.is_watched),
            false => REFUSED_MAX,
        }
    }

    /// An attempt was in vain; `refused` by somebody who answered. Returns the pause before the
    /// next one, if there is to be any.
    pub(super) fn failed(&mut self, now: Instant, refused: bool, why: &str) -> Option<Duration> {
        self.why = human::printable(why);
        self.refused_since = refused.then_some(self.refused_since.unwrap_or(now));
        let (since, max) = match (self.runs, self.refused_since) {
            (true, Some(refused)) => (refused, REFUSED_MAX),
            (true, None) | (false, _) => (self.since, self.patience()),
        };
        let pause = self.pause;
        self.pause = (pause * 2).min(PAUSES.1);
        (now.duration_since(since) < max).then_some(pause)
    }

    /// How long it has been, as people read it.
    pub(super) fn how_long(&self, now: Instant) -> String {
        human::duration(now.duration_since(self.since))
    }

    /// When a person is to be told next.
    pub(super) fn tell_at(&self) -> Instant {
        self.tell_at
    }

    /// Whether a person is there.
    pub(super) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Whether a person knows.
    pub(super) fn is_told(&self) -> bool {
        self.is_told
    }

    /// What a person is told now.
    pub(super) fn tell(&mut self, now: Instant) -> String {
        self.is_told = true;
        self.tell_at = now + now.duration_since(self.since).max(TELL_AGAIN);
        let (how_long, why) = (self.how_long(now), &self.why);
        let until = match self.is_watched {
            true => "ctrl-c twice ends that".to_owned(),
            false => format!("for {} at most", human::duration(self.patience())),
        };
        format!("no link to the sandbox for {how_long} ({why}): waiting, {until}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_command_that_runs_is_waited_for_as_long_as_a_laptop_may_be_away() {
        let begin = Instant::now();
        // Whether it runs, a person is there and somebody refuses, and after how many minutes there
        // is no next attempt.
        let cases = [
            (true, true, false, 12 * 60),
            (true, false, false, 15),
            (true, true, true, 1),
            (true, false, true, 1),
            (false, true, false, 1),
            (false, true, true, 1),
        ];
        for (runs, is_watched, refused, minutes) in cases {
            let mut away = Away::new(begin, runs, is_watched);
            let mut tried =
                |after: Duration| away.failed(begin + after, refused, "no answer").is_some();
            assert!(tried(Duration::ZERO));
            assert!(tried(MINUTE * minutes - PAUSES.1), "{runs} {is_watched} {refused}");
            assert!(!tried(MINUTE * minutes), "{runs} {is_watched} {refused}");
        }
    }

    #[test]
    fn a_refusal_counts_from_itself_and_not_from_the_break() {
        let begin = Instant::now();
        let mut away = Away::new(begin, true, true);
        let mut tried = |minute: u32, refused| {
            let at = begin + MINUTE * minute;
            away.failed(at, refused, "no answer").is_some()
        };
        assert!(tried(30, false) && tried(60, true) && !tried(61, true));
        assert!(tried(62, false) && tried(63, true), "it was silent meanwhile");
    }

    #[test]
    fn attempts_get_rarer_up_to_a_bound() {
        let begin = Instant::now();
        let mut away = Away::new(begin, true, true);
        let pauses: Vec<Duration> =
            (0..9).filter_map(|_| away.failed(begin, false, "no answer")).collect();
        assert_eq!((pauses[0], pauses[1], pauses[8]), (PAUSES.0, PAUSES.0 * 2, PAUSES.1));
    }

    #[test]
    fn a_person_is_told_how_long_and_ever_less_often() {
        let begin = Instant::now();
        let mut away = Away::new(begin, true, true);
        away.failed(begin, false, "no\x1banswer");
        assert!(!away.is_told() && away.tell_at() == begin + TELL_AFTER);
        let (mut now, mut told) = (begin, Vec::new());
        while now < begin + MINUTE * 10 {
            now = away.tell_at();
            told.push(away.tell(now));
        }
        assert!(away.is_told());
        let times = ["1 s", "1 min", "2 min", "4 min", "8 min", "16 min"];
        assert_eq!(told.len(), times.len());
        for (text, time) in told.iter().zip(times) {
            assert!(text.contains(&format!("for {time} (")) && !text.contains('\x1b'), "{text}");
        }
    }

    #[test]
    fn a_log_is_told_later_and_how_long_it_may_take() {
        let begin = Instant::now();
        let mut away = Away::new(begin, true, false);
        assert_eq!(away.tell_at(), begin + LOG_AFTER);
        let text = away.tell(away.tell_at());
        assert!(text.contains("for 10 s (") && text.ends_with("for 15 min at most"), "{text}");
    }

    #[test]
    fn ctrl_c_is_counted_however_the_terminal_says_it() {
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
