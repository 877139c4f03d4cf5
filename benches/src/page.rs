//! Writes results into the tables of the manual.
//!
//! The pages own their wording and order. A table row ends with `| RESULT <!-- LABEL --> |`, and only
//! its result is replaced. Results that share a label fill that label's rows in order.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

pub(crate) const PERFORMANCE: &str = "reference/performance.md";
pub(crate) const INTERNALS: &str = "internals/benchmarks.md";
/// The labels of the rows of [`PERFORMANCE`] that describe its run.
pub(crate) const MACHINE: &str = "machine";
pub(crate) const PEERS: &str = "peers";

/// A table row that has a label.
pub(crate) struct LabelledRow<'a> {
    /// The cells before the result.
    pub(crate) leading: &'a str,
    result: &'a str,
    pub(crate) label: &'a str,
}

impl<'a> LabelledRow<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (cells, label) = line.strip_suffix(" --> |")?.rsplit_once(" <!-- ")?;
        let (leading, result) = cells.rsplit_once(" | ")?;
        Some(Self { leading, result, label })
    }
}

/// Reads a file of the manual.
pub(crate) fn read(file: &str) -> anyhow::Result<String> {
    std::fs::read_to_string(path(file)).with_context(|| format!("reading docs/{file}"))
}

/// Writes results, each after its label, into a file of the manual.
pub(crate) fn write(file: &str, results: Vec<(&str, &str)>) -> anyhow::Result<()> {
    let text = fill(&read(file)?, results);
    std::fs::write(path(file), text).with_context(|| format!("writing docs/{file}"))
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(file)
}

pub(crate) fn rows(text: &str) -> impl Iterator<Item = LabelledRow<'_>> {
    text.lines().filter_map(LabelledRow::parse)
}

pub(crate) fn labels(text: &str) -> impl Iterator<Item = &str> {
    rows(text).map(|row| row.label)
}

/// Returns the first result with this label.
pub(crate) fn result<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    rows(text).find(|row| row.label == label).map(|row| row.result)
}

/// Puts each result into its row. A page need not have a row for every result.
fn fill(text: &str, mut results: Vec<(&str, &str)>) -> String {
    let mut filled = String::new();
    for line in text.lines() {
        if let Some(LabelledRow { leading, label, .. }) = LabelledRow::parse(line)
            && let Some(at) = results.iter().position(|result| result.0 == label)
        {
            filled += &format!("{leading} | {} <!-- {label} --> |", results.remove(at).1);
        } else {
            filled += line;
        }
        filled.push('\n');
    }
    filled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_fill_the_rows_with_their_label_in_order() {
        let text = "Text\n| A | 1 \\| 2 <!-- a --> |\n| B | 3 <!-- b --> |\n| C | 4 <!-- a --> |\n";
        let filled = fill(text, vec![("a", "5"), ("c", "6"), ("a", "7")]);
        assert_eq!(
            filled,
            "Text\n| A | 5 <!-- a --> |\n| B | 3 <!-- b --> |\n| C | 7 <!-- a --> |\n"
        );
        assert_eq!(result(text, "a"), Some("1 \\| 2"));
    }
}
