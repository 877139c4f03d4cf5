//! The user's catalog file. Edits keep its comments, and replace it atomically.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use toml_edit::DocumentMut;
use towline_sdk::config::{self, ConfigError};
use towline_sdk::env_vars;

use super::grants::Grants;
use super::{
    CatalogError, Definition, Definitions, Document, FILE_MAX, FormatError, Grant, VERSION,
    built_in_definitions, parse,
};

/// The location of the user's catalog, which need not exist.
#[derive(Debug, Clone)]
pub struct CatalogFile {
    path: PathBuf,
    /// The record of the granted folders.
    grants: PathBuf,
}

/// The owner of a name that a new entry would shadow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    BuiltIn,
    Existing,
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::BuiltIn => "it would shadow a built-in entry",
            Self::Existing => "the catalog has a different entry of that name",
        })
    }
}

impl CatalogFile {
    /// Returns the catalog in the user's configuration directory.
    pub fn of_user() -> Result<Self, ConfigError> {
        let path = config::path()?.with_file_name("mcp-catalog.toml");
        Ok(Self { path, grants: env_vars::state_dir()?.join("mcp-folders.toml") })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the latest time and the total size of the file and its grants, by which a change is
    /// detected.
    pub(crate) fn stamp(&self) -> Option<(SystemTime, u64)> {
        let files: Vec<_> = [&self.path, &self.grants].into_iter().flat_map(fs::metadata).collect();
        let latest = files.iter().flat_map(fs::Metadata::modified).max()?;
        Some((latest, files.iter().map(fs::Metadata::len).sum()))
    }

    /// Returns the user's entries, with their grants.
    #[doc(hidden)] // internal
    pub fn definitions(&self) -> Result<Definitions, CatalogError> {
        let mut entries = parse(&self.text()?).map_err(|error| self.invalid(error))?;
        Grants::read(&self.grants)?.apply(&mut entries);
        Ok(entries)
    }

    /// Returns the built-in entries and the user's, which take precedence.
    pub(crate) fn all_definitions(&self) -> Result<Definitions, CatalogError> {
        let mut all = built_in_definitions();
        all.append(&mut self.definitions()?);
        Ok(all)
    }

    /// Adds entries. Unless `replace` is set, leaves out and returns those whose names are taken.
    #[doc(hidden)] // internal
    pub fn add_definitions(
        &self,
        mut new: Definitions,
        replace: bool,
    ) -> Result<Vec<(String, Conflict)>, CatalogError> {
        let _lock = self.lock()?;
        let own = self.definitions()?;
        let built_in = built_in_definitions();

        let mut conflicts = Vec::new();

        // An entry that the file has already is neither written nor a conflict.
        new.retain(|name, entry| {
            let conflict = match own.get(name) {
                Some(same) if same == entry || same.without_grants() == *entry => return false,
                _ if replace => return true,
                Some(_) => Conflict::Existing,
                None if built_in.contains_key(name) => Conflict::BuiltIn,
                None => return true,
            };
            conflicts.push((name.clone(), conflict));
            false
        });

        if new.is_empty() {
            return Ok(conflicts);
        }
        new.values().try_for_each(Definition::check_grants)?;

        // Append the new entries as text, so that the rest of the file keeps its comments and layout.
        let existing = self.text_without(new.keys())?;
        let document = Document { version: None, servers: new };
        let added = toml::to_string(&document);
        let added = added.map_err(|error| self.unwritten(io::Error::other(error)))?;

        // A new server must not inherit the folders of an earlier one of its name, even after a crash.
        let new = &document.servers;
        Grants::edit(&self.grants, |grants| new.keys().for_each(|name| grants.revoke(name)))?;
        self.write(&format!("{}\n\n{added}", existing.trim_end()))?;
        Grants::edit(&self.grants, |grants| {
            new.iter().for_each(|(name, it)| grants.set(name, it));
        })?;
        Ok(conflicts)
    }

    /// Sets configuration values of one of the user's entries, and grants it folders. An empty text
    /// unsets a value, or revokes a folder. A folder's name may be repeated.
    #[doc(hidden)] // internal
    pub fn configure(&self, name: &str, values: &[(String, String)]) -> Result<(), CatalogError> {
        let _lock = self.lock()?;
        let mut own = self.definitions()?;
        let entry = own.get_mut(name).ok_or_else(|| CatalogError::NotFound(name.into()))?;
        let (folders, values): (Vec<_>, Vec<_>) =
            values.iter().partition(|(key, _)| entry.folders.contains_key(key));

        // Check the grants before anything is written, so that a mistake changes nothing.
        for (key, folder) in &mut entry.folders {
            let texts: Vec<_> = folders.iter().filter(|(given, _)| given == key).collect();
            if !texts.is_empty() {
                let texts = texts.iter().map(|(_, text)| text).filter(|text| !text.is_empty());
                folder.grants = texts.map(|text| Grant::parse(text)).collect::<Result<_, _>>()?;
            }
        }
        if folders.iter().any(|(_, text)| !text.is_empty()) {
            entry.check_grants()?;
        }

        if !values.is_empty() {
            self.write(&self.text_with(name, entry, &values)?)?;
        }
        Grants::edit(&self.grants, |grants| grants.set(name, entry))
    }

    /// Returns the file's text with new configuration values for one entry.
    fn text_with(
        &self,
        name: &str,
        entry: &Definition,
        values: &[&(String, String)],
    ) -> Result<String, CatalogError> {
        let mut document: DocumentMut =
            self.text()?.parse().map_err(|_| self.invalid(FormatError::Layout))?;
        for (key, value) in values {
            if !entry.config.contains_key(key) && !entry.has_secret(key) {
                let known = entry.config.keys().chain(entry.folders.keys());
                let known: BTreeSet<_> = known.chain(entry.all_secrets()).collect();
                let known: Vec<_> = known.iter().map(|key| format!("`{key}`")).collect();
                let known = if known.is_empty() { "none".into() } else { known.join(", ") };
                return Err(CatalogError::NoConfig(name.into(), key.clone(), known));
            }

            // The value that takes a secret's place has no table yet.
            let item = &mut document["servers"][name]["config"][key];
            item.or_insert(toml_edit::value(toml_edit::InlineTable::new()));
            let table =
                item.as_table_like_mut().ok_or_else(|| self.invalid(FormatError::Layout))?;
            if value.is_empty() {
                table.remove("value");
            } else {
                table.insert("value", toml_edit::value(value));
            }
        }
        Ok(document.to_string())
    }

    /// Removes the user's entries with these names, or none if one is missing.
    pub fn remove(&self, names: &[String]) -> Result<(), CatalogError> {
        let _lock = self.lock()?;
        let own = self.definitions()?;
        match names.iter().find(|name| !own.contains_key(*name)) {
            Some(name) if built_in_definitions().contains_key(name) => {
                Err(CatalogError::BuiltIn(name.clone()))
            }
            Some(name) => Err(CatalogError::NotFound(name.clone())),
            None => {
                self.write(&self.text_without(names.iter())?)?;
                Grants::edit(&self.grants, |grants| names.iter().for_each(|it| grants.revoke(it)))
            }
        }
    }

    fn text(&self) -> Result<String, CatalogError> {
        match super::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(format!("version = {VERSION}\n"))
            }
            read => read.map_err(|error| CatalogError::Read(self.path.clone(), error)),
        }
    }

    fn text_without<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
    ) -> Result<String, CatalogError> {
        let mut document: DocumentMut =
            self.text()?.parse().map_err(|_| self.invalid(FormatError::Layout))?;
        if let Some(servers) = document.get_mut("servers") {
            let servers = servers.as_table_mut().ok_or(self.invalid(FormatError::Layout))?;
            for name in names {
                servers.remove(name);
            }
        }
        Ok(document.to_string())
    }

    fn write(&self, text: &str) -> Result<(), CatalogError> {
        if text.len() as u64 > FILE_MAX {
            return Err(self.invalid(FormatError::TooLarge));
        }

        // Never write a file that could not be read back.
        parse(text).map_err(|error| self.invalid(error))?;
        // The file may be a link into a repository of dotfiles.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        config::write_private(&path, text.as_bytes()).map_err(|error| self.unwritten(error))
    }

    /// Locks the file's directory against other edits until the result is dropped.
    fn lock(&self) -> Result<File, CatalogError> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let dir = config::ensure_private_dir(dir).and_then(|()| File::open(dir));
        dir.and_then(|dir| dir.lock().map(|()| dir)).map_err(|error| self.unwritten(error))
    }

    fn invalid(&self, error: FormatError) -> CatalogError {
        CatalogError::Invalid(self.path.clone(), error)
    }

    fn unwritten(&self, error: io::Error) -> CatalogError {
        CatalogError::Write(self.path.clone(), error)
    }
}
