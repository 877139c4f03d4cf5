//! Receives a sandbox's commits. They are checked in a directory of their own, and enter the
//! repository only if all of their objects are present, well-formed and within the limits.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::{fs, io};

use tempfile::TempDir;
use towline_filesync::tree::Root;
use towline_sdk::transport::Transport;

use super::local_git::LocalGit;
use super::sandbox_git::SandboxGit;
use super::{ReviewError, failed, lfs};
use crate::error::protocol_error;
use crate::transfer::fetch::DISK_RESERVE;

const OBJECTS_MAX: u32 = 1_000_000;
/// Size limit of all objects of one pack, once they are decompressed.
const EXPANDED_BYTES_MAX: u64 = 2 << 30;
/// A pack with fewer objects is stored as loose objects, as `git fetch` does.
const UNPACK_LIMIT: u32 = 100;

/// Commits that have been checked, but are not in the repository yet.
#[derive(Debug)]
pub(super) struct Quarantine {
    /// The repository with these commits.
    pub(super) git: LocalGit,
    pack: Vec<u8>,
    /// The ids of the blobs that are small enough to be pointers of Git LFS.
    small_blobs: Vec<String>,
    _directory: TempDir,
}

impl Quarantine {
    /// Fetches the history of `tip` into a new directory in `state`. `known` are commits that both
    /// sides probably have.
    pub(super) async fn fetch(
        local: &LocalGit,
        sandbox: &SandboxGit<'_, impl Transport>,
        tip: &str,
        known: &[&str],
        state: &Path,
    ) -> Result<Self, ReviewError> {
        let mut present = Vec::new();
        for commit in known {
            present.extend(local.commit_of(commit).await?);
        }
        let pack = sandbox.pack(tip, &present).await?;
        Self::check(local, pack, tip, state).await
    }

    /// Checks that a pack completes the history of `tip`.
    pub(super) async fn check(
        local: &LocalGit,
        pack: Vec<u8>,
        tip: &str,
        state: &Path,
    ) -> Result<Self, ReviewError> {
        if object_count(&pack).is_none_or(|count| count > OBJECTS_MAX) {
            return Err(protocol_error("its pack is invalid, or has too many objects").into());
        }

        check_room(state, pack.len())?;
        let directory = tempfile::Builder::new().prefix(".new-").tempdir_in(state);
        let directory = directory.map_err(failed("write", state))?;
        for name in ["info", "pack"] {
            fs::create_dir(directory.path().join(name)).map_err(failed("write", state))?;
        }
        let alternates = directory.path().join("info/alternates");
        let objects = local.common_directory().join("objects");
        let objects = objects.as_os_str().as_bytes();
        let git = local.with_objects_in(directory.path());

        // `--strict` makes the checks of `git fsck`, which refuse a file in `.git`, for example.
        fs::write(&alternates, objects).map_err(failed("write", &alternates))?;
        git.run(&["index-pack", "--strict", "--fix-thin", "--stdin"], &pack).await?;

        // Without the link to the repository's objects, git lists only the new ones.
        fs::write(&alternates, b"").map_err(failed("write", &alternates))?;
        let listing = git.text(&["cat-file", "--batch-check", "--batch-all-objects"]).await?;
        let small_blobs = check_sizes(&listing)?;
        fs::write(&alternates, objects).map_err(failed("write", &alternates))?;

        if git.commit_of(tip).await?.as_deref() != Some(tip) {
            return Err(protocol_error("its pack lacks the commit that was requested").into());
        }
        git.text(&["rev-list", "--objects", "--quiet", tip, "--not", "--all", "--"]).await?;
        Ok(Self { git, pack, small_blobs, _directory: directory })
    }

    /// Adds the commits to the repository, with their files in Git LFS. No ref changes.
    pub(super) async fn admit(
        &self,
        local: &LocalGit,
        sandbox: &SandboxGit<'_, impl Transport>,
    ) -> Result<(), ReviewError> {
        lfs::fetch(&self.git, sandbox, &self.small_blobs).await?;

        check_room(local.common_directory(), self.pack.len())?;
        if object_count(&self.pack).is_some_and(|count| count < UNPACK_LIMIT) {
            local.run(&["unpack-objects", "-q"], &self.pack).await?;
        } else {
            local.run(&["index-pack", "--fix-thin", "--stdin"], &self.pack).await?;
        }
        Ok(())
    }
}

/// Fails unless a directory's disk can take this many bytes, and still keep sync's reserve.
pub(super) fn check_room(directory: &Path, bytes: usize) -> Result<(), ReviewError> {
    let free = Root::open(directory).and_then(|root| root.free_bytes());
    if free.map_err(failed("write", directory))? < DISK_RESERVE + bytes as u64 {
        return Err(failed("write", directory)(io::ErrorKind::StorageFull.into()));
    }
    Ok(())
}

/// Reads the number of objects from a pack's header.
fn object_count(pack: &[u8]) -> Option<u32> {
    let count = pack.strip_prefix(b"PACK")?.get(4..8)?;
    Some(u32::from_be_bytes(count.try_into().ok()?))
}

/// Checks the total size of objects that are listed as `ID TYPE SIZE`, and returns the small blobs.
fn check_sizes(listing: &str) -> Result<Vec<String>, ReviewError> {
    let mut total = 0_u64;
    let mut small_blobs = Vec::new();
    for line in listing.lines() {
        let (object, size) = line.rsplit_once(' ').unwrap_or_default();
        let size = size.parse().unwrap_or(u64::MAX);
        total = total.saturating_add(size);

        if let Some(id) = object.strip_suffix(" blob")
            && size <= lfs::POINTER_BYTES_MAX
        {
            small_blobs.push(id.to_owned());
        }
    }

    if total > EXPANDED_BYTES_MAX {
        return Err(ReviewError::CommitsTooLarge(EXPANDED_BYTES_MAX));
    }
    Ok(small_blobs)
}
