//! Prints a JSON object as indented text, with quantities in readable units.

use std::time::Duration;

use towline_sdk::human;

use super::Printer;
use crate::output::time;

/// The lists that are shown with one field per line, and omitted if they are empty.
const TABLES: [&str; 3] = ["gpus", "gpu_devices", "allowances"];

/// Prints an object as JSON or as indented text.
pub(crate) fn print(printer: &Printer, object: &serde_json::Value) -> anyhow::Result<()> {
    if printer.json() {
        printer.object(object)?;
    } else {
        printer.answer_lines(&lines(object, 0))?;
    }
    Ok(())
}

/// Formats an object with one field per line, indenting nested objects.
fn lines(object: &serde_json::Value, depth: usize) -> Vec<String> {
    let Some(fields) = object.as_object() else { return Vec::new() };
    let mut all = Vec::new();
    for (name, value) in fields {
        let indent = "  ".repeat(depth);
        let text = match value {
            serde_json::Value::Null => continue,
            // The user has chosen these keys, so they carry no units, and empty values are shown too.
            serde_json::Value::Object(entries) if depth == 0 && name == "metadata" => {
                if !entries.is_empty() {
                    all.push(format!("{name}:"));
                }
                all.extend(entries.iter().map(|(key, value)| {
                    human::printable(&format!("  {key}: {}", value.as_str().unwrap_or_default()))
                }));
                continue;
            }
            serde_json::Value::Object(_) => {
                all.push(format!("{indent}{name}:"));
                all.extend(lines(value, depth + 1));
                continue;
            }
            serde_json::Value::Array(items) if TABLES.contains(&name.as_str()) => {
                if !items.is_empty() {
                    all.push(format!("{indent}{name}:"));
                }
                all.extend(items.iter().flat_map(|item| list_item(item, depth)));
                continue;
            }
            serde_json::Value::String(text) if text.is_empty() => continue,
            serde_json::Value::String(text) => human::printable(text),
            other => match other.as_u64().and_then(|number| quantity(name, number)) {
                Some((name, text)) => {
                    if !text.is_empty() {
                        all.push(format!("{indent}{name}: {text}"));
                    }
                    continue;
                }
                None => other.to_string(),
            },
        };

        if !(depth == 0 && name == "schema") {
            all.push(format!("{indent}{name}: {text}"));
        }
    }
    all
}

/// Formats an object as an item of a list, with a hyphen before its first field.
fn list_item(object: &serde_json::Value, depth: usize) -> Vec<String> {
    let mut all = lines(object, depth + 2);
    if let Some(first) = all.first_mut() {
        *first = format!("{}- {}", "  ".repeat(depth + 1), first.trim_start());
    }
    all
}

/// Formats a time, a size or a cost by the unit at the end of its field's name, and removes that unit. A
/// time that is not set has no text.
fn quantity(field: &str, number: u64) -> Option<(&str, String)> {
    let (name, unit) = field.rsplit_once('_')?;
    let text = match unit {
        "ms" if number == 0 => String::new(),
        "ms" if number < human::now_ms() => {
            format!("{} ({} ago)", time::local(number), human::age(number))
        }
        "ms" => format!("{} ({})", time::local(number), human::until(number)),
        "s" => human::timeout(number),
        "us" => format!("{:.2?}", Duration::from_micros(number)),
        "micros" => towline_proto::usage::format_cost(number),
        "bytes" => human::bytes(number),
        "kib" => human::bytes(number.saturating_mul(1 << 10)),
        "mib" => human::bytes(number.saturating_mul(1 << 20)),
        _ => return None,
    };
    Some((name, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gpu_has_its_own_lines() {
        let gpu = serde_json::json!({ "id": "a", "memory_mib": 1024, "problem": "no reset" });
        let object = serde_json::json!({ "gpu_devices": [], "gpus": [gpu] });
        let expected = ["gpus:", "  - id: a", "    memory: 1 GiB", "    problem: no reset"];
        assert_eq!(lines(&object, 0), expected);
    }

    #[test]
    fn times_and_sizes_are_formatted_for_people() {
        let object = serde_json::json!({
            "created_ms": 1_000_000_000_000_u64,
            "expires_ms": 0,
            "shape": { "cpus": 2, "memory_mib": 1536, "processes_max": 9 },
            "timeout_s": 5400,
            "wall_us": 1_500_000,
        });
        let lines = lines(&object, 0);
        assert!(lines[0].starts_with("created: 2001-09-0") && lines[0].ends_with(" d ago)"));
        let shape = ["shape:", "  cpus: 2", "  memory: 1.5 GiB", "  processes_max: 9"];
        assert_eq!(lines[1..], [&shape[..], &["timeout: 1h 30m", "wall: 1.50s"]].concat());
    }
}
