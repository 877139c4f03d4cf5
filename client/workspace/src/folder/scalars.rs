//! Reads `towline.toml` with numbers, booleans and dates in place of strings.
//!
//! Such a value becomes the text that was written, so `PYTHON = 3.10` does not turn into `3.1`.

use serde::Deserialize as _;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer, Error};

use super::FolderConfig;

/// The keys outside `[env]` that take a string.
const STRINGS: [&str; 11] = [
    "image",
    "policy",
    "timeout",
    "idle",
    "pool",
    "priority",
    "memory",
    "disk",
    "gpus",
    "gpu_idle",
    "checkpoint_every",
];
/// The keys that take a list of strings. One value may stand for a list.
const LISTS: [&str; 4] = ["ports", "node_labels", "volumes", "disk_mounts"];

/// Parses the file.
pub(super) fn parse(text: &str) -> Result<FolderConfig, Error> {
    let mut root = DeTable::parse(text)?;
    convert(root.get_mut(), text);
    FolderConfig::deserialize(Deserializer::from(root)).map_err(|mut error| {
        error.set_input(Some(text));
        towline_settings::explain::<FolderConfig>(text, error)
    })
}

/// Returns advice if the error is in a line that was pasted from a web page or a chat.
pub(super) fn paste_advice(text: &str, error: &Error) -> Option<&'static str> {
    let line = text.lines().nth(text.get(..error.span()?.start)?.matches('\n').count())?;
    if line.starts_with("```") {
        Some("remove the Markdown code fence")
    } else if line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        Some("the line has a no-break or other special space: replace it with an ordinary one")
    } else {
        line.contains(['“', '”', '‘', '’']).then_some("replace the curly quotes with straight ones")
    }
}

fn convert<'a>(table: &mut DeTable<'a>, text: &'a str) {
    for (key, value) in table.iter_mut() {
        let key = &**key.get_ref();
        let span = value.span();

        // A single value stands for a list with that item.
        if LISTS.contains(&key) && !matches!(value.get_ref(), DeValue::Array(_)) {
            let list = std::iter::once(value.clone()).collect();
            *value = Spanned::new(span, DeValue::Array(list));
        }

        match (key, value.get_mut()) {
            ("shape" | "build", DeValue::Table(inner)) => convert(inner, text),
            ("services", DeValue::Table(services)) => {
                for (_, service) in services.iter_mut() {
                    if let DeValue::Table(service) = service.get_mut() {
                        convert(service, text);
                    }
                }
            }
            ("env" | "args" | "metadata", DeValue::Table(env)) => {
                env.iter_mut().for_each(|(_, value)| to_string(value, text));
            }
            (_, DeValue::Array(list)) if LISTS.contains(&key) => {
                list.iter_mut().for_each(|value| to_string(value, text));
            }
            (
                "timeout" | "idle" | "gpu_idle" | "checkpoint_every",
                never @ DeValue::Boolean(false),
            ) => {
                *never = DeValue::String("never".into());
            }
            ("gpus", flag @ DeValue::Boolean(false)) => *flag = DeValue::String("0".into()),
            ("gpus", flag @ DeValue::Boolean(true)) => *flag = DeValue::String("1".into()),
            _ if STRINGS.contains(&key) => to_string(value, text),
            ("cpus", DeValue::String(_) | DeValue::Float(_)) => to_integer(value, text),
            _ => {}
        }
    }
}

fn to_string<'a>(value: &mut Spanned<DeValue<'a>>, text: &'a str) {
    if !matches!(value.get_ref(), DeValue::String(_) | DeValue::Array(_) | DeValue::Table(_)) {
        let written = &text[value.span()];
        *value.get_mut() = DeValue::String(written.into());
    }
}

/// Converts `"4"` and `4.0` to `4`.
fn to_integer<'a>(value: &mut Spanned<DeValue<'a>>, text: &'a str) {
    let digits = text[value.span()].trim_matches(['"', '\'']);
    let number = DeValue::parse(digits.strip_suffix(".0").unwrap_or(digits));
    if let Ok(integer @ DeValue::Integer(_)) = number.map(Spanned::into_inner) {
        *value.get_mut() = integer;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unquoted_values_equal_the_quoted_ones() {
        for (written, quoted) in [
            ("ports = [8080, '53/udp']", "ports = ['8080', '53/udp']"),
            ("ports = 8080\nnode_labels = 'a=1'", "ports = ['8080']\nnode_labels = ['a=1']"),
            ("[env]\nA = 1\nB = true\nC = 3.10", "env = { A = '1', B = 'true', C = '3.10' }"),
            ("env.DAY = 2026-01-31\nenv.cpus = '1'", "env = { DAY = '2026-01-31', cpus = '1' }"),
            ("pool = 2026\ntimeout = false", "pool = '2026'\ntimeout = 'never'"),
            ("shape = { cpus = '4', disk = 9 }", "shape = { cpus = 4, disk = '9' }"),
            ("shape.cpus = 2.0", "shape.cpus = 2"),
            ("gpus = 0.5\ngpu_idle = false", "gpus = '0.5'\ngpu_idle = 'never'"),
            ("idle = false\nmetadata.pr = 7", "idle = 'never'\nmetadata.pr = '7'"),
            ("gpus = true", "gpus = '1'"),
        ] {
            assert_eq!(parse(written).unwrap(), toml::from_str(quoted).unwrap(), "{written}");
        }
    }

    #[test]
    fn artefacts_of_pasting_are_named() {
        for (line, words) in
            [("```toml", "fence"), ("pool\u{a0}= 'a'", "no-break"), ("pool = “a”", "curly")]
        {
            let text = format!("# first\n{line}\n");
            let advice = paste_advice(&text, &parse(&text).unwrap_err());
            assert!(advice.is_some_and(|advice| advice.contains(words)), "{line}: {advice:?}");
        }
    }

    #[test]
    fn unknown_keys_get_their_table_or_spelling() {
        for (text, advice) in [
            ("cpus = 8", "it belongs under `[shape]` (`shape.cpus`)"),
            ("memory = '4g'", "it belongs under `[shape]` (`shape.memory`)"),
            ("dockerfile = 'a'", "it belongs under `[build]`"),
            ("idel = '1h'", "did you mean `idle`?"),
            ("port = 80", "did you mean `ports`?"),
            ("[shape]\nimage = 'a'", "it belongs at the top of the file"),
            ("[services.db]\nports = 5432", "did you mean `port`?"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }

    #[test]
    fn other_types_are_refused_with_the_line() {
        for line in ["shape.cpus = 1.5", "shape.cpus = 'all'", "env.A = [1]", "ports = [[1]]"] {
            let error = parse(&format!("# first\n{line}")).unwrap_err().to_string();
            assert!(error.contains("line 2"), "{error}");
        }
    }
}
