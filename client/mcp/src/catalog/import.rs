//! Reads the servers of a file, in Towline's format or in another tool's.
//!
//! Each foreign format fills a `draft` for each server. A setting ends up in the entry or in a
//! [`Note`], so none is lost silently. `tokens` then moves credentials out of the entry.

mod client;
mod container;
mod dialects;
mod docker;
mod draft;
mod mounts;
mod registry;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use jsonc_parser::ParseOptions;
use serde_json::Value;
use towline_sdk::human;

use super::{
    CatalogError, Definitions, ENTRIES_MAX, EntryError, FormatError, built_in_definitions, parse,
    read,
};
use client::Projects;
use draft::Draft;
pub use tokens::Token;

/// The start of the name that a server gets for a policy, if a built-in one has its own.
const OWN_PREFIX: &str = "my-";

/// The converted servers of a foreign format, each with its name in the file.
type Drafts = Vec<(String, Result<Draft, EntryError>)>;

/// The content of a file.
enum Content {
    Own(Definitions),
    Foreign(Drafts),
}

/// The usable entries of a file, and those that were left out.
#[derive(Debug, Default)]
pub struct Imported {
    pub entries: Definitions,
    /// Each name, as it is in the file, with the reason.
    pub skipped: Vec<(String, EntryError)>,
    /// The notes for the user, each with the name of its entry.
    pub notes: Vec<(String, Note)>,
    /// The credentials that the file had, which the entries refer to as secrets.
    pub tokens: Vec<Token>,
}

/// Something about an imported entry that needs the user's attention. It never has a credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    /// A setting that entries do not have.
    Dropped(String),
    /// A volume that no granted folder can stand for, such as a socket or a file of credentials.
    Mount(String),
    /// This setting names a path on this machine.
    LocalPath(String),
    /// This setting names a port on this machine.
    LocalAddress(String),
    /// This setting has a credential that a secret cannot replace.
    Exposed(String),
    /// This secret is probably not sent in an HTTPS header. The command sets a value in its place.
    NotHttps { name: String, command: String },
    /// The server needs a secret, which the command sets.
    NeedsSecret { name: String, command: String },
    /// The server needs configuration values, which the command sets.
    NeedsConfig { command: String },
    /// The server asks for folders, which the command grants.
    NeedsFolder { command: String },
    /// The server needs a sign-in with OAuth, which the command starts.
    NeedsSignIn { command: String },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Dropped(setting) => format!("dropped {setting}"),
            Self::Mount(volume) => format!(
                "dropped the volume `{volume}`, because a server can have only folders, and no \
                 single files, sockets or credentials"
            ),
            Self::LocalPath(setting) => format!(
                "{setting} is a path, but a server sees only the `folders` of its entry that you grant"
            ),
            Self::LocalAddress(setting) => {
                format!("{setting} is on this machine, which a server's sandbox cannot reach")
            }
            Self::Exposed(setting) => format!(
                "{setting} has a credential that stays in the catalog and enters the sandbox, \
                 because a secret works only in the headers and the query of HTTPS requests"
            ),
            Self::NotHttps { name, command } => format!(
                "the secret {name} works only in the headers and the query of HTTPS requests; if the \
                 server needs the value itself, run `{command}`"
            ),
            Self::NeedsSecret { name, command } => {
                format!("it needs the secret {name}; run `{command}`")
            }
            Self::NeedsConfig { command } => format!("it needs configuration; run `{command}`"),
            Self::NeedsFolder { command } => {
                format!(
                    "it asks for a folder; `{command}` grants it, or with `:ro` only for reading"
                )
            }
            Self::NeedsSignIn { command } => format!("it needs a sign-in; run `{command}`"),
        };

        f.write_str(&human::printable(&text))
    }
}

impl Content {
    fn read(path: &Path, projects: Projects<'_>) -> Result<Self, CatalogError> {
        let text = read(path).map_err(|error| CatalogError::Read(path.into(), error))?;
        let extension = path.extension().and_then(|extension| extension.to_str());
        Self::parse(&text, &extension.unwrap_or_default().to_ascii_lowercase(), projects)
            .map_err(|error| CatalogError::Invalid(path.into(), error))
    }

    fn parse(text: &str, extension: &str, projects: Projects<'_>) -> Result<Self, FormatError> {
        let looks_like_json = text.trim_start().starts_with(['{', '/']);
        let looks_like_toml = text
            .lines()
            .map(str::trim_start)
            .any(|line| line.starts_with("[servers") || line.starts_with("[mcp_servers"));
        match extension {
            "toml" => Self::of_toml(text, projects),
            "yaml" | "yml" => docker::drafts(text).map(Self::Foreign),
            "json" | "jsonc" => Self::of_json(text, projects),
            _ if looks_like_json => Self::of_json(text, projects),
            _ if looks_like_toml => Self::of_toml(text, projects),
            _ => docker::drafts(text).map(Self::Foreign),
        }
    }

    /// Reads the configuration of Codex, or else Towline's catalog.
    fn of_toml(text: &str, projects: Projects<'_>) -> Result<Self, FormatError> {
        if let Ok(document) = toml::from_str::<Value>(text)
            && document.get("servers").or(document.get("version")).is_none()
        {
            let drafts = client::drafts(&document, projects);
            return drafts.map(Self::Foreign).ok_or(FormatError::Unknown);
        }
        parse(text).map(Self::Own)
    }

    fn of_json(text: &str, projects: Projects<'_>) -> Result<Self, FormatError> {
        // Editors accept comments and trailing commas. A missing comma is more likely a mistake.
        let options = ParseOptions { allow_missing_commas: false, ..ParseOptions::default() };
        let document: Value = jsonc_parser::parse_to_serde_value(text, &options)
            .map_err(|error| FormatError::Json(Box::new(error)))?;

        if document["registry"].is_object() {
            return docker::drafts(&document.to_string()).map(Self::Foreign);
        }
        let drafts = client::drafts(&document, projects).or_else(|| registry::drafts(&document));
        drafts.map(Self::Foreign).ok_or(FormatError::Unknown)
    }
}

impl Imported {
    /// Reads Towline's catalog, Docker's catalog, a client's list of servers, or a `server.json`.
    pub fn read(path: &Path) -> Result<Self, CatalogError> {
        let content = Content::read(path, Projects::All)?;
        Self::of(content).map_err(|error| CatalogError::Invalid(path.into(), error))
    }

    /// Like [`Self::read`], for servers that a policy is about to name. Of Claude Code's lists for
    /// each project, only that of the workspace `folder` counts.
    #[doc(hidden)] // internal
    pub fn read_for_policy(path: &Path, folder: Option<&Path>) -> Result<Self, CatalogError> {
        let mut content = Content::read(path, Projects::Only(folder))?;

        // A policy applies to all users of a project. If it named `fetch` for one user's own server,
        // it would give everybody else the built-in one, and with it the internet.
        if let Content::Foreign(drafts) = &mut content {
            let built_in = built_in_definitions();
            for draft in drafts.iter_mut().filter_map(|(_, draft)| draft.as_mut().ok()) {
                if built_in.contains_key(&draft.name) {
                    draft.name.insert_str(0, OWN_PREFIX);
                }
            }
        }
        Self::of(content).map_err(|error| CatalogError::Invalid(path.into(), error))
    }

    fn of(content: Content) -> Result<Self, FormatError> {
        let entries = match content {
            Content::Own(entries) => entries,
            Content::Foreign(drafts) => return Self::of_drafts(drafts),
        };

        let mut notes = Vec::new();
        for (name, entry) in &entries {
            let note = mounts::request(name, entry, &BTreeMap::new());
            notes.extend(note.map(|note| (name.clone(), note)));
        }
        Ok(Self { entries, notes, ..Self::default() })
    }

    fn of_drafts(drafts: Drafts) -> Result<Self, FormatError> {
        if drafts.len() > ENTRIES_MAX {
            return Err(FormatError::TooMany);
        }

        let mut import = Self::default();
        for (given, draft) in drafts {
            match draft.and_then(Draft::finish) {
                Ok(draft) if import.entries.contains_key(&draft.name) => {
                    import.skipped.push((given, EntryError::Duplicate));
                }
                Ok(Draft { name, entry, notes, tokens, .. }) => {
                    import.notes.extend(notes.into_iter().map(|note| (name.clone(), note)));
                    import.tokens.extend(tokens);
                    import.entries.insert(name, entry);
                }
                Err(error) => import.skipped.push((given, error)),
            }
        }
        Ok(import)
    }

    /// Keeps only the servers with these names. Fails with a name that the file does not have.
    #[doc(hidden)] // internal
    pub fn select<'a>(&mut self, names: &'a [String]) -> Result<(), &'a str> {
        let mut wanted: Vec<String> = names.iter().map(|name| draft::entry_name(name)).collect();
        for name in &mut wanted {
            let renamed = format!("{OWN_PREFIX}{name}");
            if !self.entries.contains_key(name) && self.entries.contains_key(&renamed) {
                *name = renamed;
            }
        }
        self.entries.retain(|name, _| wanted.contains(name));
        self.skipped.retain(|(name, _)| wanted.contains(&draft::entry_name(name)));
        self.forget_others();

        for (given, name) in names.iter().zip(&wanted) {
            let is_skipped = self.skipped.iter().any(|(it, _)| draft::entry_name(it) == *name);
            if !is_skipped && !self.entries.contains_key(name) {
                return Err(given);
            }
        }
        Ok(())
    }

    /// Leaves out an entry, with its notes and its tokens.
    #[doc(hidden)] // internal
    pub fn remove(&mut self, name: &str) {
        self.entries.remove(name);
        self.forget_others();
    }

    pub(super) fn forget_others(&mut self) {
        self.notes.retain(|(name, _)| self.entries.contains_key(name));
        self.tokens.retain(|token| self.entries.contains_key(&token.server));
    }
}
