//! Chooses the directory of the node's images and guest kernels.
//!
//! A saved image may exist nowhere else, but people and programs clear `/var/cache` and `~/.cache`
//! without asking. If `cache_dir` lies there, the node therefore uses `<data_dir>/store` in its place.
//! It does so only within one file system, so that no disk has to hold more than its operator planned.

use std::fs;
use std::path::{Path, PathBuf};

use towline_images::relocate::{self, Method};

use super::gc::device;
use crate::config::{Config, default_cache};
use crate::error::chain;
use crate::sandbox::hibernation;
use crate::store::Store;

const FOLDER: &str = "store";

/// Returns the directory that has the images now. It changes nothing.
pub fn current(config: &Config) -> PathBuf {
    let store = config.data_dir.join(FOLDER);
    if may_be_cleared(config) && relocate::is_done(&store) {
        store
    } else {
        config.cache_dir.clone()
    }
}

/// Returns whether the images lie in a cache directory from which no start will move them.
pub(crate) fn stays_in_cache(config: &Config) -> bool {
    may_be_cleared(config) && current(config) == config.cache_dir && !is_one_file_system(config)
}

/// Moves the images out of a cache directory if it can, and returns the directory to use. Blocks.
pub(super) fn prepare(config: &Config, sandboxes: &Store) -> PathBuf {
    if !may_be_cleared(config) {
        return config.cache_dir.clone();
    }
    let cache = config.cache_dir.display();
    if stays_in_cache(config) {
        tracing::warn!(%cache, "clearing `cache_dir` would destroy saved images: see `doctor`");
        return config.cache_dir.clone();
    }

    // A hibernated VM wakes only with the very files of its layers, and a copy is another file.
    let ids = sandboxes.sandboxes().unwrap_or_default();
    let has_sleepers = ids.into_iter().any(|id| hibernation::exists(&sandboxes.sandbox(id)));
    let method = if has_sleepers { Method::Link } else { Method::LinkOrCopy };

    let store = config.data_dir.join(FOLDER);
    let result =
        relocate::move_out_of(&config.cache_dir, &store, &config.data_dir, method, |step| {
            tracing::info!("{step}");
        });
    match result {
        Ok(()) => store,
        // A node must start even with a full disk.
        Err(error) => {
            tracing::warn!(%cache, reason = chain(&error), "the images stay until the next start");
            current(config)
        }
    }
}

/// Returns whether `cache_dir` is in the system's cache directory or in the user's.
fn may_be_cleared(config: &Config) -> bool {
    // The client chooses the directory of an embedded node, and has moved its images already.
    if config.embedded {
        return false;
    }

    let of_user = default_cache().and_then(|cache| cache.parent().map(Path::to_owned));
    let caches = [PathBuf::from("/var/cache")].into_iter().chain(of_user);
    let real = fs::canonicalize(&config.cache_dir).unwrap_or_else(|_| config.cache_dir.clone());
    caches
        .map(|cache| fs::canonicalize(&cache).unwrap_or(cache))
        .any(|cache| real.starts_with(&cache) && !config.data_dir.starts_with(&cache))
}

fn is_one_file_system(config: &Config) -> bool {
    config.cache_dir.ancestors().find_map(device) == config.data_dir.ancestors().find_map(device)
}
