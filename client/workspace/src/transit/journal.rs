//! This machine's record of a move between clusters, and the handover of a state directory.

use std::path::Path;
use std::{fs, io};

use prost::Message;
use towline_proto::v1;
use towline_sdk::config::ensure_private_dir;
use towline_sync::LedgerCopy;

use crate::error::{Context as _, Result};
use crate::{local_image, state};

/// The journal's file, in the state directory of the source and later in that of the copy.
const FILE: &str = "move.v1";

/// The facts about a move that neither cluster has.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Journal {
    /// The contexts.
    #[prost(string, tag = "1")]
    pub(super) from: String,
    #[prost(string, tag = "2")]
    pub(super) to: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) source_id: Vec<u8>,
    /// The move has stopped the sandbox, and starts it at its end.
    #[prost(bool, tag = "4")]
    pub(super) was_running: bool,
    /// The user has allowed exporting this machine's system to the destination.
    #[prost(bool, tag = "5")]
    pub(super) exports_system: bool,
    /// The ports that were published.
    #[prost(message, repeated, tag = "6")]
    pub(super) ports: Vec<v1::PortMapping>,
}

impl Journal {
    pub(super) fn load(sandbox_id: &[u8]) -> Option<Self> {
        Self::decode(&fs::read(state::directory(sandbox_id).ok()?.join(FILE)).ok()?[..]).ok()
    }

    pub(super) fn store(&self, sandbox_id: &[u8]) -> Result<()> {
        state::write(&state::directory(sandbox_id)?.join(FILE), &self.encode_to_vec())
    }

    pub(super) fn remove(sandbox_id: &[u8]) -> Result<()> {
        let path = state::directory(sandbox_id)?.join(FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("could not remove `{}`", path.display())),
        }
    }
}

/// Replaces the state directory of a copy with that of its source.
pub(super) fn copy_state(source: &v1::Sandbox, copy: &v1::Sandbox) -> Result<()> {
    // The consent to an export is for one cluster.
    let omitted = [
        FILE,
        local_image::MANIFEST,
        towline_daemon::PREVIOUS_MANIFEST,
        local_image::CONSENT_MARKER,
    ];
    state::forget(&copy.id)?;
    let from = state::directory(&source.id)?;
    let copied = copy_tree(&from, &state::directory(&copy.id)?, &omitted);
    copied.with_context(|| format!("could not copy `{}`", from.display()))
}

/// Copies and flushes a directory, if it exists, except for the entries with the omitted names.
fn copy_tree(from: &Path, to: &Path, omitted: &[&str]) -> io::Result<()> {
    if !from.exists() {
        return Ok(());
    }
    ensure_private_dir(to)?;

    // The directory of the sandbox has a ledger, and so has that of each volume.
    LedgerCopy::read(from).and_then(|ledger| ledger.write(to)).map_err(io::Error::other)?;

    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if towline_sync::is_ledger_file(&entry.file_name()) {
            continue;
        }
        let kind = entry.file_type()?;
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_tree(&entry.path(), &target, omitted)?;
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(entry.path())?, target)?;
        } else if kind.is_file() && !omitted.iter().any(|name| entry.file_name() == *name) {
            fs::copy(entry.path(), &target)?;
            fs::File::open(target)?.sync_all()?;
        }
    }
    fs::File::open(to)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_keeps_its_format() {
        let journal = Journal {
            from: "a".into(),
            to: "b".into(),
            source_id: vec![7],
            was_running: true,
            exports_system: true,
            ports: vec![v1::PortMapping { host_port: 1, port: 2, ..Default::default() }],
        };
        let golden = b"\x0a\x01a\x12\x01b\x1a\x01\x07\x20\x01\x28\x01\x32\x04\x10\x01\x18\x02";
        assert_eq!(Journal::decode(&golden[..]).unwrap(), journal);
    }
}
