//! Brings the files that a sandbox's commits keep in Git LFS. A commit has only a pointer to such a
//! file, and its content would otherwise be lost with the sandbox.

use std::io::{self, Write as _};
use std::path::Path;

use ring::digest::{SHA256, digest};
use towline_sdk::transport::Transport;

use super::local_git::{LocalGit, is_object_id};
use super::quarantine::check_room;
use super::sandbox_git::SandboxGit;
use super::{ReviewError, TOTAL_BYTES_MAX, failed};
use crate::error::protocol_error;

/// Size limit of a pointer, according to its specification.
pub(super) const POINTER_BYTES_MAX: u64 = 1024;
const POINTER_START: &str = "version https://git-lfs.github.com/spec/v1\noid sha256:";
/// Maximum number of files that are requested for one set of commits.
const FILES_MAX: usize = 10_000;

/// Returns whether a blob is the pointer to this content.
pub(super) fn points_to(blob: &[u8], content: &[u8]) -> bool {
    blob.starts_with(POINTER_START.as_bytes())
        && blob == format!("{POINTER_START}{}\nsize {}\n", id_of(content), content.len()).as_bytes()
}

fn id_of(content: &[u8]) -> String {
    hex::encode(digest(&SHA256, content))
}

/// Fetches the files to which any of these blobs point, unless this machine has them.
pub(super) async fn fetch(
    local: &LocalGit,
    sandbox: &SandboxGit<'_, impl Transport>,
    blobs: &[String],
) -> Result<(), ReviewError> {
    let contents = local.run(&["cat-file", "--batch"], blobs.join("\n").as_bytes()).await?;
    let ids = pointed_ids(&String::from_utf8_lossy(&contents));
    if ids.len() > FILES_MAX {
        return Err(protocol_error("its commits have too many files in Git LFS").into());
    }

    let mut total = 0;
    for id in ids {
        let path = format!("lfs/objects/{}/{}/{id}", &id[..2], &id[2..4]);
        let destination = local.common_directory().join(&path);
        if destination.exists() {
            continue;
        }

        let content = match sandbox.read(&path, TOTAL_BYTES_MAX).await {
            // The sandbox has only the pointer too.
            Err(ReviewError::SandboxGit(_)) => continue,
            content => content?,
        };
        total += content.len() as u64;
        if total > TOTAL_BYTES_MAX {
            return Err(ReviewError::CommitsTooLarge(TOTAL_BYTES_MAX));
        }
        if id_of(&content) != id {
            return Err(protocol_error("a file in Git LFS does not match its pointer").into());
        }

        check_room(local.common_directory(), content.len())?;
        store(&destination, &content).map_err(failed("write", &destination))?;
    }
    Ok(())
}

/// Returns the ids in all pointers that a text contains.
fn pointed_ids(text: &str) -> Vec<String> {
    let ids = text.split(POINTER_START).skip(1).filter_map(|rest| rest.get(..64));
    ids.filter(|id| is_object_id(id)).map(str::to_owned).collect()
}

fn store(destination: &Path, content: &[u8]) -> io::Result<()> {
    let directory = destination.parent().ok_or(io::ErrorKind::InvalidInput)?;
    std::fs::create_dir_all(directory)?;

    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(destination).map(drop).map_err(|error| error.error)
}
