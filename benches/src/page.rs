//! Writes results into the tables of the manual, and redraws its charts.
//!
//! The pages own their wording and order. A table row ends with `| RESULT <!-- LABEL --> |`, and only
//! its result is replaced. Results that share a label fill that label's rows in order. The page for
//! users gets them in a brief form.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::{Row, chart};

pub(crate) const PAGES: [&str; 2] = ["reference/performance.md", "internals/benchmarks.md"];
/// The labels of the rows that describe the machine of these benchmarks.
pub(crate) const START: &str = "make bench (start)";
pub(crate) const TRANSFERS: &str = "make bench (transfers)";
pub(crate) const FIRST_SYNC: &str = "make bench-link (first)";

/// Writes the results of the benchmark `name`, and the machine that it ran on.
#[expect(clippy::print_stderr, reason = "a warning")]
pub(crate) fn write(name: &str, machine: &str, rows: &[Row]) -> anyhow::Result<()> {
    let mut results = vec![(name, machine.trim_start_matches("Machine: "))];
    for row in rows {
        results.push((row.label, row.measured.as_str()));
    }
    let mut pages = String::new();
    for (file, show) in PAGES.into_iter().zip([brief, str::to_owned]) {
        let text = fill(&read(file)?, &mut results, show);
        std::fs::write(path(file), &text).with_context(|| format!("writing docs/{file}"))?;
        pages += &text;
    }
    for (label, _) in results {
        eprintln!("no table in the manual has a row for `{label}`");
    }
    for chart in chart::CHARTS {
        std::fs::write(path(chart.file), chart.draw(&pages)?).context("writing a chart")?;
    }
    Ok(())
}

/// Reads a file of the manual.
pub(crate) fn read(file: &str) -> anyhow::Result<String> {
    std::fs::read_to_string(path(file)).with_context(|| format!("reading docs/{file}"))
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(file)
}

/// Returns the first result with this label.
pub(crate) fn result<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines().filter_map(split).find(|row| row.2 == label).map(|row| row.1)
}

/// Splits a table row into its leading cells, its result and its label.
fn split(line: &str) -> Option<(&str, &str, &str)> {
    let (cells, label) = line.strip_suffix(" --> |")?.rsplit_once(" <!-- ")?;
    let (leading, result) = cells.rsplit_once(" | ")?;
    Some((leading, result, label))
}

/// Moves each labelled result into its row, and leaves those that have none.
fn fill(text: &str, results: &mut Vec<(&str, &str)>, show: fn(&str) -> String) -> String {
    let mut filled = String::new();
    for line in text.lines() {
        let new = split(line).and_then(|(leading, _, label)| {
            let at = results.iter().position(|result| result.0 == label)?;
            Some(format!("{leading} | {} <!-- {label} --> |", show(results.remove(at).1)))
        });
        filled += new.as_deref().unwrap_or(line);
        filled.push('\n');
    }
    filled
}

/// Returns the first comparison of a result, rounded to two significant digits.
fn brief(result: &str) -> String {
    let first = result.split([',', ';', ')']).next().unwrap_or_default();
    let round = |word: &str| {
        let digits = word.trim_end_matches([' ', '(']);
        let rounded = digits.parse::<f64>().and_then(|value| format!("{value:.1e}").parse::<f64>());
        rounded
            .map_or_else(|_| word.to_owned(), |value| format!("{value}{}", &word[digits.len()..]))
    };
    let end = if first.contains('(') { ")" } else { "" };
    first.split_inclusive([' ', '(']).map(round).collect::<String>() + end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brief_result_has_one_rounded_comparison() {
        let result = "0.09 × (63.4 ms against 1698.7 ms, 200 runs; p99 88.8 ms)";
        assert_eq!(brief(result), "0.09 × (63 ms against 1700 ms)");
    }

    #[test]
    fn results_fill_the_rows_with_their_label_in_order() {
        let text = "Text\n| A | 1 \\| 2 <!-- a --> |\n| B | 3 <!-- b --> |\n| C | 4 <!-- a --> |\n";
        let mut results = vec![("a", "5"), ("c", "6"), ("a", "7")];
        let filled = fill(text, &mut results, str::to_owned);
        assert_eq!(
            filled,
            "Text\n| A | 5 <!-- a --> |\n| B | 3 <!-- b --> |\n| C | 7 <!-- a --> |\n"
        );
        assert_eq!(results, [("c", "6")]);
        assert_eq!(result(text, "a"), Some("1 \\| 2"));
    }
}
