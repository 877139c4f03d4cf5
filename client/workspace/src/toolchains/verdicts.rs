//! Remembers which settings files the local image admits.
//!
//! Every command asks that about the same few files, and the search for credentials in them takes
//! longer than a short command's other work. A verdict is stored under a digest of all that it depends
//! on, so an edit or an upgrade leads to a new search. Verdicts decide only about warnings and cleaned
//! copies. The image itself always searches a file before it serves it.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use towline_images::local::rules;
use towline_sdk::small_file;

use crate::state;

/// The file in a sandbox's state. It only saves time, so one that cannot be read counts as empty.
const FILE: &str = "admitted-settings.json";

/// The verdicts of a sandbox's previous command and of this one, by their digests.
#[derive(Debug)]
pub(super) struct Verdicts {
    directory: PathBuf,
    previous: BTreeMap<String, bool>,
    current: BTreeMap<String, bool>,
}

impl Verdicts {
    /// Reads the verdicts in a sandbox's state directory.
    pub(super) fn load(directory: &Path) -> Self {
        let text = small_file::read_config(&directory.join(FILE)).unwrap_or_default();
        let previous = serde_json::from_str(&text).unwrap_or_default();
        Self { directory: directory.to_owned(), previous, current: BTreeMap::new() }
    }

    /// Returns whether the local image admits a file with this content.
    pub(super) fn admits(&mut self, path: &Path, home: &Path, content: &[u8]) -> bool {
        let path = path.as_os_str().as_bytes();
        let home = home.as_os_str().as_bytes();
        let inputs = [towline_daemon::VERSION.as_bytes(), path, home, content].join(&0);
        let digest = blake3::hash(&inputs).to_string();

        let known = self.previous.get(&digest).copied();
        let is_admitted = known.unwrap_or_else(|| rules::admits_file(path, home, content));
        self.current.insert(digest, is_admitted);
        is_admitted
    }

    /// Keeps this command's verdicts for the next one.
    pub(super) fn store(self) {
        // Never create the directory: its existence shows that this machine knows the sandbox.
        if self.current != self.previous
            && self.directory.exists()
            && let Ok(bytes) = serde_json::to_vec(&self.current)
            && let Err(error) = state::write_hint(&self.directory.join(FILE), &bytes)
        {
            tracing::debug!(%error, "could not record the admitted settings");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &[u8] = b"registry=https://packages.example/\n";

    fn ask(state: &Path, content: &[u8]) -> bool {
        let mut verdicts = Verdicts::load(state);
        let is_admitted = verdicts.admits(Path::new("/etc/npmrc"), Path::new("/home/u"), content);
        verdicts.store();
        is_admitted
    }

    #[test]
    fn a_verdict_lasts_until_its_file_changes() {
        let state = tempfile::tempdir().unwrap();
        assert!(ask(state.path(), CLEAN));

        // A reversed record shows that the next answer comes from it, and not from a search.
        let record = state.path().join(FILE);
        let text = std::fs::read_to_string(&record).unwrap();
        std::fs::write(&record, text.replace("true", "false")).unwrap();
        assert!(!ask(state.path(), CLEAN));

        assert!(ask(state.path(), &[CLEAN, b"fund=false\n"].concat()));
        assert!(!ask(state.path(), &[CLEAN, b"_authToken=zq81\n"].concat()));
    }

    #[test]
    fn a_damaged_record_counts_as_empty() {
        let state = tempfile::tempdir().unwrap();
        std::fs::write(state.path().join(FILE), "{").unwrap();
        assert!(ask(state.path(), CLEAN));
    }
}
