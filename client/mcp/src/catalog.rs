//! The catalog of MCP servers and services: the built-in entries and the user's file.
//!
//! The file is in the user's configuration directory, never in a workspace folder, because an entry
//! can name hosts and secrets.

mod allow;
mod entry;
mod file;
mod folders;
mod grants;
mod import;
mod index;
mod launch;
mod oauth;
mod offer;
mod plain;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use towline_sdk::{human, small_file, suggest};

#[doc(hidden)] // internal
pub use allow::{AllowError, allow_servers};
#[doc(hidden)] // internal
pub use entry::{ConfigValue, Definition, RemoteTransport};
pub use entry::{EntryError, RESERVED_NAMES, SERVICE_TOOL};
pub use file::{CatalogFile, Conflict};
#[doc(hidden)] // internal
pub use folders::{Folder, Grant};
#[doc(hidden)] // internal
pub use import::{Imported, Note, Token};
pub use index::Index;
pub(crate) use launch::parse_url;
#[doc(hidden)] // internal
pub use oauth::OAuth;
#[doc(hidden)] // internal
pub use offer::Offer;
pub use plain::{Entries, Entry, Import, built_in};

/// Maximum size of a catalog file in bytes.
pub const FILE_MAX: u64 = 16 << 20;
/// Maximum number of entries in a catalog file.
pub const ENTRIES_MAX: usize = 20_000;
/// The version of the file format.
const VERSION: u32 = 1;
const BUILT_IN: &str = include_str!("catalog/built_in.toml");

/// Definitions by name.
#[doc(hidden)] // internal
pub type Definitions = BTreeMap<String, Definition>;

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
    #[error("`{}` has no value, folder or secret `{}`; it has {}", .0, human::excerpt(.1), .2)]
    NoConfig(String, String, String),
    #[error("cannot grant the folder: {0}")]
    Grant(String),
}

/// A mistake in the text of a catalog.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("{}", suggest::explain_toml(.0))]
    Toml(#[from] toml::de::Error),
    #[error("{}", human::excerpt(&.0.to_string()))]
    Yaml(Box<serde_saphyr::Error>),
    #[error("{0}")]
    Json(Box<jsonc_parser::errors::ParseError>),
    #[error(
        "it has none of `mcpServers`, `mcp_servers`, `mcp`, `servers`, `registry`, `packages` and \
         `remotes`"
    )]
    Unknown,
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
    servers: Definitions,
}

/// Parses and validates a catalog in Towline's format.
fn parse(text: &str) -> Result<Definitions, FormatError> {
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
#[doc(hidden)] // internal
pub fn built_in_definitions() -> Definitions {
    parse(BUILT_IN).expect("a test parses the built-in catalog")
}

/// Returns the name, without a version, under which a project may have its own copy of a built-in
/// server's image. A cluster that cannot reach the registry depends on such a copy.
pub(crate) fn unpinned_image<'a>(server: &str, image: &'a str) -> Option<&'a str> {
    let is_built_in = built_in_definitions().get(server).is_some_and(|entry| entry.image == image);
    if is_built_in { image.split(['@', ':']).next() } else { None }
}

fn read(path: &Path) -> io::Result<String> {
    Ok(towline_proto::text::decode(&small_file::read(path, FILE_MAX)?)?)
}

/// Returns the command that sets these configuration values of an entry.
pub(crate) fn set_command(server: &str, names: &[String]) -> String {
    format!("tow mcp catalog set {server} {}=VALUE", names.join("=VALUE "))
}

/// Returns the command that grants folders to an entry, each with the path that the user may want.
pub(crate) fn grant_command(server: &str, folders: &[(String, String)]) -> String {
    let words = folders.iter().map(|(name, path)| format!("{name}={}", quoted(path)));
    format!("tow mcp catalog set {server} {}", words.collect::<Vec<_>>().join(" "))
}

/// Returns a text as one word of a shell.
fn quoted(text: &str) -> String {
    shlex::try_quote(text).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_built_in_image_is_pinned() {
        let mut entries: Vec<_> = built_in_definitions().into_values().collect();
        for settings in ["command = ['npx']", "command = ['uvx']", "url = 'https://a.example'"] {
            entries.extend(parse(&format!("[servers.a]\n{settings}")).unwrap().into_values());
        }

        for entry in entries.iter().filter(|entry| entry.service.is_none()) {
            let image = entry.resolved().image;
            let tag = image.split_once(':').map_or("", |(_, tag)| tag);
            let version = tag.split('-').next().unwrap();
            assert!(image.contains("@sha256:") || version.split('.').count() == 3, "{image}");
        }
    }

    #[test]
    fn only_a_built_in_servers_own_image_has_an_unpinned_name() {
        let image = &built_in_definitions()["fetch"].image;
        assert_eq!(unpinned_image("fetch", image), Some("mcp/fetch"));
        assert_eq!(unpinned_image("mine", image), None);
        assert_eq!(unpinned_image("fetch", "mcp/fetch:2"), None);
    }

    #[test]
    fn the_built_in_catalog_is_valid() {
        assert_eq!(built_in_definitions()["postgres"].service.as_deref(), Some("postgres"));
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
