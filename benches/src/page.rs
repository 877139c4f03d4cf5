//! Writes tables between their markers in docs/reference/performance.md, and redraws its chart.

use std::path::PathBuf;

use anyhow::Context as _;

use crate::chart;

const END: &str = "<!-- end of figures -->";
/// The names in the markers of the tables that the chart shows.
pub(crate) const START: &str = "make bench (start)";
pub(crate) const FIRST_SYNC: &str = "make bench-link (first)";

/// Replaces the table whose marker has this name.
pub(crate) fn write(table: &str, name: &str) -> anyhow::Result<()> {
    let docs = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let page = docs.join("performance.md");
    let text = std::fs::read_to_string(&page).context("reading docs/reference/performance.md")?;
    let (before, _, after) = split(&text, name)?;
    let text = [before, table, after].concat();
    let charted = [split(&text, START)?.1, split(&text, FIRST_SYNC)?.1].concat();
    std::fs::write(docs.join("images/start.svg"), chart::draw(&charted)?)
        .context("writing the chart")?;
    std::fs::write(&page, text).context("writing the table")
}

/// Returns a table, between the text up to its first marker and the text from its second.
fn split<'a>(text: &'a str, name: &str) -> anyhow::Result<(&'a str, &'a str, &'a str)> {
    let begin = format!("<!-- figures: written by {name} -->\n");
    let at = text.find(&begin).with_context(|| format!("the marker of `{name}` is missing"))?;
    let (before, rest) = text.split_at(at + begin.len());
    let (table, after) = rest.split_at(rest.find(END).context("end marker not found")?);
    Ok((before, table, after))
}
