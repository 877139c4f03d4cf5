//! Removes credentials from the content of settings files.
//!
//! A JSON or TOML file is written anew from its remaining values, so no comment survives either.

use std::path::Path;

use serde_json::Value;
use towline_images::secrets::{self, FileScan};
use towline_proto::text;

/// Parts of a key's name that suggest a credential.
const WORDS: &[&str] =
    &["password", "passwd", "passphrase", "secret", "credential", "apikey", "bearer", "cookie"];
/// Endings of the names of credentials, and of the tables that carry them under any name.
const ENDINGS: &[&str] = &[
    "token",
    "tokens",
    "key",
    "keys",
    "auth",
    "authorization",
    "headers",
    "env",
    "environment",
    "queryparams",
];
/// Keys whose value is the name of a variable.
const REFERENCES: &[&str] = &["envkey", "bearertokenenvvar"];

/// The reason why a whole file stays on the user's machine. It never quotes the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Withheld {
    #[error("it is not valid {0}, so it cannot be checked for credentials")]
    Syntax(&'static str),
    #[error("it seems to hold a credential ({0})")]
    Credential(&'static str),
}

/// Fails if the secret scanner finds a credential in a file.
pub(super) fn check(path: &Path, content: &[u8]) -> Result<(), Withheld> {
    let mut scan = FileScan::new(path.as_os_str().as_encoded_bytes());
    scan.data(&text::transcode(content));
    scan.finish().first().map_or(Ok(()), |finding| Err(Withheld::Credential(finding.rule)))
}

/// Returns a JSON or TOML file without credentials and without the dotted keys in `remove`, and
/// the keys that it lost. `edit` first changes its values. Other files are returned as they are.
pub(super) fn settings(
    path: &Path,
    content: Vec<u8>,
    remove: &[String],
    edit: impl FnOnce(&mut Value),
) -> Result<(Vec<u8>, Vec<String>), Withheld> {
    let (format, is_toml) = match path.extension().and_then(|extension| extension.to_str()) {
        Some("json" | "jsonc") => ("JSON", false),
        Some("toml") => ("TOML", true),
        _ => return Ok((content, Vec::new())),
    };

    let parsed = text::decode(&content).ok().and_then(|text| {
        if is_toml {
            toml::from_str(&text).ok()
        } else {
            jsonc_parser::parse_to_serde_value(&text, &Default::default()).ok()
        }
    });

    // A file that cannot be parsed is withheld as a whole, because its credentials cannot be removed.
    let mut value: Value = parsed.ok_or(Withheld::Syntax(format))?;
    if value.is_null() {
        value = Value::Object(Default::default());
    }

    edit(&mut value);
    let mut removed = Vec::new();
    let written = match (prune(&mut value, "", remove, &mut removed), is_toml) {
        (false, _) => None,
        (true, true) => toml::to_string(&value).ok(),
        (true, false) => serde_json::to_string_pretty(&value).ok(),
    };
    removed.dedup();
    Ok((written.ok_or(Withheld::Syntax(format))?.into_bytes(), removed))
}

fn is_clean(text: &str) -> bool {
    secrets::scan_text("", text).is_empty()
}

/// Removes the credentials within the value of the key `at`. Returns whether the rest may be kept.
fn prune(value: &mut Value, at: &str, remove: &[String], removed: &mut Vec<String>) -> bool {
    match value {
        Value::String(text) => is_clean(text),
        Value::Array(items) => {
            let count = items.len();
            items.retain_mut(|item| prune(item, at, remove, removed));
            if items.len() < count {
                removed.push(format!("part of {at}"));
            }

            // The words of a command show a credential only together, as in `--token`, `VALUE`.
            is_clean(&items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" "))
        }
        Value::Object(table) => {
            table.retain(|key, value| {
                // A key can itself be a credential, and must then stay out of the report too.
                let is_shown = is_clean(key);
                let name = if is_shown { key.as_str() } else { "*" };
                let path = if at.is_empty() { name.to_owned() } else { format!("{at}.{name}") };

                let is_kept = is_shown
                    && !remove.contains(&path)
                    && !is_credential(key, value)
                    && prune(value, &path, remove, removed);
                if !is_kept {
                    removed.push(path);
                }
                is_kept
            });
            true
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => true,
    }
}

/// Returns whether a key suggests that its value is a credential. A pattern, such as `*.env` in a
/// rule, does not. A number can be a password, but under a name such as `maxTokens` it is a count.
fn is_credential(key: &str, value: &Value) -> bool {
    let name = key.to_ascii_lowercase().replace(['_', '-'], "");
    !value.is_boolean()
        && !name.contains(['*', '/'])
        && !name.starts_with('.')
        && !REFERENCES.contains(&name.as_str())
        && (WORDS.iter().any(|word| name.contains(word))
            || !value.is_number() && ENDINGS.iter().any(|ending| name.ends_with(ending)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redact(name: &str, content: &str) -> Result<(String, Vec<String>), Withheld> {
        let (content, removed) =
            settings(Path::new(name), content.into(), &["a.mcp".into()], |_| {})?;
        Ok((String::from_utf8(content).unwrap(), removed))
    }

    fn token() -> String {
        ["ghp", "R7tQ2mX9vB4nK8sL3wZ6yH1cF5jD0gA2eU7p"].join("_")
    }

    #[test]
    fn json_keeps_settings_and_loses_credentials() {
        let settings = json!({
            "model": "large", "maxTokens": 5, "a": { "mcp": {}, "apiKey": "x", "theme": "dark" },
            "env": { "ANY": "x" }, "read": { "*.env": "deny" }, "extraHeaders": { "X": "x" },
            "allow": ["Read(./secrets/**)", format!("Bash(curl -u {})", token())],
        });
        let (text, removed) =
            redact("s.json", &format!("\u{feff}// old: x\r\n{settings}")).unwrap();
        let rest = json!({
            "model": "large", "maxTokens": 5, "a": { "theme": "dark" },
            "read": { "*.env": "deny" }, "allow": ["Read(./secrets/**)"],
        });
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), rest);
        assert_eq!(removed.len(), 5, "{removed:?}");
    }

    #[test]
    fn toml_keeps_settings_and_loses_credentials() {
        let text = "z = 1 # x\n[p]\nenv_key = 'KEY'\nbearer_token = 'x'\nhttp_headers.a = 'x'\n";
        let (text, _) = redact("c.toml", text).unwrap();
        assert_eq!(text, "z = 1\n\n[p]\nenv_key = \"KEY\"\n");
    }

    #[test]
    fn a_number_is_removed_if_its_key_names_a_password() {
        let text = "password = 12345678\nmax_tokens = 5\nask_password = true\n";
        let (text, removed) = redact("c.toml", text).unwrap();
        assert!(!text.contains("12345678"));
        assert_eq!(removed, ["password"]);
    }

    #[test]
    fn files_that_cannot_be_cleaned_are_withheld() {
        assert_eq!(redact("s.json", "{ \"a\": "), Err(Withheld::Syntax("JSON")));
        assert_eq!(redact("s.json", &"[".repeat(100_000)), Err(Withheld::Syntax("JSON")));
        let utf16: Vec<u8> = token().encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(check(Path::new("notes.md"), &utf16).is_err());
        assert!(check(Path::new(".codex/auth.json"), b"{}").is_err());
        assert_eq!(check(Path::new("notes.md"), b"Never print a token."), Ok(()));
    }
}
