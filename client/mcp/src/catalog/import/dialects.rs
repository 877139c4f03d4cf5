//! Rewrites a server of Codex, OpenCode, Gemini CLI or Copilot CLI as Claude and Cursor would save it.
//!
//! A key that has an unexpected type stays as it is, so that the conversion names it.

use serde_json::{Map, Value};

use super::draft::replace_between;

type Settings = Map<String, Value>;

/// The other names of keys.
const SYNONYMS: [(&str, &str); 3] =
    [("environment", "env"), ("http_headers", "headers"), ("auth", "oauth")];

/// Returns a server's settings in the common form.
pub(super) fn normalize(settings: &Settings) -> Settings {
    let mut settings = settings.clone();
    for (synonym, key) in SYNONYMS {
        if !settings.contains_key(key)
            && let Some(value) = settings.remove(synonym)
        {
            settings.insert(key.into(), value);
        }
    }

    // OpenCode has the program and its arguments in one list.
    if let Some(Value::Array(words)) = settings.get("command").cloned()
        && let [program, arguments @ ..] = &words[..]
        && !settings.contains_key("args")
    {
        settings.insert("command".into(), program.clone());
        settings.insert("args".into(), arguments.into());
    }

    // Gemini CLI has a key of its own for Streamable HTTP, and Copilot CLI always lists the tools.
    if settings.contains_key("httpUrl") {
        settings.entry("type").or_insert("http".into());
    }
    if settings.get("tools").is_some_and(|tools| *tools == serde_json::json!(["*"])) {
        settings.remove("tools");
    }

    inline_variable_names(&mut settings);
    settings.values_mut().for_each(rewrite_references);
    unwrap_proxy(&settings).unwrap_or(settings)
}

/// Converts the keys with which Codex takes headers and variables from its own environment.
fn inline_variable_names(settings: &mut Settings) {
    if let Some(Value::String(name)) = settings.get("bearer_token_env_var").cloned() {
        settings.remove("bearer_token_env_var");
        add(settings, "headers", "Authorization", format!("Bearer ${{{name}}}"));
    }

    if let Some(Value::Object(headers)) = settings.get("env_http_headers").cloned()
        && headers.values().all(Value::is_string)
    {
        settings.remove("env_http_headers");
        for (header, name) in &headers {
            add(settings, "headers", header, format!("${{{}}}", name.as_str().unwrap_or_default()));
        }
    }

    if let Some(Value::Array(names)) = settings.get("env_vars").cloned()
        && names.iter().all(Value::is_string)
    {
        settings.remove("env_vars");
        for name in names.iter().filter_map(Value::as_str) {
            add(settings, "env", name, format!("${{{name}}}"));
        }
    }
}

/// Adds a member to the object `key`, unless that has it.
fn add(settings: &mut Settings, key: &str, name: &str, value: String) {
    if let Value::Object(members) = settings.entry(key).or_insert_with(|| Map::new().into()) {
        members.entry(name).or_insert(value.into());
    }
}

/// Rewrites OpenCode's `{env:NAME}` and Gemini CLI's `$NAME` as `${NAME}`, in all texts of a value.
fn rewrite_references(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(rewrite_references),
        Value::Object(members) => members.values_mut().for_each(rewrite_references),
        Value::String(text) if !text.contains("${") => {
            *text = replace_between(text, ("{env:", "}"), |name| Some(format!("${{{name}}}")));

            // A `$` within a text is more likely part of a password or a script.
            if let Some((scheme @ ("" | "Bearer "), name)) = text.split_once('$')
                && name.starts_with(|c: char| c.is_ascii_uppercase())
                && name.chars().all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_'))
            {
                *text = format!("{scheme}${{{name}}}");
            }
        }
        _ => {}
    }
}

/// Returns the remote server that a command of `mcp-remote` connects to. That program signs in with a
/// browser, which it would not find in a sandbox.
fn unwrap_proxy(settings: &Settings) -> Option<Settings> {
    let words = settings.get("args")?.as_array()?.iter().map(Value::as_str);
    let mut words = words.collect::<Option<Vec<_>>>()?;
    words.retain(|word| !["-y", "--yes"].contains(word));
    let [package, url, options @ ..] = &words[..] else { return None };
    let is_proxy = package.split('@').next() == Some("mcp-remote") && url.starts_with("https://");
    if !is_proxy || *settings.get("command")? != "npx" {
        return None;
    }

    let mut remote = settings.clone();
    remote.retain(|key, _| !["command", "args", "type"].contains(&key.as_str()));
    remote.insert("url".into(), (*url).into());

    // The program fills its headers from its variables. Any other variable stays, and is named as lost.
    for option in options.chunks(2) {
        let ["--header", header] = option else { return None };
        let (name, value) = header.split_once(':')?;
        let value = replace_between(value.trim(), ("${", "}"), |variable| {
            let value = settings.get("env")?.get(variable)?.as_str()?;
            remote.get_mut("env")?.as_object_mut()?.remove(variable);
            Some(value.to_owned())
        });
        add(&mut remote, "headers", name, value);
    }
    Some(remote)
}
