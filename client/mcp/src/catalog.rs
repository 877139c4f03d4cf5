//! The catalog of MCP servers and services: the built-in entries and the user's file.
//!
//! The file is in the user's configuration directory, never in a workspace folder, because an entry
//! can name hosts and secrets.

mod docker;
mod entry;
mod file;
mod index;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use towline_sdk::{human, small_file, suggest};

pub use entry::{Entry, EntryError, RESERVED_NAMES, SERVICE_TOOL};
pub use file::{CatalogFile, Conflict};
pub use index::Index;

/// Maximum size of a catalog file in bytes.
pub const FILE_MAX: u64 = 16 << 20;
/// Maximum number of entries in a catalog file.
pub const ENTRIES_MAX: usize = 20_000;
/// The version of the file format.
const VERSION: u32 = 1;
const BUILT_IN: &str = include_str!("catalog/built_in.toml");

/// Entries by name.
pub type Entries = BTreeMap<String, Entry>;

/// A catalog that cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    #[error("could not read the catalog `{}`: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error("could not write the catalog `{}`: {}", .0.display(), .1)]
    Write(PathBuf, io::Error),
    #[error("the catalog `{}` is invalid: {}", .0.display(), .1)]
    Invalid(PathBuf, FormatError),
    #[error("`{}` is not a catalog entry of yours; `tow mcp catalog ls` lists them", human::excerpt(.0))]
    NotFound(String),
    #[error("`{0}` is built in and cannot be removed; deny it under `[mcp]` in a policy instead")]
    BuiltIn(String),
}

/// A mistake in the text of a catalog.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("{}", suggest::explain_toml(.0))]
    Toml(#[from] toml::de::Error),
    #[error("{}", human::excerpt(&.0.to_string()))]
    Yaml(Box<serde_saphyr::Error>),
    #[error("it has version {0}, and this release reads version {VERSION}; upgrade Towline")]
    Version(u32),
    #[error("it has more than {ENTRIES_MAX} entries")]
    TooMany,
    #[error("it would be larger than {}", human::bytes(FILE_MAX))]
    TooLarge,
    #[error("entry `{}`: {}", human::excerpt(.0), .1)]
    Entry(String, EntryError),
    #[error("it cannot be edited; write each entry as a `[servers.NAME]` table")]
    Layout,
}

/// The text form of a catalog.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Document {
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u32>,
    #[serde(default)]
    servers: Entries,
}

/// Parses and validates a catalog in Towline's format.
fn parse(text: &str) -> Result<Entries, FormatError> {
    #[derive(Deserialize)]
    struct Versioned {
        version: Option<u32>,
    }

    let document: Document = towline_settings::from_toml(text).or_else(|error| {
        // A newer format may have other keys, and then its version is the better explanation.
        check_version(
            toml::from_str::<Versioned>(text).ok().and_then(|document| document.version),
        )?;
        Err(FormatError::Toml(error))
    })?;

    check_version(document.version)?;
    if document.servers.len() > ENTRIES_MAX {
        return Err(FormatError::TooMany);
    }
    for (name, entry) in &document.servers {
        entry.check(name).map_err(|error| FormatError::Entry(name.clone(), error))?;
    }
    Ok(document.servers)
}

fn check_version(version: Option<u32>) -> Result<(), FormatError> {
    match version {
        Some(version) if version != VERSION => Err(FormatError::Version(version)),
        _ => Ok(()),
    }
}

/// Returns the entries that ship with Towline.
pub fn built_in() -> Entries {
    parse(BUILT_IN).expect("a test parses the built-in catalog")
}

fn read(path: &Path) -> io::Result<String> {
    Ok(towline_proto::text::decode(&small_file::read(path, FILE_MAX)?)?)
}

/// The usable entries of a file, and those that were left out.
#[derive(Debug, Default)]
pub struct Import {
    pub entries: Entries,
    /// Each name, as it is in the file, with the reason.
    pub skipped: Vec<(String, EntryError)>,
}

impl Import {
    /// Reads a catalog in Towline's TOML format, or in Docker's YAML or JSON format.
    pub fn read(path: &Path) -> Result<Self, CatalogError> {
        let text = read(path).map_err(|error| CatalogError::Read(path.into(), error))?;
        let is_toml = match path.extension().and_then(|extension| extension.to_str()) {
            Some("toml") => true,
            Some("yaml" | "yml" | "json") => false,
            _ => text.lines().any(|line| line.starts_with("[servers")),
        };

        let import = if is_toml {
            parse(&text).map(|entries| Self { entries, skipped: Vec::new() })
        } else {
            docker::parse(&text)
        };
        import.map_err(|error| CatalogError::Invalid(path.into(), error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_catalog_is_valid() {
        assert_eq!(built_in()["postgres"].service.as_deref(), Some("postgres"));
    }

    #[test]
    fn memory_takes_a_size() {
        let text = include_str!("../tests/golden/catalog-1.toml").replace("= 256", "= '1g'");
        assert_eq!(parse(&text).unwrap()["issues"].memory_mib, Some(1024));
    }

    #[test]
    fn version_1_stays_readable() {
        let entries = parse(include_str!("../tests/golden/catalog-1.toml")).unwrap();
        let issues = &entries["issues"];
        assert_eq!((issues.image.as_str(), issues.memory_mib), ("issues:1", Some(256)));
        assert_eq!(issues.hosts, ["api.example.com:443"]);
        assert_eq!(issues.env["MODE"], "read");
        assert_eq!(entries["db"].tools().collect::<Vec<_>>().len(), 1);
    }

    #[test]
    fn a_newer_version_is_named_before_its_keys() {
        assert!(matches!(parse("version = 2\nnew = 1"), Err(FormatError::Version(2))));
    }
}
