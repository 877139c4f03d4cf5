//! Edits a JSON configuration, which may have comments and trailing commas.

use jsonc_parser::ParseOptions;
use jsonc_parser::cst::{CstInputValue, CstObject, CstRootNode};
use serde_json::Value;

use super::{Entry, InstallError, Installed, URL_KEYS};

fn parse(text: &str) -> Result<CstRootNode, InstallError> {
    let options = ParseOptions {
        allow_loose_object_property_names: false,
        allow_missing_commas: false,
        allow_single_quoted_strings: false,
        ..ParseOptions::default()
    };
    let text = if text.trim().is_empty() { "{}\n" } else { text };
    CstRootNode::parse(text, &options).map_err(|error| InstallError::Syntax(error.into()))
}

/// Reads the entry `name` in the object `servers`.
pub(super) fn installed(text: &str, servers: &str, name: &str) -> Result<Installed, InstallError> {
    let root = parse(text)?;
    let server = root.object_value().and_then(|top| top.object_value(servers)?.object_value(name));
    let Some(server) = server else { return Ok(Installed::default()) };

    let command = member(&server, "command");
    let args = member(&server, "args").map(serde_json::from_value::<Vec<String>>).transpose();
    Ok(Installed {
        command: command.as_ref().and_then(Value::as_str).unwrap_or_default().into(),
        args: args.map_err(|_| InstallError::Type("args".into()))?.unwrap_or_default(),
    })
}

/// Adds or updates the entry in the object `servers`. `has_type` means that it names its transport.
pub(super) fn edit(
    text: &str,
    servers: &str,
    has_type: bool,
    entry: &Entry,
) -> Result<(String, Vec<String>), InstallError> {
    let root = parse(text)?;
    let top = root.object_value_or_create();
    let top = top.ok_or_else(|| InstallError::Type("the top level".into()))?;
    let server = object(&object(&top, servers)?, &entry.name)?;
    if URL_KEYS.iter().any(|key| server.get(key).is_some()) {
        return Err(InstallError::Remote(entry.name.clone()));
    }

    if has_type {
        set(&server, "type", "stdio");
    }
    set(&server, "command", entry.command.as_str());

    let existing = if entry.keep_args { member(&server, "args") } else { None };
    let args = match existing {
        Some(args) => {
            serde_json::from_value(args).map_err(|_| InstallError::Type("args".into()))?
        }
        None => entry.args.clone(),
    };
    set(&server, "args", args.clone());

    for (name, value) in &entry.env {
        let env = object(&server, "env")?;
        if env.get(name).is_none() {
            set(&env, name, value.as_str());
        }
    }
    Ok((root.to_string(), args))
}

fn member(object: &CstObject, key: &str) -> Option<Value> {
    object.get(key)?.to_serde_value()
}

fn object(parent: &CstObject, key: &str) -> Result<CstObject, InstallError> {
    parent.object_value_or_create(key).ok_or_else(|| InstallError::Type(key.into()))
}

/// Sets a member. An equal value keeps its formatting and comments.
fn set(object: &CstObject, key: &str, value: impl Into<CstInputValue> + Into<Value> + Clone) {
    match object.get(key) {
        Some(member) if member.to_serde_value() == Some(Into::<Value>::into(value.clone())) => {}
        Some(member) => member.set_value(Into::<CstInputValue>::into(value)),
        None => drop(object.append(key, Into::<CstInputValue>::into(value))),
    }
}
