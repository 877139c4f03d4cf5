//! Distinguishes a clean stop from a crash, using a marker file beside the folder.
//!
//! After flushing its disk at shutdown, the guest writes its index id to the marker, and the next
//! guest agent continues with that id. A client that recognises the id can trust everything that it
//! synced before the stop.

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

/// Returns the index at the last stop, if that was clean. Durably removes the marker, which must
/// not survive a later crash.
pub(super) fn take(root: &Path) -> Option<FilesIndex> {
    let marker = marker(root);
    let bytes = fs::read(&marker).ok()?;
    fs::remove_file(&marker).ok()?;
    File::open(marker.parent()?).and_then(|directory| directory.sync_all()).ok()?;
    FilesIndex::decode(&bytes[..]).ok()
}
