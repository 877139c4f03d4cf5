//! The paths that release 85e693a1 added to `towline_filesync`.

use towline_filesync::chunks::{CHUNK_MIN as _, Source as _};
use towline_filesync::git_index::{CachedStatus as _, StagedObject as _, edit_cached_status as _};
use towline_filesync::names::{fold as _, folds_to as _};
use towline_filesync::restoration::{
    COPIED as _, Descent as _, Reported as _, Restoration as _, is_restored as _,
};
use towline_filesync::self_test::{Check as _, run as _};
use towline_filesync::tree::{
    Calls as _, Features as _, HintSource as _, NameCollision as _, REPLACED as _, Rescued as _,
    Running as _, Watching as _,
};

methods! { towline_filesync::chunks::Chunked: with_sources }
methods! { towline_filesync::chunks::Offers: oldest_mut }
methods! { towline_filesync::copy::Base: unrestricted }
methods! { towline_filesync::git_index::Tracked: paths }
methods! { towline_filesync::restoration::Descent: of }
methods! { towline_filesync::restoration::Reported: decode, encode }
methods! { towline_filesync::restoration::Restoration: decode, encode }
methods! { towline_filesync::restrictions::Restrictions: is_on_disk, with_disks_of }
methods! { towline_filesync::tree::Features: stores_time }
methods! { towline_filesync::tree::FileReader: read_exact_at }
methods! { towline_filesync::tree::HintSource: portable, selected }
methods! {
    towline_filesync::tree::Listing:
    clear, distrust_hints, is_from_hints, request_scan, watching, with_hints
}
methods! { towline_filesync::tree::Part: block_unverified }
methods! {
    towline_filesync::tree::Root:
    calls, collision, features, free_inodes, ignores_case, may_fold, open_with, set_composes
}
methods! { towline_filesync::tree::Stage: put_subtree, rescue }
