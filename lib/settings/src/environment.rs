//! Environment variables that override the keys of a server's configuration file.
//!
//! `PREFIX__HTTP__URL` sets `url` in the table `http`. The double underscore keeps these names apart
//! from those that Kubernetes derives from Services. A value is TOML if it parses as such, and
//! otherwise a string.

use std::collections::BTreeMap;
use std::ffi::OsString;

use toml_edit::{DocumentMut, Item, TableLike, Value};

const SEPARATOR: &str = "__";
/// Maximum number of keys in a variable's name.
const DEPTH_MAX: usize = 4;

/// The reason why the variables cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum OverrideError {
    /// The file is not TOML.
    #[error(transparent)]
    File(#[from] toml_edit::TomlError),
    /// The name has an empty key or too many, or continues after a key that is no table.
    #[error("the variable {0} names no setting: separate a table and its key with two underscores")]
    Name(String),
    /// The value is not UTF-8.
    #[error("the variable {0} is not UTF-8 text")]
    Value(String),
}

/// The variables that start with one prefix.
#[derive(Debug, Default)]
pub struct Overrides(BTreeMap<String, OsString>);

impl Overrides {
    /// Selects the variables of this process.
    pub fn from_env(prefix: &str) -> Self {
        Self::select(prefix, std::env::vars_os())
    }

    /// Selects from the given variables.
    pub fn select(prefix: &str, all: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let start = format!("{prefix}{SEPARATOR}");
        let named =
            all.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        Self(named.filter(|(name, _)| name.starts_with(&start)).collect())
    }

    /// Returns the file's text with the variables' values in it.
    pub fn apply(&self, text: &str) -> Result<String, OverrideError> {
        if self.0.is_empty() {
            return Ok(text.to_owned());
        }

        let mut document: DocumentMut = text.parse()?;
        for (name, text) in &self.0 {
            let text = text.to_str().ok_or_else(|| OverrideError::Value(name.clone()))?;
            let value = text.parse().unwrap_or_else(|_| Value::from(text));
            set(&mut document, name, value).ok_or_else(|| OverrideError::Name(name.clone()))?;
        }
        Ok(document.to_string())
    }

    /// Returns a remark to append to an error in the result of [`Self::apply`], or an empty text.
    pub fn remark(&self) -> String {
        match self.0.keys().next().and_then(|name| name.split_once(SEPARATOR)) {
            Some((prefix, _)) => {
                format!(" (with the variables {prefix}{SEPARATOR}* added to the file)")
            }
            None => String::new(),
        }
    }
}

fn set(document: &mut DocumentMut, name: &str, value: Value) -> Option<()> {
    let keys: Vec<String> = name.split(SEPARATOR).skip(1).map(str::to_lowercase).collect();
    if keys.len() > DEPTH_MAX || keys.iter().any(String::is_empty) {
        return None;
    }

    let (key, parents) = keys.split_last()?;
    let mut table: &mut dyn TableLike = document.as_table_mut();
    for parent in parents {
        // Unlike a table with a header, an inline table is valid inside any other.
        let empty = toml_edit::value(toml_edit::InlineTable::new());
        table = table.entry(parent).or_insert(empty).as_table_like_mut()?;
    }
    table.insert(key, Item::Value(value));
    Some(())
}
