//! Alternates the rounds of one or two builds, and turns their samples into figures.

use std::time::Duration;

/// One build of Towline and its peers, prepared for a benchmark.
pub(super) trait Rounds {
    /// Lets Towline and each peer do the work once. Every round returns the same labels in the same
    /// order.
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>>;
}

/// The unit of a sample. Less is better in each.
#[derive(Debug, Clone, Copy)]
pub(super) enum Unit {
    Seconds,
    Mebibytes,
    RoundTrips,
}

/// The values of one row in one round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) label: &'static str,
    pub(super) unit: Unit,
    pub(super) ours: f64,
    pub(super) peer: Option<f64>,
}

impl Sample {
    pub(super) fn times(label: &'static str, ours: Duration, peer: Duration) -> Self {
        let peer = Some(peer.as_secs_f64());
        Self { label, unit: Unit::Seconds, ours: ours.as_secs_f64(), peer }
    }

    /// Returns the text of the result, such as `0.25 × (12.5 against 50.0 ms)`.
    fn describe(&self) -> String {
        let larger = self.ours.max(self.peer.unwrap_or_default());
        let (factor, unit, digits) = match self.unit {
            Unit::Seconds if larger < 1e-3 => (1e6, " µs", 3),
            Unit::Seconds if larger < 1.0 => (1e3, " ms", 3),
            Unit::Seconds => (1.0, " s", 3),
            Unit::Mebibytes => (1.0, " MiB", 3),
            Unit::RoundTrips => (1.0, "", 1),
        };

        let ours = significant(self.ours * factor, digits);
        match self.peer {
            None => format!("{ours}{unit}"),
            Some(peer) => format!(
                "{} ({ours} against {}{unit})",
                ratio(self.ours, peer),
                significant(peer * factor, digits)
            ),
        }
    }
}

/// The results of a row. The first is that of the current build. With an old build, its result and
/// the ratio of the two builds follow.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Figure {
    pub(super) label: String,
    pub(super) results: Vec<String>,
}

/// Plays the rounds, and returns the medians of those after the warm-up.
///
/// The builds take turns, and the first of one round is the last of the next. A change in the
/// machine's speed therefore affects both alike.
pub(super) fn alternate(
    builds: &mut [Box<dyn Rounds>],
    warm_up_rounds: usize,
    rounds: usize,
) -> anyhow::Result<Vec<Figure>> {
    let mut played = vec![Vec::new(); builds.len()];
    for round in 0..warm_up_rounds + rounds {
        for turn in 0..builds.len() {
            let build = (round + turn) % builds.len();
            let samples = builds[build].play(round)?;
            if round >= warm_up_rounds {
                played[build].push(samples);
            }
        }
    }

    let mut figures = Vec::new();
    for (row, first) in played[0][0].iter().enumerate() {
        let medians: Vec<Sample> = played.iter().map(|rounds| median_of(rounds, row)).collect();
        let mut results: Vec<String> = medians.iter().map(Sample::describe).collect();
        if let [new, old] = medians[..] {
            results.push(ratio(new.ours, old.ours));
        }
        figures.push(Figure { label: first.label.to_owned(), results });
    }
    Ok(figures)
}

/// Returns the median of Towline and that of its peer in one row.
fn median_of(rounds: &[Vec<Sample>], row: usize) -> Sample {
    let ours = median(rounds.iter().map(|samples| samples[row].ours).collect());
    let peer = median(rounds.iter().filter_map(|samples| samples[row].peer).collect());
    Sample { ours: ours.unwrap_or_default(), peer, ..rounds[0][row] }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn ratio(of: f64, to: f64) -> String {
    format!("{} ×", significant(of / to, 2))
}

/// Formats a value with this many significant digits, or with all digits before the point.
fn significant(value: f64, digits: usize) -> String {
    // The exponent comes from the rounded value, so that 0.999 becomes 1.0 and not 1.00.
    let scientific = format!("{value:.*e}", digits - 1);
    let exponent = scientific.split_once('e').and_then(|(_, exponent)| exponent.parse().ok());
    let decimals = (digits - 1).saturating_add_signed(-exponent.unwrap_or(0_isize));
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use super::*;

    /// A build whose rounds take these milliseconds, against 100 for its peer.
    struct Scripted {
        name: char,
        milliseconds: [u64; 4],
        turns: Rc<RefCell<String>>,
    }

    impl Rounds for Scripted {
        fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
            self.turns.borrow_mut().push(self.name);
            let ours = Duration::from_millis(self.milliseconds[round]);
            Ok(vec![Sample::times("row", ours, Duration::from_millis(100))])
        }
    }

    #[test]
    fn builds_take_turns_and_the_warm_up_does_not_count() {
        let turns = Rc::new(RefCell::new(String::new()));
        let mut builds: [Box<dyn Rounds>; 2] = [
            Box::new(Scripted { name: 'n', milliseconds: [900, 30, 10, 20], turns: turns.clone() }),
            Box::new(Scripted { name: 'o', milliseconds: [900, 80, 90, 70], turns: turns.clone() }),
        ];

        let figures = alternate(&mut builds, 1, 3).unwrap();

        assert_eq!(*turns.borrow(), "noonnoon");
        let expected = ["0.20 × (20.0 against 100 ms)", "0.80 × (80.0 against 100 ms)", "0.25 ×"];
        assert_eq!(figures[0].results, expected);
    }

    #[test]
    fn a_result_has_enough_digits_to_explain_its_ratio() {
        for (unit, ours, peer, expected) in [
            (Unit::Seconds, 1.352, Some(1.423), "0.95 × (1.35 against 1.42 s)"),
            (Unit::Seconds, 0.9991, Some(1.0), "1.0 × (0.999 against 1.00 s)"),
            (Unit::Seconds, 0.000_111, Some(0.000_009), "12 × (111 against 9.00 µs)"),
            (Unit::Mebibytes, 1234.5, None, "1234 MiB"),
            (Unit::RoundTrips, 4.0, Some(2.0), "2.0 × (4 against 2)"),
        ] {
            assert_eq!(Sample { label: "row", unit, ours, peer }.describe(), expected);
        }
    }
}
