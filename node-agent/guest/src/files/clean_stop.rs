//! Tells a clean stop from a crash, by a marker beside the folder.
//!
//! A guest that has flushed its disk at shutdown leaves the id of its index there, and the next guest agent
//! continues with that id. A laptop that sees the id it knows can trust all that it synced before the stop.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use prost::Message as _;
use towline_filesync::tree::Root;
use towline_proto::v1::FilesIndex;

fn marker(root: &Path) -> PathBuf {
    root.with_file_name("clean-stop.v1")
}

/// Flushes the folder and then leaves the marker. No session may change the folder afterwards.
pub(super) fn mark(root: &Path, index: &FilesIndex) -> io::Result<()> {
    let folder = Root::open(root)?;
    folder.sync()?;
    fs::write(marker(root), index.encode_to_vec())?;
    folder.sync()
}

/// The index at the last stop, if that was clean. The marker is durably gone afterwards: it must not survive a
/// later crash.
pub(super) fn take(root: &Path) -> Option<FilesIndex> {
    let marker = marker(root);
    let bytes = fs::read(&marker).ok()?;
    fs::remove_file(&marker).ok()?;
    File::open(marker.parent()?).and_then(|directory| directory.sync_all()).ok()?;
    FilesIndex::decode(&bytes[..]).ok()
}
