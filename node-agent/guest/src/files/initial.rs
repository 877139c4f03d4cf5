//! Adopts a folder that the node has written into the disk, together with its listing.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use towline_filesync::initial;
use towline_filesync::tree::{Calls, Listing, Root};
use towline_proto::v1::User;

/// Makes the listing the folder's index, under the id that the client knows. Must be called before
/// the workload starts. Blocks.
pub(crate) fn adopt(folder: &Path, id: [u8; 16], owner: &User) -> io::Result<()> {
    let listing = folder.with_file_name(initial::LISTING);
    let entries = initial::decode(&fs::read(&listing)?).ok_or(io::ErrorKind::InvalidData)?;
    fs::remove_file(listing)?;

    if !entries.is_empty() {
        let bytes = entries.values().map(|entry| entry.stamp.size).fold(0, u64::saturating_add);
        crate::events::uploaded_initially(entries.len() as u64, bytes);
    }

    let metadata = fs::metadata(folder)?;
    if (metadata.uid(), metadata.gid()) != (owner.uid, owner.gid) {
        // The node does not resolve the names of users. Changing the owner changes every stamp, so
        // the index keeps its own id, and the client verifies the files as it does after a crash.
        let uid = Some(owner.uid);
        let gid = Some(owner.gid);
        return entries.keys().try_for_each(|path| lchown(folder.join(path.as_path()), uid, gid));
    }

    crate::untouched::record_upload(folder, &entries)?;
    let listing = Listing::adopt(&Root::open_with(folder, Calls::Linux)?, entries)?;
    super::index::of(folder).blocking_lock().adopt(id, listing);
    Ok(())
}
