//! The servers of a coding agent's own configuration that `tow agent` offers to import.
//!
//! The user is asked about each server once. An empty file in the state directory records the answer.

use std::io;
use std::path::{Path, PathBuf};

use towline_policy::Rules;
use towline_sdk::{config, env_vars, human};

use super::{CatalogError, CatalogFile, Definition, Definitions, Imported, Note, quoted};

/// Maximum number of servers in one offer. Nobody reviews a longer list.
const SERVERS_MAX: usize = 32;
/// Maximum length of a server's command or address in the offer.
const SUMMARY_MAX: usize = 120;

/// The servers of one file about which the user has not decided.
#[derive(Debug)]
pub struct Offer {
    pub file: PathBuf,
    pub import: Imported,
    /// The entries that the user's catalog has already.
    known: Definitions,
    /// The directory of the recorded answers.
    answers: PathBuf,
}

impl Offer {
    /// Reads an agent's file, and keeps the servers that the user has not declined. `folder` is the
    /// workspace folder.
    pub fn read(
        file: &Path,
        folder: Option<&Path>,
        catalog: &CatalogFile,
    ) -> Result<Self, CatalogError> {
        let answers = env_vars::state_dir()
            .map_err(|error| CatalogError::Read(file.into(), io::Error::other(error)))?;
        let mut offer = Self {
            file: file.into(),
            import: Imported::read_for_policy(file, folder)?,
            known: catalog.definitions()?,
            answers: answers.join("mcp-offers"),
        };

        // A different server of the same name is not the file's to replace, nor to get rights for.
        offer.retain(|offer, name, entry| {
            let is_taken = offer.known.get(name).is_some_and(|own| own.without_grants() != *entry);
            !is_taken && !offer.marker(name, None).exists()
        });
        Ok(offer)
    }

    /// Leaves out the servers for which a yes would change nothing under a policy.
    pub fn retain_useful(&mut self, policy: &str, rules: &Rules) {
        let can_name = towline_policy::built_in(policy).is_none();
        self.retain(|offer, name, _| {
            let lacks_rights = can_name && !rules.decide_mcp(name, None).is_granted;
            let is_useful = lacks_rights || !offer.known.contains_key(name);

            // A user who said yes and then removed the server, or its rule, does not want it back.
            is_useful && !offer.marker(name, Some(policy)).exists()
        });

        let beyond: Vec<_> = self.import.entries.keys().skip(SERVERS_MAX).cloned().collect();
        self.retain(|_, name, _| beyond.binary_search_by(|it| it.as_str().cmp(name)).is_err());
    }

    fn retain(&mut self, keeps: impl Fn(&Self, &str, &Definition) -> bool) {
        let mut entries = std::mem::take(&mut self.import.entries);
        entries.retain(|name, entry| keeps(self, name, entry));
        self.import.entries = entries;
        self.import.forget_others();
    }

    pub fn is_empty(&self) -> bool {
        self.import.entries.is_empty()
    }

    /// Returns a line for each server, with what it runs and the rights that it would get.
    pub fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, entry) in &self.import.entries {
            let words = entry.url.iter().chain([&entry.image]).chain(&entry.command);
            let words: Vec<_> = words.filter(|word| !word.is_empty()).cloned().collect();
            let mut parts = vec![human::shortened(&words.join(" "), SUMMARY_MAX)];

            for host in entry.resolved().hosts {
                let host = if host == "*" { "the internet" } else { &host };
                parts.push(format!("reaches {host}"));
            }
            parts.extend(entry.all_secrets().map(|secret| format!("gets the secret {secret}")));
            parts.extend(entry.disks.iter().map(|disk| format!("gets the disk {disk}")));

            // A dropped setting may have been a restriction, such as a list of the permitted tools.
            for (_, note) in self.import.notes.iter().filter(|(server, _)| server == name) {
                if let Note::Dropped(setting) = note {
                    parts.push(format!("loses {setting}"));
                }
            }
            lines.push(human::printable(&format!("  {name}: {}", parts.join("; "))));
        }
        lines
    }

    /// Returns the command that does what a yes does.
    pub fn command(&self, policy: &str) -> String {
        let names: Vec<_> = self.import.entries.keys().map(String::as_str).collect();
        let file = human::printable(&quoted(&self.file.to_string_lossy()));
        format!("tow mcp catalog import {file} {} --policy {policy}", names.join(" "))
    }

    /// Records a no, which holds under every policy.
    pub fn decline(&self) -> io::Result<()> {
        self.record(None)
    }

    /// Records a yes for one policy.
    pub fn accept(&self, policy: &str) -> io::Result<()> {
        self.record(Some(policy))
    }

    fn record(&self, policy: Option<&str>) -> io::Result<()> {
        let mut names = self.import.entries.keys();
        names.try_for_each(|name| config::write_private(&self.marker(name, policy), b""))
    }

    fn marker(&self, server: &str, policy: Option<&str>) -> PathBuf {
        let file = self.file.as_os_str().as_encoded_bytes();
        let parts = [file, server.as_bytes(), policy.unwrap_or_default().as_bytes()];
        self.answers.join(&blake3::hash(&parts.join(&0)).to_hex()[..32])
    }
}
