//! The record of the folders that the user has granted to servers.
//!
//! The record is in Towline's state directory, which no sandbox can write. The catalog would not do:
//! people import catalogs from others, and link their own into repositories in which agents work.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use towline_sdk::{config, small_file};

use super::{CatalogError, Definition, Definitions, FILE_MAX, Grant};

const VERSION: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Grants {
    version: u32,
    /// The grants by the name of the server, and then of its folder.
    #[serde(default)]
    servers: BTreeMap<String, BTreeMap<String, Vec<Grant>>>,
}

impl Grants {
    pub(super) fn read(path: &Path) -> Result<Self, CatalogError> {
        let unread = |error| CatalogError::Read(path.into(), error);
        let bytes = match small_file::read(path, FILE_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { version: VERSION, servers: BTreeMap::new() });
            }
            bytes => bytes.map_err(unread)?,
        };

        match toml::from_slice::<Self>(&bytes) {
            Ok(grants) if grants.version == VERSION => Ok(grants),
            _ => Err(unread(io::Error::other(
                "it is damaged, or a newer `tow` wrote it; remove it, and grant the folders again",
            ))),
        }
    }

    /// Changes the record. The caller holds the catalog's lock.
    pub(super) fn edit(path: &Path, change: impl FnOnce(&mut Self)) -> Result<(), CatalogError> {
        let before = Self::read(path)?;
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }

        let text = toml::to_string(&after).map_err(io::Error::other);
        text.and_then(|text| config::write_private(path, text.as_bytes()))
            .map_err(|error| CatalogError::Write(path.into(), error))
    }

    /// Gives each entry the grants for the folders that it asks for.
    pub(super) fn apply(mut self, entries: &mut Definitions) {
        for (name, entry) in entries {
            let Some(mut granted) = self.servers.remove(name) else { continue };
            for (name, folder) in &mut entry.folders {
                folder.grants = granted.remove(name).unwrap_or_default();
            }
        }
    }

    /// Replaces a server's grants with those that its entry has.
    pub(super) fn set(&mut self, server: &str, entry: &Definition) {
        self.revoke(server);
        for (name, folder) in entry.folders.iter().filter(|(_, it)| !it.grants.is_empty()) {
            let granted = self.servers.entry(server.into()).or_default();
            granted.insert(name.clone(), folder.grants.clone());
        }
    }

    pub(super) fn revoke(&mut self, server: &str) {
        self.servers.remove(server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_str!("../../tests/golden/folders-1.toml");
        let grants: Grants = toml::from_str(golden).unwrap();
        assert_eq!(toml::to_string(&grants).unwrap(), golden);

        let mut entries =
            crate::catalog::parse("[servers.a]\nimage = 'a'\nfolders.b = {}").unwrap();
        grants.apply(&mut entries);
        assert_eq!(entries["a"].volumes(), ["/home/ann/notes:/home/ann/notes:ro"]);
    }
}
