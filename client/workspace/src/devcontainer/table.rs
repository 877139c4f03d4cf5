//! Reads the keys of a JSON object by their types. Pure. Errors name keys, and never repeat values.

use std::collections::BTreeMap;
use std::path::Path;

use jsonc_parser::ParseOptions;
use serde_json::{Map, Value};
use towline_sdk::human;

use super::variables::BadValue;
use crate::error::Failure;
use crate::recipe::shown;

/// Maximum size of a devcontainer.json, of a Compose file and of a feature's description.
pub(super) const FILE_MAX: usize = 256 << 10;
/// Maximum number of ports, of mounts, and of parallel commands.
pub(super) const ITEMS_MAX: usize = 64;

/// The reason why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Invalid {
    #[error("{}", human::excerpt(.0))]
    Syntax(String),
    #[error("expected a JSON object")]
    NotAnObject,
    #[error("{}: expected {}", human::excerpt(.0), .1)]
    Type(String, &'static str),
    #[error("{}: {}", human::excerpt(.0), .1)]
    Value(String, BadValue),
    #[error("it needs `image`, `build.dockerfile`, or `dockerComposeFile` and `service`")]
    NoImage,
}

impl Invalid {
    pub(super) fn in_file(&self, path: &Path) -> Failure {
        Failure::usage(format!("`{}`: {self}", shown(path)))
    }
}

/// Parses a JSON object that may have comments and trailing commas.
pub(super) fn object(text: &str) -> Result<Map<String, Value>, Invalid> {
    let options = ParseOptions {
        allow_missing_commas: false,
        allow_loose_object_property_names: false,
        ..ParseOptions::default()
    };
    match jsonc_parser::parse_to_serde_value(text, &options) {
        Ok(Value::Object(keys)) => Ok(keys),
        Ok(_) => Err(Invalid::NotAnObject),
        Err(error) => Err(Invalid::Syntax(error.to_string())),
    }
}

/// An object whose keys are removed as they are read, so that the unknown ones remain.
pub(super) struct Table {
    /// The path of the object, with a final dot.
    prefix: String,
    keys: Map<String, Value>,
}

impl Table {
    pub(super) fn new(prefix: impl Into<String>, keys: Map<String, Value>) -> Self {
        Self { prefix: prefix.into(), keys }
    }

    /// Returns the path of a key, for messages.
    pub(super) fn path(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Reads a key. `convert` returns `None` for anything but `expected`.
    pub(super) fn take<T>(
        &mut self,
        key: &str,
        expected: &'static str,
        convert: impl FnOnce(Value) -> Option<T>,
    ) -> Result<Option<T>, Invalid> {
        let Some(value) = self.keys.remove(key).filter(|value| !value.is_null()) else {
            return Ok(None);
        };
        convert(value).map(Some).ok_or_else(|| Invalid::Type(self.path(key), expected))
    }

    /// Reads a list, or a single item in its place. A missing list is empty.
    pub(super) fn list<T>(
        &mut self,
        key: &str,
        expected: &'static str,
        convert: impl FnMut(Value) -> Option<T>,
    ) -> Result<Vec<T>, Invalid> {
        let items = self.take(key, expected, |value| match value {
            Value::Array(all) if all.len() > ITEMS_MAX => None,
            Value::Array(all) => all.into_iter().map(convert).collect(),
            one => [one].into_iter().map(convert).collect(),
        })?;
        Ok(items.unwrap_or_default())
    }

    pub(super) fn strings(&mut self, key: &str) -> Result<Vec<String>, Invalid> {
        self.list(key, "a list of at most 64 strings", scalar)
    }

    pub(super) fn string(&mut self, key: &str) -> Result<Option<String>, Invalid> {
        Ok(self.take(key, "a string", string)?.filter(|text| !text.is_empty()))
    }

    pub(super) fn boolean(&mut self, key: &str) -> Result<Option<bool>, Invalid> {
        self.take(key, "true or false", |value| scalar(value)?.parse().ok())
    }

    /// Reads variables, of which those with the value `null` have none.
    pub(super) fn nullable_env(
        &mut self,
        key: &str,
    ) -> Result<BTreeMap<String, Option<String>>, Invalid> {
        let variables = self.take(key, "an object of variable names and strings", |value| {
            map(value)?.into_iter().map(variable).collect()
        })?;
        Ok(variables.unwrap_or_default())
    }

    pub(super) fn env(&mut self, key: &str) -> Result<BTreeMap<String, String>, Invalid> {
        let all = self.nullable_env(key)?.into_iter();
        Ok(all.filter_map(|(name, value)| Some((name, value?))).collect())
    }

    /// Reads an object, which is empty if it is missing.
    pub(super) fn object(&mut self, key: &str) -> Result<Map<String, Value>, Invalid> {
        Ok(self.take(key, "an object", map)?.unwrap_or_default())
    }

    pub(super) fn table(&mut self, key: &str) -> Result<Self, Invalid> {
        Ok(Self::new(self.path(key) + ".", self.object(key)?))
    }

    /// Returns a warning about the keys that were not read, other than the `harmless` ones.
    pub(super) fn unread(&self, harmless: &[&str]) -> Option<String> {
        let keys = self.keys.keys().filter(|key| !harmless.contains(&key.as_str()));
        let paths: Vec<String> = keys.map(|key| self.path(key)).collect();
        (!paths.is_empty()).then(|| format!("not supported, so ignored: {}", paths.join(", ")))
    }
}

/// Reads one entry of an object of variables. Returns `None` if its name or its value is invalid.
fn variable((name, value): (String, Value)) -> Option<(String, Option<String>)> {
    if name.is_empty() || name.contains(['=', '\0']) {
        return None;
    }
    let value = if value.is_null() { None } else { Some(scalar(value)?) };
    Some((name, value))
}

pub(super) fn map(value: Value) -> Option<Map<String, Value>> {
    if let Value::Object(keys) = value { Some(keys) } else { None }
}

pub(super) fn string(value: Value) -> Option<String> {
    if let Value::String(text) = value { Some(text) } else { None }
}

pub(super) fn scalar(value: Value) -> Option<String> {
    if value.is_number() || value.is_boolean() { Some(value.to_string()) } else { string(value) }
}

pub(super) fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}
