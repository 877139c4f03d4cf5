//! The paths that release ff3057d6 added to `towline_filesync`.

use towline_filesync::classes::{is_never_synced as _, may_be_secret as _};
use towline_filesync::compression::{Compressor as _, Decompressor as _, WINDOW_LOG as _};
use towline_filesync::copy::{
    Destination as _, pack_restricted as _, pack_selected as _, unpack_restricted as _,
};
use towline_filesync::decide::NodeKind as _;
use towline_filesync::dependencies::Dependencies as _;
use towline_filesync::direction::{DirectionRules as _, SyncDirection as _};
use towline_filesync::entry::EntryData as _;
use towline_filesync::git_index::Index as _;
use towline_filesync::guard::git_directory as _;
use towline_filesync::initial::{FOLDER as _, LISTING as _, SEQUENCE as _, decode as _, push as _};
use towline_filesync::layout::{
    GitIgnoreFile as _, GitLayout as _, GitWorktree as _, decode as _, encode as _,
    plain_worktree as _,
};
use towline_filesync::patterns::{IgnoreFileError as _, Problem as _, RULES_BYTES_MAX as _};
use towline_filesync::reconcile::groups::{
    GROUP_MAX as _, SIDECARS as _, Verdict as _, database_of as _, decide as _, group_of as _,
    is_log as _, is_transfer as _, members as _, mirror as _, unsynced_log as _,
};
use towline_filesync::reconcile::{PlanContext as _, zip_trees as _};
use towline_filesync::restrictions::Restrictions as _;
use towline_filesync::tree::{
    Exclusion as _, FileReader as _, PARTIAL_FILE_TIMEOUT as _, read_after_save as _,
    read_index as _,
};
use towline_filesync::wire::{
    BROKE_HARD_LINK as _, GROUPS_VERSION as _, ReceivedPrefix as _, received_prefixes as _,
};

methods! { towline_filesync::TreePath: components }
methods! { towline_filesync::classes::Rules: directions, try_enter }
methods! { towline_filesync::dependencies::Dependencies: contains, is_empty, iter }
methods! { towline_filesync::git_index::Index: staged }
methods! { towline_filesync::git_index::Tracked: of }
methods! { towline_filesync::packed::Packer: compress }
methods! { towline_filesync::packed::Unpacker: decompress }
methods! {
    towline_filesync::restrictions::Restrictions:
    for_tree, hides, hides_any, is_empty, is_read_only, new, protects, relative_to
}
methods! {
    towline_filesync::tree::Listing:
    adopt, exclusion_reason, find_dependencies, invalidate, is_excluded_if_untracked, restrictions,
    set_layout, set_restrictions, watcher_degraded
}
methods! {
    towline_filesync::tree::Root:
    exists, is_group_open, is_group_replaceable, is_hard_linked, is_unchanged, logs_of,
    may_be_database, open_canonical, stat
}
methods! { towline_filesync::tree::Scan: dead_rules, ignored, secrets, unfit }
methods! { towline_filesync::ways::Ways: dependencies, hides, restrictions }
