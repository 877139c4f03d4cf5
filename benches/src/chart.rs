//! Draws the tables of start and first sync as an SVG bar chart: each figure as a multiple of its
//! peer.

use std::fmt::Write as _;

const WIDTH: f64 = 860.0;
/// The left edge of the bars, and the length of the longest.
const LEFT: f64 = 370.0;
const LENGTH: f64 = 420.0;
const TOP: f64 = 56.0;
const ROW: f64 = 42.0;

/// A table row that has a peer.
#[derive(Debug, PartialEq)]
struct Bar {
    label: String,
    goal: String,
    ratio: f64,
    met: bool,
}

/// Reads a row whose goal starts with `≤` and whose figure starts with a ratio.
fn bar(line: &str) -> Option<Bar> {
    let cells: Vec<_> = line.strip_prefix("| ")?.split(" | ").collect();
    let [label, goal, measured, met] = cells[..] else { return None };
    let text = |cell: &str| cell.replace('`', "").replace('&', "&amp;").replace('<', "&lt;");
    let ratio = measured.split_once(" ×")?.0.parse().ok().filter(|_| goal.starts_with('≤'))?;
    Some(Bar { label: text(label), goal: text(goal), ratio, met: met.starts_with("yes") })
}

/// Returns the chart of the rows of Markdown tables.
pub(crate) fn draw(tables: &str) -> Result<String, std::fmt::Error> {
    let bars: Vec<_> = tables.lines().filter_map(bar).collect();
    let scale = LENGTH / bars.iter().map(|bar| bar.ratio).fold(1.0, f64::max);
    let (bottom, peer) = (TOP + ROW * bars.len() as f64, LEFT + scale);
    let mut svg = String::new();
    writeln!(
        svg,
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="13" fill="#1f2328">
<rect width="100%" height="100%" fill="#fff"/>
<text x="12" y="22" font-weight="bold">Time or memory as a multiple of the peer's. Shorter is better. Blue: goal met. Orange: goal missed.</text>"##,
        height = bottom + 8.0,
    )?;
    for (number, Bar { label, goal, ratio, met }) in bars.iter().enumerate() {
        let (y, length) = (TOP + ROW * number as f64, ratio * scale);
        let colour = if *met { "#0969da" } else { "#d4770c" };
        writeln!(
            svg,
            r##"<text x="12" y="{}">{label}</text><text x="12" y="{}" font-size="11" fill="#59636e">{goal}</text>
<rect x="{LEFT}" y="{}" width="{length:.1}" height="22" fill="{colour}"/><text x="{:.1}" y="{}">{ratio:.2} ×</text>"##,
            y + 14.0,
            y + 29.0,
            y + 6.0,
            (LEFT + length).max(peer) + 6.0,
            y + 22.0,
        )?;
    }
    let line =
        format!(r##"<path d="M{peer:.1} {TOP}V{bottom}" stroke="#1f2328" stroke-dasharray="4"/>"##);
    let caption =
        format!(r#"<text x="{peer:.1}" y="{}" text-anchor="middle">peer</text>"#, TOP - 6.0);
    writeln!(svg, "{line}{caption}\n</svg>")?;
    Ok(svg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rows_with_a_peer_become_bars() {
        let tables = "| figure | goal | measured | met |\n|---|---|---|---|\n\
            | `a` < b | ≤ 2 × c | 0.50 × (1 against 2 s); `tar \\| ssh` | yes |\n\
            | scaling | at most 12 × | 3.00 × (3 against 1 s) | **no** |\n";
        let expected =
            Bar { label: "a &lt; b".into(), goal: "≤ 2 × c".into(), ratio: 0.5, met: true };
        assert_eq!(tables.lines().filter_map(bar).collect::<Vec<_>>(), [expected]);
        assert!(draw(tables).unwrap().contains(r#"width="210.0""#));
    }
}
