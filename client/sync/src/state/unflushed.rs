//! Changes to the state that could not be saved, because the sandbox went away before it flushed its disk.
//!
//! They are kept in a file of their own, and are loaded as unsaved changes: the next engine continues as if it
//! had only lost its stream. The file holds the BLAKE3 of the state file that it continues and one record of
//! that file's format and version. It is optional: without it, both sides are compared by content.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use towline_system::files::flush_drive;

use super::{State, Store, apply, changes, first_record, record};

impl Store {
    /// Keeps the unsaved changes for the next [`Store::load`].
    pub(crate) fn save_unflushed(&self, state: &State) -> io::Result<()> {
        let saved = fs::read(self.file()).unwrap_or_default();
        let mut options = fs::File::options();
        options.create(true).truncate(true).write(true).mode(0o600);
        let mut file = options.open(self.unflushed_file())?;
        file.write_all(blake3::hash(&saved).as_bytes())?;
        file.write_all(&record(&changes(state)))?;
        flush_drive(&file)
    }

    /// Applies the kept changes, once, to the state that was decoded from the bytes `saved`.
    pub(super) fn load_unflushed(&self, saved: &[u8], state: &mut State) {
        let Ok(bytes) = fs::read(self.unflushed_file()) else { return };
        if fs::remove_file(self.unflushed_file()).is_err() {
            return;
        }
        let changes = bytes.strip_prefix(blake3::hash(saved).as_bytes()).and_then(first_record);
        if changes.is_some_and(|(changes, _)| apply(state, changes).is_none()) {
            *state = State::default();
        }
    }

    fn unflushed_file(&self) -> PathBuf {
        self.directory.join("unflushed")
    }
}

#[cfg(test)]
mod tests {
    use towline_filesync::{Entry, Kind, TreePath};

    use super::super::Base;
    use super::*;

    fn add(state: &mut State, name: &str) {
        let entry = Entry::new(Kind::File, 0o644);
        let base = Base::new(entry.clone(), entry);
        state.head.incarnation = vec![1];
        state.bases.insert(TreePath::from_bytes(name.as_bytes()).unwrap(), base);
    }

    #[test]
    fn changes_are_loaded_once_as_unsaved_and_only_onto_their_own_state() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(scratch.path(), || {}).unwrap();
        let mut state = store.load();
        add(&mut state, "saved");
        store.save(&mut state).unwrap();
        add(&mut state, "unflushed");
        store.save_unflushed(&state).unwrap();
        let loaded = store.load();
        assert_eq!((loaded.bases.len(), loaded.bases.changed().len()), (2, 1));
        assert_eq!(store.load().bases.len(), 1);

        // A version that does not know the file has synced in between.
        let mut other = store.load();
        store.save_unflushed(&state).unwrap();
        add(&mut other, "other");
        store.save(&mut other).unwrap();
        assert_eq!(*store.load().bases, *other.bases);
    }
}
