//! Reads Compose files, and merges their services by the rules of the Compose specification.
//!
//! Each service is first brought into one form: its paths are absolute, and the keys that merge by
//! name are objects.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use towline_sdk::human;

use super::super::files::Files;
use super::super::mounts::Mount;
use super::super::table::{self, Invalid};
use super::super::variables::{Variables, each_string};
use super::interpolate::interpolate;
use crate::error::{Failure, Result};
use crate::parse::env_files::{self, Syntax};
use crate::recipe::shown;

/// Maximum number of nodes in a file, after its aliases are replaced.
const NODES_MAX: usize = 100_000;
/// Maximum length of a chain of `extends`.
const EXTENDS_MAX: usize = 8;
/// The lists that a later file replaces. It extends the others.
const REPLACED: [&str; 3] = ["command", "entrypoint", "test"];

/// The reader of one project's files.
pub(super) struct Reader<'a> {
    files: &'a Files,
    variables: &'a mut Variables,
    /// The directory of the first file, at which the paths of all files start.
    directory: PathBuf,
    /// The variables of `.env` in that directory.
    defaults: BTreeMap<String, String>,
    pub(super) lost: Vec<String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        files: &'a Files,
        variables: &'a mut Variables,
        first: &Path,
    ) -> Result<Self> {
        let directory = first.parent().unwrap_or(first).to_owned();
        let path = directory.join(".env");
        let mut reader =
            Self { files, variables, directory, defaults: BTreeMap::new(), lost: Vec::new() };
        if path.is_file() {
            reader.defaults = reader.env_file(&path)?;
        }
        Ok(reader)
    }

    /// Returns a variable. A missing one is reported, unless it is optional.
    pub(super) fn variable(&mut self, name: &str, is_optional: bool) -> Option<String> {
        let known = self.known(name);
        if known.is_none() && !is_optional { self.variables.local(name) } else { known }
    }

    fn known(&self, name: &str) -> Option<String> {
        let local = self.variables.local.get(name).cloned().flatten();
        local.or_else(|| self.defaults.get(name).cloned())
    }

    pub(super) fn env_file(&mut self, path: &Path) -> Result<BTreeMap<String, String>> {
        let Some(content) = self.files.variables(path)? else {
            self.lost.push(format!(
                "the variables in `{}` are unset, because that file is ignored or secret; a `!` rule \
                 in .towignore lets the sandbox have it",
                shown(&super::super::mounts::clean(path))
            ));
            return Ok(BTreeMap::new());
        };

        let lookup = |name: &OsStr| self.known(name.to_str()?).map(Into::into);
        let parsed = env_files::parse(&content, Syntax::Dotenv, &lookup)
            .map_err(|error| Failure::usage(format!("`{}`: {error}", shown(path))))?;
        let pairs = parsed.variables.iter().filter_map(|variable| {
            let text = String::from_utf8_lossy(variable);
            text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))
        });
        Ok(pairs.collect())
    }

    /// Returns the merged services of the files.
    pub(super) fn services(&mut self, paths: &[PathBuf]) -> Result<Map<String, Value>> {
        let mut merged = Value::Object(Map::new());
        for path in paths {
            let directory = self.directory.clone();
            let all = self.load(path, &directory)?;
            let mut extended = Map::new();
            for name in all.keys() {
                extended.insert(name.clone(), self.extended(name, &all, 0)?);
            }
            merge(&mut merged, extended.into(), "");
        }
        Ok(table::map(merged).unwrap_or_default())
    }

    /// Returns the services of one file, whose paths start at `directory`.
    fn load(&mut self, path: &Path, directory: &Path) -> Result<Map<String, Value>> {
        let options = serde_saphyr::options! {
            with_snippet: false,
            strict_booleans: true,
            local_tags_as_maps: true,
            budget: serde_saphyr::budget! { max_nodes: NODES_MAX },
        };
        let text = self.files.settings(path, "the Compose file")?;
        let document: Value = serde_saphyr::from_str_with_options(&text, options)
            .map_err(|error| invalid(path, &error))?;
        let mut document =
            table::map(document).ok_or_else(|| invalid(path, &"expected `services`"))?;
        if document.contains_key("include") {
            let hint = "list the included files in `dockerComposeFile` instead";
            return Err(invalid(path, &"`include` is not supported").hint(hint));
        }

        let services = document.remove("services").and_then(table::map);
        let mut services = services.unwrap_or_default();
        for (name, service) in &mut services {
            let mut lookup = |name: &str, is_optional| self.variable(name, is_optional);
            each_string(service, &mut |text| interpolate(text, &mut lookup))
                .map_err(|error| invalid(path, &format!("services.{name}: {error}")))?;

            for (key, value) in service.as_object_mut().into_iter().flatten() {
                // A tag wraps the value. It stays in place for `merge`, so look inside it.
                let value = match tag(value) {
                    Some("reset") => continue,
                    Some(tag) => &mut value[tag],
                    None => value,
                };
                let expected = "the form of the Compose specification";
                normalize(key, value, directory).ok_or_else(|| {
                    Invalid::Type(format!("services.{name}.{key}"), expected).in_file(path)
                })?;
            }
        }
        Ok(services)
    }

    /// Returns a service with the keys of the one that it extends.
    fn extended(&mut self, name: &str, all: &Map<String, Value>, depth: usize) -> Result<Value> {
        let service = if depth <= EXTENDS_MAX { all.get(name) } else { None };
        let Some(mut service) = service.cloned() else {
            return Err(Failure::usage(format!(
                "the Compose service `{}` is missing, or more than {EXTENDS_MAX} extend it in a row",
                human::excerpt(name)
            )));
        };

        let Some(extends) = service.as_object_mut().and_then(|keys| keys.remove("extends")) else {
            return Ok(service);
        };

        // `extends` is a service's name, or an object that may also name another file.
        let parent = extends["service"].as_str().or(extends.as_str()).unwrap_or_default();
        let mut merged = match extends["file"].as_str().map(Path::new) {
            Some(path) => {
                let other = self.load(path, path.parent().unwrap_or(path))?;
                self.extended(parent, &other, depth + 1)?
            }
            None => self.extended(parent, all, depth + 1)?,
        };
        merge(&mut merged, service, "");
        Ok(merged)
    }
}

fn invalid(path: &Path, error: &dyn std::fmt::Display) -> Failure {
    Failure::usage(format!("`{}`: {}", shown(path), human::excerpt(&error.to_string())))
}

/// Resolves a path in a Compose file. Returns `None` if it is not a string.
fn absolute(directory: &Path, path: &Value) -> Option<Value> {
    Some(json!(directory.join(path.as_str()?).to_str()?))
}

/// Returns the tag `!reset` or `!override` of a value, which the parser turns into its only key.
fn tag(value: &Value) -> Option<&'static str> {
    let keys = value.as_object().filter(|keys| keys.len() == 1)?;
    ["reset", "override"].into_iter().find(|tag| keys.contains_key(*tag))
}

/// Brings the value of a service's key into its one form. Returns `None` if it is malformed.
fn normalize(key: &str, value: &mut Value, directory: &Path) -> Option<()> {
    match (key, &mut *value) {
        ("environment" | "args" | "depends_on" | "networks", Value::Array(items)) => {
            let mut by_name = Map::new();
            for item in items {
                let text = item.as_str()?;
                match text.split_once('=') {
                    Some((name, value)) => by_name.insert(name.to_owned(), value.into()),
                    None => by_name.insert(text.to_owned(), Value::Null),
                };
            }
            *value = Value::Object(by_name);
        }
        ("build", Value::String(_)) => *value = json!({ "context": absolute(directory, value)? }),
        ("build" | "extends", Value::Object(keys)) => {
            for (key, value) in keys {
                match key.as_str() {
                    "context" | "file" => *value = absolute(directory, value)?,
                    "args" => normalize(key, value, directory)?,
                    _ => {}
                }
            }
        }
        ("env_file", Value::String(_)) => *value = json!([{ "path": absolute(directory, value)? }]),
        ("env_file", Value::Array(items)) => {
            for item in items {
                let path = absolute(directory, item.get("path").unwrap_or(item))?;
                *item = json!({ "path": path, "required": item["required"] });
            }
        }
        ("volumes", Value::Array(items)) => {
            // Volumes are keyed by their target, so a later file replaces the mount at the same
            // place.
            let mut by_target = Map::new();
            for item in items.drain(..) {
                let Mount { source, target } = match item.as_str() {
                    Some(text) => Mount::of_short_form(text)?,
                    None => Mount::of_value(item)?,
                };
                let source = source.map(|path| {
                    let path = if path.starts_with("~") { path } else { directory.join(path) };
                    path.display().to_string()
                });
                by_target.insert(target.display().to_string(), json!(source));
            }
            *value = by_target.into();
        }
        _ => {}
    }

    if key == "build" && value.is_object() {
        // A later file may set only arguments, so this default must not replace an earlier context.
        value["default_context"] = json!(directory.to_str()?);
    }
    Some(())
}

/// Merges the value of `key` in a later file into `base`.
fn merge(base: &mut Value, mut later: Value, key: &str) {
    // At the top level, where `key` is empty, the keys are service names. A lone service called
    // `reset` or `override` must not be mistaken for a tag.
    let later_tag = if key.is_empty() { None } else { tag(&later) };
    match later_tag {
        Some("reset") => return *base = Value::Null,
        Some(tag) => return *base = later[tag].take(),
        None => {}
    }

    match (&mut *base, later) {
        (Value::Array(earlier), Value::Array(more)) if !REPLACED.contains(&key) => {
            earlier.extend(more);
        }
        (_, Value::Object(more)) => {
            if !base.is_object() {
                *base = Value::Object(Map::new());
            }
            more.into_iter().for_each(|(key, value)| merge(&mut base[&key], value, &key));
        }
        (_, later) => *base = later,
    }
}
