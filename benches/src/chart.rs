//! Draws the bar charts of the manual from the results in its tables.

use std::fmt::Write as _;

use anyhow::Context as _;

use crate::page;

/// The left edge of the bars, and the length of the longest in each group.
const LEFT: f64 = 190.0;
const LENGTH: f64 = 440.0;
const ROW: usize = 24;
const OURS: &str = "#0969da";
const PEERS: &str = "#8c959f";

/// An SVG file, relative to the manual.
pub(crate) struct Chart {
    pub(crate) file: &'static str,
    groups: &'static [Group],
}

/// The bars of one result. Towline's is the first.
struct Group {
    title: &'static str,
    unit: &'static str,
    /// The label of the result.
    label: &'static str,
    /// The name of each bar, and the position of its value among the result's numbers.
    bars: &'static [(&'static str, usize)],
}

pub(crate) const CHARTS: [Chart; 2] = [
    Chart { file: "images/start.svg", groups: START },
    Chart { file: "images/link.svg", groups: LINK },
];

const START: &[Group] = &[
    Group {
        title: "Start a new sandbox from an OCI image",
        unit: "s",
        label: "new sandbox, OCI image",
        bars: &[("Towline", 1), ("Bare QEMU restore", 2)],
    },
    Group {
        title: "Copy 100,000 small files on one machine",
        unit: "s",
        label: "100,000 files into a new local microVM",
        bars: &[("Towline, new microVM", 1), ("rsync -a", 2)],
    },
    Group {
        title: "Copy 10,000 source files over a network",
        unit: "s",
        label: "10,000 files into a new `process` sandbox at 20 ms",
        bars: &[("Towline, process sandbox", 1), ("Faster of rsync and tar", 2)],
    },
];

const LINK: &[Group] = &[
    Group {
        title: "Echo a keystroke during an upload, p99",
        unit: "ms",
        label: "keystroke echo during a bulk upload, 20 ms",
        bars: &[("Towline", 1), ("ssh", 3)],
    },
    Group {
        title: "Copy 200 MB with 1 % packet loss",
        unit: "s",
        label: "a file of 200 MB with 1 % lost",
        bars: &[("Towline", 0), ("rsync -az", 2), ("tar | zstd | ssh", 4)],
    },
];

impl Chart {
    /// Returns the SVG for the results in `pages`.
    pub(crate) fn draw(&self, pages: &str) -> anyhow::Result<String> {
        let mut body = String::new();
        let mut y = 0;
        for Group { title, unit, label, bars } in self.groups {
            let result =
                page::result(pages, label).with_context(|| format!("no row has `{label}`"))?;
            let numbers = numbers(result);
            let values: Option<Vec<_>> =
                bars.iter().map(|(_, at)| numbers.get(*at).copied()).collect();
            let values = values.with_context(|| format!("`{result}` has too few numbers"))?;
            let longest = values.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);

            y += ROW + 8;
            writeln!(body, r#"<text x="12" y="{y}" font-weight="bold">{title}</text>"#)?;
            for (number, ((name, _), (text, value))) in bars.iter().zip(values).enumerate() {
                y += ROW;
                let top = y - 14;
                let length = value / longest * LENGTH;
                let colour = if number == 0 { OURS } else { PEERS };
                let end = LEFT + length + 6.0;
                writeln!(body, r#"<text x="12" y="{y}">{name}</text>"#)?;
                writeln!(
                    body,
                    r#"<rect x="{LEFT}" y="{top}" width="{length:.0}" height="18" fill="{colour}"/>"#
                )?;
                writeln!(body, r#"<text x="{end:.0}" y="{y}">{text} {unit}</text>"#)?;
            }
        }

        let height = y + ROW;
        Ok(format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="720" viewBox="0 0 720 {height}" font-family="sans-serif" font-size="13" fill="#1f2328">
<rect width="100%" height="100%" fill="#fff"/>
{body}</svg>
"##
        ))
    }
}

/// Returns each number of a result, as it is written and as a value. `~` marks an estimate.
fn numbers(result: &str) -> Vec<(&str, f64)> {
    let words = result.split([' ', '(', ')', ',', ';']);
    words
        .filter_map(|word| Some((word, word.trim_start_matches('~').parse::<f64>().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_are_numbers() {
        assert_eq!(
            numbers("p50 1.5 s (`zstd -3` ~20, 4)"),
            [("1.5", 1.5), ("~20", 20.0), ("4", 4.0)]
        );
    }

    #[test]
    fn the_charts_show_the_results_in_the_manual() {
        let pages = page::PAGES.map(|file| page::read(file).unwrap()).concat();
        for chart in CHARTS {
            assert_eq!(
                chart.draw(&pages).unwrap(),
                page::read(chart.file).unwrap(),
                "{}",
                chart.file
            );
        }
    }
}
