//! The nodes that use a cache: `<cache_dir>/images/nodes` has a symlink to each data directory.
//!
//! A node counts even while its agent is stopped, because it may belong to another cluster whose only
//! copy of an image is in this cache.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use towline_images::Digest;

use super::paths_in;
use crate::store::private_dir;

const NODES: &str = "images/nodes";

/// Records that a node uses a cache.
pub(crate) fn register(data_dir: &Path, cache_dir: &Path) -> io::Result<()> {
    let own = fs::canonicalize(data_dir)?;
    fs::create_dir_all(cache_dir)?;
    private_dir(&cache_dir.join(NODES)).map_err(io::Error::other)?;
    match std::os::unix::fs::symlink(&own, link(&own, cache_dir)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Returns the time at which a node first registered.
pub(super) fn registered_at(data_dir: &Path, cache_dir: &Path) -> io::Result<SystemTime> {
    link(&fs::canonicalize(data_dir)?, cache_dir).symlink_metadata()?.modified()
}

fn link(data_dir: &Path, cache_dir: &Path) -> PathBuf {
    cache_dir.join(NODES).join(Digest::of(data_dir.as_os_str().as_bytes()).hex())
}

/// Returns the data directory of another node that uses the cache, and forgets deleted ones.
pub(super) fn other_node(data_dir: &Path, cache_dir: &Path) -> Option<PathBuf> {
    let own = fs::canonicalize(data_dir).ok();
    paths_in(&cache_dir.join(NODES)).find_map(|link| match fs::canonicalize(&link) {
        Ok(target) => Some(target).filter(|target| own.as_ref() != Some(target)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let _ = fs::remove_file(link);
            None
        }
        Err(_) => Some(link),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_is_shared_until_the_other_data_directory_is_deleted() {
        let [own, other, cache] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        for data_dir in [&own, &own, &other] {
            assert_eq!(other_node(own.path(), cache.path()), None);
            register(data_dir.path(), cache.path()).unwrap();
        }
        assert_eq!(other_node(own.path(), cache.path()), other.path().canonicalize().ok());
        drop(other);
        assert_eq!(other_node(own.path(), cache.path()), None);
        assert_eq!(paths_in(&cache.path().join(NODES)).count(), 1);
    }
}
