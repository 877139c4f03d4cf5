//! Provisional changes of a session that ended while its sandbox was away, and so could not be saved.
//!
//! Unlike the journal, this file is flushed, and older clients read it too. Its changes are loaded as
//! provisional ones. It contains the BLAKE3 of the state file that it continues, and one record of that
//! file's format.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;

use towline_system::files::flush_drive;

use super::doubts::Intents;
use super::state::State;
use super::store::{Store, apply, changes, decode_message};
use super::{crashes, records};

/// The file's name in the state directory.
pub(super) const FILE: &str = "unflushed";

impl Store {
    /// Keeps the unsaved changes for the next session.
    pub(super) fn save_unflushed(&self, state: &State, intents: &Intents) -> io::Result<()> {
        let saved = fs::read(self.file()).unwrap_or_default();
        crashes::write(self.directory(), || {
            let mut options = fs::File::options();
            options.create(true).truncate(true).write(true).mode(0o600);
            let mut file = options.open(self.directory().join(FILE))?;

            file.write_all(blake3::hash(&saved).as_bytes())?;
            file.write_all(&records::encode(&changes(state, intents)))?;
            flush_drive(&file)
        })
    }

    /// Applies the kept changes to the state that was decoded from the bytes `saved`. Returns whether
    /// there were any.
    pub(super) fn load_unflushed(
        &self,
        saved: &[u8],
        state: &mut State,
        intents: &mut Intents,
    ) -> bool {
        let Ok(bytes) = fs::read(self.directory().join(FILE)) else { return false };
        let record = bytes.strip_prefix(blake3::hash(saved).as_bytes()).and_then(records::first);
        let Some(changes) = record.and_then(|record| decode_message(record.body)) else {
            return false;
        };

        if apply(state, changes, intents).is_none() {
            state.reset(Vec::new());
        }
        true
    }

    /// Removes the file, which the next change to either side would outdate.
    pub(super) fn remove_unflushed(&self) {
        let _ = fs::remove_file(self.directory().join(FILE));
    }
}
