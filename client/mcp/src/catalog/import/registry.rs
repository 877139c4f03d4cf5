//! Converts `server.json`, in which the official MCP registry describes a server.
//!
//! A server can be offered as several packages and remote addresses. The first that works is used.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use towline_sdk::human;

use super::draft::{Draft, description, replace_between, scalar, secret_name};
use super::tokens::is_password_name;
use super::{Drafts, Note, container};
use crate::catalog::{ConfigValue, EntryError};

/// The last parts of servers' names that say nothing without the publisher's.
const VAGUE_NAMES: [&str; 3] = ["mcp", "server", "mcp-server"];
/// The registries that `npx` and `uvx` use unless they are given another.
const DEFAULT_REGISTRIES: [&str; 2] = ["https://registry.npmjs.org", "https://pypi.org"];

/// The aliases are the spellings of the schema before September 2025.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Package {
    #[serde(alias = "registry_type", alias = "registry_name")]
    registry_type: String,
    #[serde(alias = "registry_base_url")]
    registry_base_url: String,
    #[serde(alias = "name")]
    identifier: String,
    version: String,
    transport: Transport,
    #[serde(alias = "runtime_hint")]
    runtime_hint: String,
    #[serde(alias = "runtime_arguments")]
    runtime_arguments: Vec<Input>,
    #[serde(alias = "package_arguments")]
    package_arguments: Vec<Input>,
    #[serde(alias = "environment_variables")]
    environment_variables: Vec<Input>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Transport {
    #[serde(alias = "transport_type")]
    r#type: String,
    url: String,
    headers: Vec<Input>,
    variables: BTreeMap<String, Input>,
}

/// An argument, a variable or a header. Without a `value`, the user supplies one.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Input {
    r#type: String,
    name: String,
    #[serde(alias = "value_hint")]
    value_hint: String,
    description: String,
    format: String,
    value: Value,
    default: Value,
    #[serde(alias = "is_required")]
    is_required: bool,
    #[serde(alias = "is_secret")]
    is_secret: bool,
    /// The inputs that `{NAME}` stands for in `value`.
    variables: BTreeMap<String, Input>,
}

/// Returns a draft of each server, or nothing if the document is not the registry's. Its API wraps a
/// server in `server`, and lists several in `servers`.
pub(super) fn drafts(document: &Value) -> Option<Drafts> {
    let list = document["servers"].as_array().or(document.as_array());
    let items = list.map_or(std::slice::from_ref(document), Vec::as_slice);

    let mut drafts = Vec::new();
    for item in items {
        let server = item.get("server").unwrap_or(item);
        let full_name = server["name"].as_str()?;
        let is_offered = server["packages"].is_array() || server["remotes"].is_array();
        if !is_offered && list.is_none() {
            return None;
        }

        let name = short_name(full_name);
        drafts.push((name.to_owned(), convert(name, server)));
    }
    Some(drafts)
}

/// Returns `weather` for `io.github.alice/weather`, and `acme` for `com.acme/mcp`.
fn short_name(full_name: &str) -> &str {
    match full_name.rsplit_once('/') {
        Some((publisher, name)) if VAGUE_NAMES.contains(&name) => {
            publisher.rsplit('.').next().unwrap_or(publisher)
        }
        Some((_, name)) => name,
        None => full_name,
    }
}

fn convert(name: &str, server: &Value) -> Result<Draft, EntryError> {
    let packages = server["packages"].as_array().into_iter().flatten();
    let remotes = server["remotes"].as_array().into_iter().flatten();
    let offers =
        packages.map(|it| of_package(name, it)).chain(remotes.map(|it| of_remote(name, it)));

    let mut first_error = None;
    for offer in offers {
        match offer {
            Ok(mut draft) => {
                draft.entry.description = description(server["description"].as_str().unwrap_or(""));
                draft.entry.tags.extend(server["title"].as_str().map(String::from));
                return Ok(draft);
            }
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    Err(first_error.unwrap_or(EntryError::Shape("`packages` or `remotes`", "a list with an item")))
}

/// Returns a value without the members that are `null`, which mean the same as missing ones.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        Value::Object(members) => {
            let present = members.iter().filter(|(_, member)| !member.is_null());
            Value::Object(present.map(|(key, it)| (key.clone(), without_nulls(it))).collect())
        }
        other => other.clone(),
    }
}

fn of_remote(name: &str, remote: &Value) -> Result<Draft, EntryError> {
    let remote = Transport::deserialize(without_nulls(remote))
        .map_err(|_| EntryError::Shape("an item of `remotes`", "as the registry's schema says"))?;

    let mut draft = Draft::new(name);
    let url = with_variables(&mut draft, &remote.url, &remote.variables, true);
    draft.connect(url, &remote.r#type)?;
    for header in &remote.headers {
        let value = text_of(&mut draft, &header.name, header, header.is_required);
        draft.header(&header.name, value);
    }
    Ok(draft)
}

fn of_package(name: &str, package: &Value) -> Result<Draft, EntryError> {
    let package = Package::deserialize(without_nulls(package))
        .map_err(|_| EntryError::Shape("an item of `packages`", "as the registry's schema says"))?;
    if !matches!(package.transport.r#type.as_str(), "" | "stdio") {
        return Err(EntryError::Transport(package.transport.r#type));
    }
    if package.identifier.is_empty() || package.identifier.starts_with('-') {
        return Err(EntryError::Shape("`identifier`", "a package's name"));
    }

    let mut draft = Draft::new(name);
    draft.drop_unknown(&package.others, &[]);
    let mut words = arguments(&mut draft, &package.runtime_arguments);
    let own_arguments = arguments(&mut draft, &package.package_arguments);
    let mut variables = BTreeMap::new();
    for variable in &package.environment_variables {
        let value = text_of(&mut draft, &variable.name, variable, variable.is_required);
        variables.insert(variable.name.clone(), value);
    }

    match package.registry_type.trim().to_ascii_lowercase().as_str() {
        "npm" => {
            words.extend(package.other_registry().map(|url| format!("--registry={url}")));
            words.retain(|word| word != "-y");
            let start = vec!["-y".into()];
            draft
                .run_package("npx", [start, words, vec![package.pinned()], own_arguments].concat());
        }
        "pypi" => {
            words.extend(package.other_registry().map(|url| format!("--default-index={url}")));
            draft.run_package("uvx", [words, vec![package.pinned()], own_arguments].concat());
        }
        "oci" | "docker" => {
            words.retain(|word| word != "run");
            let words = [words, vec![package.image()], own_arguments].concat();
            container::convert(&mut draft, &words, BTreeMap::new())?;
        }
        _ => return Err(EntryError::Registry(package.registry_type)),
    }

    if !["", "npx", "uvx", "docker"].contains(&package.runtime_hint.as_str()) {
        let hint = human::excerpt(&package.runtime_hint);
        draft.note(Note::Dropped(format!("the hint to run it with `{hint}`")));
    }
    draft.entry.env.extend(variables);
    Ok(draft)
}

impl Package {
    fn other_registry(&self) -> Option<&str> {
        let url = self.registry_base_url.trim_end_matches('/');
        (!url.is_empty() && !DEFAULT_REGISTRIES.contains(&url)).then_some(url)
    }

    /// Returns the package with its version, as both `npx` and `uvx` take it.
    fn pinned(&self) -> String {
        match self.version.as_str() {
            "" => self.identifier.clone(),
            version => format!("{}@{version}", self.identifier),
        }
    }

    /// Returns the image's name. Older files have its registry and its tag in fields of their own.
    fn image(&self) -> String {
        let mut image = self.identifier.clone();
        if let Some((_, host)) = self.other_registry().and_then(|url| url.split_once("://"))
            && !image.starts_with(host)
        {
            image = format!("{host}/{image}");
        }

        let has_tag = image.rsplit('/').next().is_some_and(|name| name.contains([':', '@']));
        if has_tag || self.version.is_empty() { image } else { format!("{image}:{}", self.version) }
    }
}

fn arguments(draft: &mut Draft, inputs: &[Input]) -> Vec<String> {
    let mut words = Vec::new();
    for (index, input) in inputs.iter().enumerate() {
        let is_named = input.r#type == "named";
        let label = [&input.name, &input.value_hint].into_iter().find(|label| !label.is_empty());
        let label = label.cloned().unwrap_or_else(|| format!("argument{}", index + 1));

        // A named argument that says nothing about a value is a switch.
        let describes_value = !(input.value.is_null() && input.default.is_null())
            || input.is_secret
            || !(input.value_hint.is_empty() && input.format.is_empty());
        if is_named && !describes_value && (input.description.is_empty() || is_switch(&label)) {
            words.push(label);
            continue;
        }

        let text = text_of(draft, &label, input, input.is_required);
        if !is_named {
            words.push(text);
        } else if text.contains("{{") && (label.starts_with("--") || !input.is_required) {
            // As one word, the option is left out together with a value that is not set.
            words.push(format!("{label}={text}"));
        } else {
            words.extend([label, text]);
        }
    }
    words
}

/// Returns whether an option is one of the usual switches of `npx` and `docker run`.
fn is_switch(option: &str) -> bool {
    ["-y", "--yes", "-i", "--interactive", "--rm", "--init", "--stdio"].contains(&option)
}

/// Returns an input's fixed text, or a reference to the value that the user supplies.
fn text_of(draft: &mut Draft, label: &str, input: &Input, is_required: bool) -> String {
    if let Some(value) = scalar(&input.value) {
        return with_variables(draft, &value, &input.variables, is_required);
    }

    if input.is_secret {
        let is_variable = secret_name(label) == label && label.matches('_').count() > 1;
        let name = if is_variable { label.to_owned() } else { draft.own_secret_name(label) };
        if is_password_name(label) {
            draft.not_https.insert(name.clone());
        }
        return draft.secret(&name, is_required);
    }

    if input.format == "filepath" {
        draft.note(Note::LocalPath(format!("`{}`", human::excerpt(label))));
    }
    let value = ConfigValue {
        description: description(&input.description),
        required: is_required,
        value: scalar(&input.default),
    };
    draft.config(label, value)
}

fn with_variables(
    draft: &mut Draft,
    text: &str,
    variables: &BTreeMap<String, Input>,
    is_required: bool,
) -> String {
    replace_between(text, ("{", "}"), |name| {
        let variable = variables.get(name)?;
        Some(text_of(draft, name, variable, is_required || variable.is_required))
    })
}
