//! The folders that a server asks for, and those of the user that it has been granted.

use std::fs;
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};
use towline_sdk::human;
use towline_workspace::error::describe;
use towline_workspace::sync::granted;
use towline_workspace::user;

use super::{CatalogError, Definition, EntryError};

/// Maximum length of a path in bytes.
const PATH_MAX: usize = 1024;

/// A server's request for a folder. It has none until the user grants one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Folder {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The server does not start without it. Otherwise, whatever refers to it is left out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub required: bool,
    /// The path in the sandbox. Without it, several folders can be granted, and each keeps its path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The server never gets to change the folder, whatever the grant says.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The user's grants. They are no part of a catalog's format, so no imported file can have any.
    #[serde(skip)]
    pub grants: Vec<Grant>,
}

/// A folder on this machine that a server may use.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The canonical path.
    pub path: String,
    pub read_only: bool,
}

impl Grant {
    /// Parses `DIR`, `DIR:ro` or `DIR:rw`, and resolves the directory.
    pub fn parse(text: &str) -> Result<Self, CatalogError> {
        let (typed, read_only) = match text.rsplit_once(':') {
            Some((typed, "ro")) => (typed, true),
            Some((typed, "rw")) => (typed, false),
            _ => (text, false),
        };
        let refusal =
            |why: &str| CatalogError::Grant(format!("`{}` {why}", human::printable(typed)));

        // Not every shell expands the `~` in `KEY=~/notes`.
        let path = match (Path::new(typed).strip_prefix("~"), user::home()) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ => typed.into(),
        };
        let path = fs::canonicalize(path)
            .map_err(|error| refusal(&format!("cannot be opened: {error}")))?;
        if !path.is_dir() {
            return Err(refusal("is a file; name the folder that contains it"));
        }

        match path.to_str() {
            Some(path) if !path.contains(':') => Ok(Self { path: path.into(), read_only }),
            _ => Err(refusal("has a path with `:`, or one that is not UTF-8")),
        }
    }
}

impl Folder {
    pub(super) fn check(&self) -> Result<(), EntryError> {
        let Some(path) = &self.path else { return Ok(()) };
        if path.len() > PATH_MAX {
            return Err(EntryError::TooLong("folders", PATH_MAX));
        }

        let has_parent = Path::new(path).components().any(|part| part == Component::ParentDir);
        if !path.starts_with('/') || path.contains(':') || has_parent {
            return Err(EntryError::Shape("a folder's `path`", "absolute, without `:` and `..`"));
        }
        Ok(())
    }

    /// Returns the path in the sandbox of each granted folder.
    pub(super) fn paths(&self) -> Vec<&str> {
        self.grants.iter().map(|grant| self.path.as_deref().unwrap_or(&grant.path)).collect()
    }

    /// Returns whether the server can change one of its granted folders.
    pub fn is_writable(&self, grant: &Grant) -> bool {
        !self.read_only && !grant.read_only
    }
}

impl Definition {
    /// Returns the granted folders, each as in `--volume`.
    pub(crate) fn volumes(&self) -> Vec<String> {
        let mut volumes = Vec::new();
        for folder in self.folders.values() {
            for (grant, path) in folder.grants.iter().zip(folder.paths()) {
                let access = if folder.is_writable(grant) { "" } else { ":ro" };
                volumes.push(format!("{}:{path}{access}", grant.path));
            }
        }
        volumes
    }

    /// Returns the names of the required folders that are not granted.
    pub(crate) fn missing_folders(&self) -> Vec<String> {
        let missing = self.folders.iter().filter(|(_, it)| it.required && it.grants.is_empty());
        missing.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the entry as its catalog has it.
    pub(super) fn without_grants(&self) -> Self {
        let mut entry = self.clone();
        entry.folders.values_mut().for_each(|folder| folder.grants.clear());
        entry
    }

    /// Fails if a granted folder could not be a volume, such as the whole home directory.
    pub(super) fn check_grants(&self) -> Result<(), CatalogError> {
        granted::check(&self.volumes()).map_err(|error| CatalogError::Grant(describe(&error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::parse;

    #[test]
    fn references_stand_for_the_granted_paths() {
        let text = r#"
            [servers.a]
            command = ["npx", "{{roots}}", "--all={{roots}}", "--log={{logs}}/a", "{{none}}"]
            folders.roots.required = true
            folders.logs = { path = "/logs", read_only = true }
            folders.none = {}
        "#;
        let mut entry = parse(text).unwrap().remove("a").unwrap();
        assert_eq!((entry.missing_folders(), entry.volumes()), (vec!["roots".into()], vec![]));

        for (name, path, read_only) in
            [("roots", "/a b", true), ("roots", "/{{logs}}", false), ("logs", "/c", false)]
        {
            entry
                .folders
                .get_mut(name)
                .unwrap()
                .grants
                .push(Grant { path: path.into(), read_only });
        }
        let command = ["npx", "/a b", "/{{logs}}", "--all=/a b,/{{logs}}", "--log=/logs/a"];
        assert_eq!(entry.resolved().command, command);
        assert_eq!(entry.volumes(), ["/c:/logs:ro", "/a b:/a b:ro", "/{{logs}}:/{{logs}}"]);
    }

    #[test]
    fn a_catalog_can_ask_for_a_folder_but_cannot_grant_one() {
        for settings in [
            "folders.a.grants = [{ path = '/home/me/notes', read_only = false }]",
            "folders.a.path = '/data:ro'",
            "folders.a.path = 'data'",
            "folders.a = {}\nconfig.a = {}",
        ] {
            assert!(parse(&format!("[servers.a]\nimage = 'a'\n{settings}")).is_err(), "{settings}");
        }
    }
}
