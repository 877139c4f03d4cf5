//! The text form of a GPU request: `[MODEL[|MODEL…]:]AMOUNT`, or models alone for one GPU.
//!
//! An amount is a number of GPUs, a share of one such as `0.5`, or `all`.

use towline_proto::v1::GpuRequest;

use crate::human;

/// The thousandths of a whole GPU.
pub const WHOLE: u32 = 1000;

/// An invalid request. Each message follows the request's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("is not a GPU request: use for example 2, all, 0.5, H100:2, 'L4|A10:1' or none")]
    Syntax,
    #[error("is neither whole GPUs nor a share of one: use a whole number, or 0.001 to 0.999")]
    Fraction,
    #[error("selects devices, which the scheduler chooses: give a number or a model, as in H100:2")]
    Devices,
}

/// The error for text that is not a GPU request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` {problem}")]
pub struct InvalidGpus {
    text: String,
    problem: Problem,
}

/// Parses a request. `0` and `none` yield the empty request, which a resize takes as no GPUs; see
/// [`for_spec`] for a new sandbox.
pub fn parse(text: &str) -> Result<GpuRequest, InvalidGpus> {
    request(&text.trim().to_ascii_uppercase())
        .map_err(|problem| InvalidGpus { text: human::excerpt(text), problem })
}

/// Converts a parsed request to the field of a spec, in which an empty request would mean one GPU.
pub fn for_spec(request: GpuRequest) -> Option<GpuRequest> {
    if request == GpuRequest::default() { None } else { Some(request) }
}

fn request(text: &str) -> Result<GpuRequest, Problem> {
    if text.contains("DEVICE=") {
        return Err(Problem::Devices);
    }

    // The full form is `MODELS:AMOUNT`. An amount alone accepts any model, and models alone mean one
    // device.
    let is_amount = matches!(text, "ALL" | "NONE") || !text.contains(char::is_alphabetic);
    let (models, amount) = match text.split_once(':') {
        Some((models, amount)) => (Some(models), amount.trim()),
        None if is_amount => (None, text),
        None => (Some(text), "1"),
    };

    let models = models.into_iter().flat_map(|models| models.split('|'));
    let mut models = models.map(model).collect::<Result<Vec<_>, _>>()?;
    models.sort();
    models.dedup();

    // The amount is either whole devices or a share of one, so 1.5 is refused.
    let milli = match amount {
        "ALL" => return Ok(GpuRequest { all: true, models, ..GpuRequest::default() }),
        "NONE" => 0,
        number => parse_milli(number).ok_or(Problem::Syntax)?,
    };
    let milli = u32::try_from(milli).map_err(|_| Problem::Syntax)?;
    match (milli / WHOLE, milli % WHOLE) {
        (0, 0) => Ok(GpuRequest::default()),
        (1.., 1..) => Err(Problem::Fraction),
        (count, share_milli) => Ok(GpuRequest { count, share_milli, models, all: false }),
    }
}

/// Returns a model as nodes report it, with hyphens in place of spaces.
fn model(text: &str) -> Result<String, Problem> {
    let name = text.split_whitespace().collect::<Vec<_>>().join("-");
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.+".contains(c));
    if is_valid { Ok(name) } else { Err(Problem::Syntax) }
}

/// Parses a number of GPUs with up to three decimals, and returns thousandths.
pub fn parse_milli(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = format!("{whole}{fraction}");
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let fraction = fraction.trim_end_matches('0');
    if fraction.len() > 3 {
        return None;
    }
    format!("{whole}{fraction:0<3}").parse().ok()
}

/// Formats thousandths as a number of GPUs, such as `2` or `0.5`.
pub fn amount(milli: u64) -> String {
    let whole = u64::from(WHOLE);
    let text = format!("{}.{:03}", milli / whole, milli % whole);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats the request of a spec in the syntax of [`parse`].
pub fn format(request: Option<&GpuRequest>) -> String {
    let Some(request) = request else { return "none".into() };
    let amount = match request.share_milli {
        _ if request.all => "all".into(),
        0 => request.count.max(1).to_string(),
        milli => amount(milli.into()),
    };
    let mut models = request.models.clone();
    models.sort();
    if models.is_empty() {
        amount
    } else {
        format!("{}:{amount}", human::printable(&models.join("|")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_has_one_canonical_text() {
        for (typed, canonical) in [
            ("2", "2"),
            ("2.0", "2"),
            (" All ", "all"),
            (".50", "0.5"),
            ("0.001", "0.001"),
            ("h100", "H100:1"),
            ("H100:all", "H100:all"),
            ("rtx 4090 : 0.25", "RTX-4090:0.25"),
            ("L4|A10|l4:10", "A10|L4:10"),
            ("0", "none"),
            ("none", "none"),
            ("H100:0", "none"),
        ] {
            let request = parse(typed).unwrap();
            assert_eq!(parse(canonical).unwrap(), request, "{typed}");
            assert_eq!(format(for_spec(request).as_ref()), canonical, "{typed}");
        }
        let share =
            GpuRequest { share_milli: 500, models: vec!["L4".into()], ..Default::default() };
        assert_eq!(parse("l4:0.5").unwrap(), share);
    }

    #[test]
    fn invalid_requests_are_explained() {
        let problem = |text| parse(text).unwrap_err().problem;
        let syntax = ["", ".", "-1", "0,5", "0.0001", ":1", "H100:", "L4||A10", "2:H100", "L4,A10"];
        for text in syntax.into_iter().chain(["99999999999999999999", "H100:1:2", "\u{1b}[2J"]) {
            assert_eq!(problem(text), Problem::Syntax, "{text}");
        }
        assert_eq!(problem("1.5"), Problem::Fraction);
        assert_eq!(problem("\"device=0,1\""), Problem::Devices);
    }
}
