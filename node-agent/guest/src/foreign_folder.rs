//! Empties the folder and the volumes of a disk that comes from another folder's checkpoint. Their
//! files would otherwise be synced into a folder that they do not belong to.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use crate::{outer_repository, root, volumes};

/// The file beside the folder with the id of the checkpoint for which it was emptied. It goes
/// wherever the disk goes, so a fork or a restore of a later state keeps its files.
const EMPTIED: &str = "emptied.v1";

/// Empties the disk's trees, unless `checkpoint` is empty or that has been done for it. Blocks.
pub(crate) fn discard(checkpoint: &[u8]) -> io::Result<()> {
    let folder = Path::new(root::FOLDER);
    let marker = folder.with_file_name(EMPTIED);
    if checkpoint.is_empty() || fs::read(&marker).is_ok_and(|emptied| emptied == checkpoint) {
        return Ok(());
    }

    let repository = folder.with_file_name(outer_repository::STORE);
    let trees = [folder, &repository, Path::new(volumes::VOLUMES)];
    for directory in trees.into_iter().filter(|path| path.exists()) {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
    }

    let mut file = File::create(marker)?;
    // The removals must be on the disk before the marker is.
    rustix::fs::syncfs(&file)?;
    file.write_all(checkpoint)?;
    file.sync_all()
}
