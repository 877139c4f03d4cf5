//! The table `[gc]`.

use serde::Deserialize;
use towline_node_core::space::{Mark, Marks};
use towline_settings::size;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GcFile {
    pressure_below: Option<String>,
    collect_below: Option<String>,
    collect_until: Option<String>,
}

impl GcFile {
    pub(super) fn read(self) -> Result<Marks, String> {
        let defaults = Marks::default();
        Ok(Marks {
            pressure_below: read_mark(
                "pressure_below",
                self.pressure_below,
                defaults.pressure_below,
            )?,
            collect_below: read_mark("collect_below", self.collect_below, defaults.collect_below)?,
            collect_until: read_mark("collect_until", self.collect_until, defaults.collect_until)?,
        })
    }
}

fn read_mark(key: &str, given: Option<String>, default: Mark) -> Result<Mark, String> {
    let Some(text) = given else { return Ok(default) };
    parse(&text).ok_or_else(|| {
        format!(
            "`gc.{key}` is `{text}`; expected available space, such as \"15%\", \"500MiB\" \
             or \"10GiB\""
        )
    })
}

fn parse(text: &str) -> Option<Mark> {
    if let Some(number) = text.strip_suffix('%') {
        let percent = number.parse().ok().filter(|percent| *percent <= 100)?;
        return Some(Mark { percent, at_most: u64::MAX });
    }
    // A smaller size is a percentage or a number of gibibytes that lacks its unit.
    let at_most = size::parse(text).ok().filter(|bytes| *bytes == 0 || *bytes >= 1 << 20)?;
    Some(Mark { percent: 100, at_most })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_a_percentage_or_a_size() {
        assert_eq!(parse("15%"), Some(Mark { percent: 15, at_most: u64::MAX }));
        for text in ["1536 MiB", "1536MB", "1.5g"] {
            assert_eq!(parse(text), Some(Mark { percent: 100, at_most: 1536 << 20 }));
        }
        for text in ["", "15", "101%", "-1%", "1,5GiB", "GiB", "99999999999999GiB"] {
            let file = GcFile { collect_until: Some(text.into()), ..GcFile::default() };
            assert!(file.read().unwrap_err().contains("`gc.collect_until`"), "{text}");
        }
    }
}
