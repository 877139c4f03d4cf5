//! Linearizability check (Herlihy and Wing, 1990) for the history of one register in which no value
//! is written twice.
//!
//! It uses zones (Gibbons and Korach, 1997): the operations on one value span a zone between their
//! earliest end and their latest begin. Forward zones, in which the register certainly held the
//! value, must not overlap, and a backward zone must not lie within a forward zone of another
//! value.

use std::collections::BTreeMap;
use std::time::Duration;

/// One client operation, from request to response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// The time of the request.
    pub begin: Duration,
    /// The time of the response, or `None` if the outcome is unknown.
    pub end: Option<Duration>,
    /// The value written or read.
    pub value: u64,
    /// Whether the operation is a write.
    pub write: bool,
}

#[derive(Debug, Clone, Copy)]
struct Zone {
    first_end: Duration,
    last_begin: Duration,
    written: Option<Duration>,
    value: u64,
}

impl Zone {
    /// Returns whether this is a forward zone: the register held the value throughout it.
    fn forward(&self) -> bool {
        self.first_end < self.last_begin
    }

    fn bounds(&self) -> (Duration, Duration) {
        (self.first_end.min(self.last_begin), self.first_end.max(self.last_begin))
    }
}

/// Checks a history whose initial value is `first`. The error names the values that cannot be
/// ordered.
pub fn check(first: u64, history: &[Operation]) -> Result<(), String> {
    // Summarize the operations on each value. The initial value counts as written at time zero.
    let mut zones: BTreeMap<u64, Zone> = BTreeMap::new();
    let initial_write =
        Operation { begin: Duration::ZERO, end: Some(Duration::ZERO), value: first, write: true };
    for operation in history.iter().chain([&initial_write]) {
        let value = operation.value;
        let end = operation.end.unwrap_or(Duration::MAX);
        let zone = zones.entry(value).or_insert(Zone {
            first_end: Duration::MAX,
            last_begin: Duration::ZERO,
            written: None,
            value,
        });
        zone.first_end = zone.first_end.min(end);
        zone.last_begin = zone.last_begin.max(operation.begin);
        if operation.write {
            zone.written = Some(operation.begin);
        }
    }

    // A write with an unknown outcome that no read observed may never have happened.
    zones.retain(|_, zone| zone.first_end != Duration::MAX);

    // Each value must have been written, and no read of it may end before that write begins.
    for zone in zones.values() {
        match zone.written {
            None => return Err(format!("{} was read and never written", zone.value)),
            Some(begin) if zone.first_end < begin => {
                return Err(format!("{} was read before it was written", zone.value));
            }
            Some(_) => {}
        }
    }

    // A forward zone is a time during which its value must have been current, so no two may overlap.
    let (forward, backward): (Vec<Zone>, Vec<Zone>) =
        zones.values().partition(|zone| zone.forward());
    let mut forward: Vec<(Duration, Duration, u64)> =
        forward.iter().map(|zone| (zone.bounds().0, zone.bounds().1, zone.value)).collect();
    forward.sort_unstable();
    for pair in forward.windows(2) {
        if pair[1].0 < pair[0].1 {
            return Err(format!("{} and {} were both current at once", pair[0].2, pair[1].2));
        }
    }

    // The value of a backward zone must have been current at some moment of it. That is impossible
    // if the whole zone lies within the forward zone of another value.
    for zone in backward {
        let (from, to) = zone.bounds();
        let within = forward.iter().find(|(begin, end, _)| *begin < from && to < *end);
        if let Some((.., other)) = within {
            return Err(format!("{} was observed while {other} was current", zone.value));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(write: bool, value: u64, begin: u64, end: u64) -> Operation {
        let end = (end != 0).then_some(Duration::from_secs(end));
        Operation { begin: Duration::from_secs(begin), end, value, write }
    }

    #[test]
    fn only_linearizable_histories_pass() {
        let w = |value, begin, end| operation(true, value, begin, end);
        let r = |value, begin, end| operation(false, value, begin, end);
        let good: &[&[Operation]] = &[
            &[r(0, 1, 2), w(1, 3, 4), r(1, 5, 6)],
            // Both orders are possible while the write is in progress.
            &[w(1, 1, 9), r(0, 2, 3), r(1, 4, 5)],
            // A write with an unknown outcome may or may not take effect.
            &[w(1, 1, 0), r(0, 2, 3), r(1, 20, 21)],
            &[w(1, 1, 0), r(0, 2, 3), r(0, 20, 21)],
            &[w(1, 1, 5), w(2, 2, 6), r(2, 7, 8)],
        ];
        for history in good {
            assert_eq!(check(0, history), Ok(()), "{history:?}");
        }
        let bad: &[(&[Operation], &str)] = &[
            (&[w(1, 1, 2), r(0, 3, 4)], "1 was observed while 0"),
            (&[w(1, 1, 9), r(1, 2, 3), r(0, 4, 5)], "0"),
            (&[w(1, 1, 2), w(2, 3, 4), r(2, 5, 6), r(1, 7, 8)], "at once"),
            (&[r(7, 1, 2)], "never written"),
            (&[r(1, 1, 2), w(1, 3, 4)], "before it was written"),
        ];
        for (history, why) in bad {
            let error = check(0, history).expect_err("the history is not linearizable");
            assert!(error.contains(why), "{error}: {history:?}");
        }
    }
}
