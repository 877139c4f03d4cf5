//! Moves a node's images out of a cache directory, where clearing the cache would destroy saved images.
//!
//! The images are linked or copied under a temporary name, and leave the cache only after the rename.
//! A kill at any point therefore loses nothing, and the next start finishes the move.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use towline_system::space;

const IMAGES: &str = "images";
const UNFINISHED: &str = "images.new";
/// The directory in which each node that uses an image store has a symlink to its data directory.
const NODES: &str = "images/nodes";
/// The parts of an image store that cannot be fetched or rebuilt, and their layer disks.
const MOVED: [&str; 7] = ["blobs", "images", "artifacts", "origins", "proofs", "used", "layers"];

/// The way in which files get to the new store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// Hard links only, so that each file keeps its inode. The move fails across mounts.
    Link,
    /// Hard links where they work, and copies elsewhere.
    LinkOrCopy,
}

/// Returns whether the images have been moved to `store`.
pub fn is_done(store: &Path) -> bool {
    store.join(IMAGES).exists()
}

/// Moves the images and the guest kernel from `cache` to `store`, for the node whose data directory is
/// `node`. Calls `on_step` before any slow work. After an error, the images are still in `cache`.
pub fn move_out_of(
    cache: &Path,
    store: &Path,
    node: &Path,
    method: Method,
    on_step: impl Fn(&str),
) -> io::Result<()> {
    create_private(store)?;

    let has_run_before = node.exists();
    if has_run_before && cache.join(IMAGES).is_dir() && !is_done(store) {
        on_step("moving the images out of the cache directory");
        if let Err(error) = copy_images(cache, store, node, method) {
            let _ = remove_tree(&store.join(UNFINISHED));
            return Err(error);
        }
    }

    // The remaining steps only save space or a download, so their errors do not fail the move.
    if let Err(error) = release_images(cache, store, node) {
        tracing::warn!(%error, "the earlier images remain in the cache directory");
    }
    if let Err(error) = take_newer_kernel(&cache.join("kernels"), &store.join("kernels")) {
        tracing::warn!(%error, "could not take the guest kernel from the cache directory");
    }

    // Users install the scanners into the cache directory, possibly while the cluster runs.
    let _ = symlink(cache.join("tools"), store.join("tools"));
    Ok(())
}

fn copy_images(cache: &Path, store: &Path, node: &Path, method: Method) -> io::Result<()> {
    let unfinished = store.join(UNFINISHED);
    remove_tree(&unfinished)?;
    create_private(&unfinished.join("nodes"))?;

    for part in MOVED {
        let from = cache.join(IMAGES).join(part);
        if from.exists() {
            link_tree(&from, &unfinished.join(part), method)?;
        }
    }
    // The time of this link tells the node which of the images are its own.
    for (link, _) in nodes(cache).filter(|(_, target)| is_same(target, node)) {
        let name = link.file_name().unwrap_or_default();
        link_tree(&link, &unfinished.join("nodes").join(name), method)?;
    }

    File::open(&unfinished)?.sync_all()?;
    fs::rename(unfinished, store.join(IMAGES))?;
    File::open(store)?.sync_all()
}

/// Gives up this node's claim to the images in the cache, and deletes them if it was the last.
fn release_images(cache: &Path, store: &Path, node: &Path) -> io::Result<()> {
    let images = cache.join(IMAGES);
    let released = cache.join("images.old");
    let own: Vec<_> = nodes(cache).filter(|(_, target)| is_same(target, node)).collect();
    if own.is_empty() || images.is_symlink() || !store.join(IMAGES).exists() {
        return remove_tree(&released);
    }

    // A node agent of a release that does not register still locks this file while it runs.
    let users = File::options().append(true).create(true).open(images.join(".users"))?;
    if other_node(cache, node).is_some() || users.try_lock().is_err() {
        return own.iter().try_for_each(|(link, _)| fs::remove_file(link));
    }

    // The link serves hibernated VMs, whose snapshots have the earlier paths, and a downgrade.
    remove_tree(&released)?;
    fs::rename(&images, &released)?;
    symlink(store.join(IMAGES), &images)?;
    for rebuilt in [released, cache.join("templates"), cache.join("disks")] {
        remove_tree(&rebuilt)?;
    }
    Ok(())
}

/// Takes a kernel that was downloaded into the cache directory, unless the store has a later one.
fn take_newer_kernel(from: &Path, to: &Path) -> io::Result<()> {
    if chosen_at(from) <= chosen_at(to) {
        return Ok(());
    }

    create_private(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.path().join("vmlinux").exists() && !copy.exists() {
            let unfinished = to.join(".new-kernel");
            remove_tree(&unfinished)?;
            link_tree(&entry.path(), &unfinished, Method::LinkOrCopy)?;
            fs::rename(unfinished, copy)?;
        }
    }

    let unfinished = to.join(".new-current");
    fs::copy(from.join("current"), &unfinished)?;
    fs::rename(unfinished, to.join("current"))
}

/// Returns the time at which a directory's current kernel was chosen, if it has one.
fn chosen_at(kernels: &Path) -> Option<std::time::SystemTime> {
    kernels.join("current").metadata().and_then(|meta| meta.modified()).ok()
}

/// Returns the data directory of another node that has its images in a cache.
pub fn other_node(cache: &Path, own: &Path) -> Option<PathBuf> {
    nodes(cache).map(|(_, target)| target).find(|target| target.exists() && !is_same(target, own))
}

/// Iterates over the links of a cache's nodes, with their targets.
fn nodes(cache: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> + use<> {
    let links = fs::read_dir(cache.join(NODES)).into_iter().flatten().flatten();
    links.filter_map(|link| Some((link.path(), fs::read_link(link.path()).ok()?)))
}

fn is_same(target: &Path, node: &Path) -> bool {
    node.canonicalize().is_ok_and(|node| node == target)
}

/// Gives a file or a tree a second name, by hard links or else by a durable copy.
fn link_tree(from: &Path, to: &Path, method: Method) -> io::Result<()> {
    let meta = from.symlink_metadata()?;
    if meta.is_dir() {
        DirBuilder::new().create(to)?;
        fs::set_permissions(to, meta.permissions())?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            match link_tree(&entry.path(), &to.join(entry.file_name()), method) {
                // Another cluster that shares the cache has just collected it.
                Err(error) if error.kind() == io::ErrorKind::NotFound && !entry.path().exists() => {
                }
                linked => linked?,
            }
        }
        return File::open(to)?.sync_all();
    }

    match fs::hard_link(from, to) {
        Err(_) if method == Method::LinkOrCopy => {}
        linked => return linked,
    }
    if meta.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    }

    let _space = space::reserve(to.parent().unwrap_or(to), meta.len())??;
    fs::copy(from, to)?;
    let copy = File::open(to)?;
    copy.set_modified(meta.modified()?)?;
    copy.sync_all()
}

fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

fn remove_tree(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: &str = "images/blobs/sha256/saved";

    /// Creates a cache of an earlier release, with an image and these registered nodes.
    fn cache_of(root: &Path, nodes: &[&str]) -> PathBuf {
        let cache = root.join("cache");
        create_private(&cache.join("images/blobs/sha256")).unwrap();
        create_private(&cache.join(NODES)).unwrap();
        fs::write(cache.join(BLOB), "only copy").unwrap();
        for name in nodes {
            let node = root.join(name).join("node");
            create_private(&node).unwrap();
            symlink(node.canonicalize().unwrap(), cache.join(NODES).join(name)).unwrap();
        }
        cache
    }

    fn start(root: &Path, name: &str) -> PathBuf {
        let store = root.join(name).join("store");
        let node = root.join(name).join("node");
        move_out_of(&root.join("cache"), &store, &node, Method::Link, |_| ()).unwrap();
        store
    }

    #[test]
    fn each_cluster_of_a_shared_cache_gets_its_images() {
        let root = tempfile::tempdir().unwrap();
        let cache = cache_of(root.path(), &["one", "two"]);

        let first = start(root.path(), "one");
        assert!(!cache.join(IMAGES).is_symlink() && cache.join(BLOB).exists(), "`two` needs them");
        let second = start(root.path(), "two");
        assert!(cache.join(IMAGES).is_symlink());

        fs::remove_dir_all(&cache).unwrap();
        for store in [first, second, start(root.path(), "one")] {
            assert_eq!(fs::read_to_string(store.join(BLOB)).unwrap(), "only copy");
        }
    }

    #[test]
    fn a_move_that_was_killed_at_any_step_is_finished() {
        for finished_steps in 0..3 {
            let root = tempfile::tempdir().unwrap();
            let cache = cache_of(root.path(), &["one"]);
            let store = root.path().join("one/store");
            create_private(&store.join("images.new/blobs/partial")).unwrap();
            if finished_steps > 0 {
                copy_images(&cache, &store, &root.path().join("one/node"), Method::Link).unwrap();
            }
            if finished_steps > 1 {
                fs::rename(cache.join(IMAGES), cache.join("images.old")).unwrap();
            }

            start(root.path(), "one");
            assert_eq!(fs::read_to_string(store.join(BLOB)).unwrap(), "only copy");
            assert!(!cache.join("images.old").exists() && !store.join("images.new").exists());
        }
    }
}
