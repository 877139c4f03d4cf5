//! Measures the disk space that the node's files take, as `du -x` does.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use towline_node_core::space::Amount;
use towline_proto::v1::SpaceKind;

use super::kinds::KINDS;
use super::{device, paths_in};

/// Maximum depth of a walk. A VMM can create directories in its own.
const DEPTH_MAX: u32 = 8;

/// A measurement that counts each file once, however many paths lead to it.
#[derive(Debug, Default)]
pub(crate) struct Walk {
    counted_inodes: BTreeSet<(u64, u64)>,
}

impl Walk {
    /// Returns the size of a file or a tree, without what has been counted before.
    pub(crate) fn size(&mut self, path: &Path) -> Amount {
        self.visit(path, device(path), DEPTH_MAX)
    }

    fn visit(&mut self, path: &Path, device: Option<u64>, depth: u32) -> Amount {
        let Ok(meta) = path.symlink_metadata() else { return Amount::default() };
        if Some(meta.dev()) != device || !self.counted_inodes.insert((meta.dev(), meta.ino())) {
            return Amount::default();
        }
        let own = Amount { bytes: meta.blocks() * 512, inodes: 1 };
        if !meta.is_dir() || depth == 0 {
            return own;
        }
        paths_in(path).map(|child| self.visit(&child, device, depth - 1)).fold(own, Amount::plus)
    }
}

/// Returns the bytes of each kind. Blocks.
pub(super) fn by_kind(data_dir: &Path, cache_dir: &Path) -> BTreeMap<SpaceKind, u64> {
    let mut walk = Walk::default();

    // The walk counts each file once, so the order decides its kind: logs before the sandboxes that
    // contain them, and whatever no kind has claimed last.
    let of_sandboxes = paths_in(&data_dir.join("sandboxes")).flat_map(|dir| paths_in(&dir));
    let logs = of_sandboxes.filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("feed") || name.starts_with("log")
    });
    let logs = logs.map(|path| walk.size(&path).bytes).sum();
    let mut bytes = BTreeMap::from([(SpaceKind::Logs, logs)]);

    for kind in KINDS {
        let folder = kind.path(data_dir, cache_dir);
        *bytes.entry(kind.counts_as).or_default() += walk.size(&folder).bytes;
    }

    for folder in [data_dir, cache_dir] {
        *bytes.entry(SpaceKind::Other).or_default() += walk.size(folder).bytes;
    }
    bytes
}
