//! The paths that `towline_filesync` exported in release 476c286.

use towline_filesync::chunks::{
    Assembler as _, ChunkStore as _, Chunked as _, OFFERS_MAX as _, Offers as _,
};
use towline_filesync::classes::{
    Class as _, OWN_NAMES as _, RULES_BYTES_MAX as _, RuleFiles as _, Rules as _,
    holds_private_key as _, is_git_lock as _, is_nobodys as _,
};
use towline_filesync::content::{BLOCK as _, ContentHasher as _, ContentId as _, is_zero as _};
use towline_filesync::copy::{
    Base as _, CopyError as _, ENTRIES_MAX as _, Place as _, Source as _, Totals as _, pack as _,
    source_name as _, unpack as _,
};
use towline_filesync::decide::{
    Content as _, Decision as _, Node as _, Side as _, What as _, decide as _,
    may_be_unchanged as _,
};
use towline_filesync::entry::{
    Entry as _, EntryError as _, FILE_BYTES_MAX as _, Holds as _, Kind as _, Stamp as _,
    nothing as _, to_wire as _,
};
use towline_filesync::git_index::{INDEX_BYTES_MAX as _, Tracked as _, staged as _};
use towline_filesync::guard::{
    Held as _, dot_git_held as _, gitdir_of as _, goes_up_only as _, guarded as _, leaves as _,
    packs_of_loose as _, symlink_held as _, waits_for_git as _,
};
use towline_filesync::packed::{Packer as _, Unpacker as _, WINDOW_LOG as _};
use towline_filesync::path::{PATH_BYTES_MAX as _, PathError as _, TreePath as _};
use towline_filesync::reconcile::{
    Facts as _, MASS_DELETION_FILES as _, Nodes as _, Row as _, Step as _, below as _,
    reconcile as _, region as _, together as _,
};
use towline_filesync::tree::{
    ENTRIES_MAX as _, LISTED_MAX as _, Left as _, Listing as _, Outcome as _, Owner as _,
    PARTS_KEPT_MAX as _, Part as _, Parts as _, Read as _, Reading as _, Root as _, Scan as _,
    ScanOptions as _, Stage as _, Staged as _, StagedFile as _, content_of as _, read_blocks as _,
    read_small as _, scan as _,
};
use towline_filesync::ways::{Way as _, Ways as _};
use towline_filesync::wire::{
    Beginning as _, Change as _, FilesKind as _, Op as _, PAGE_BYTES as _, PAGE_ENTRIES_MAX as _,
    Payload as _, WireError as _, beginnings as _, data as _, entries as _, expect as _,
    frame as _, fuzz as _, is as _, ops as _, path as _, paths as _, split_data as _,
};
use towline_filesync::{
    BLOCK as _, ContentHasher as _, ContentId as _, Entry as _, Kind as _, Stamp as _,
    TreePath as _,
};

methods! { towline_filesync::ContentHasher: block, finish }
methods! { towline_filesync::ContentId: from_wire, of, to_wire }
methods! {
    towline_filesync::Entry:
    content, from_wire, has_content_of, is_version, learn, new, survived_as, target, to_wire,
    with_content
}
methods! {
    towline_filesync::TreePath:
    as_bytes, as_path, depth, from_bytes, is_below, join, name, parent, to_wire
}
methods! { towline_filesync::chunks::Chunked: data, ops }
methods! { towline_filesync::chunks::Offers: bytes, end, has_room_for, is_empty, new, offer, rest }
methods! {
    towline_filesync::classes::Rules:
    class, class_untracked, enter, ignoring, leave, lets_through, new, track, tracks_below, ways
}
methods! { towline_filesync::content::ContentHasher: block, finish }
methods! { towline_filesync::content::ContentId: from_wire, of, to_wire }
methods! { towline_filesync::copy::Base: place, source }
methods! { towline_filesync::decide::Node: kind }
methods! {
    towline_filesync::entry::Entry:
    content, from_wire, has_content_of, is_version, learn, new, survived_as, target, to_wire,
    with_content
}
methods! { towline_filesync::git_index::Tracked: contains, differing_from, has_below, parse }
methods! { towline_filesync::guard::Held: reason }
methods! { towline_filesync::packed::Packer: new, pack }
methods! { towline_filesync::packed::Unpacker: new, unpack }
methods! {
    towline_filesync::path::TreePath:
    as_bytes, as_path, depth, from_bytes, is_below, join, name, parent, to_wire
}
methods! {
    towline_filesync::tree::Listing:
    descriptor, doubt, is_blind, learn, lets_through, record, refresh, scan, why_left, would_stay
}
methods! { towline_filesync::tree::Part: block, into_file }
methods! { towline_filesync::tree::Parts: keep, take, to_wire }
methods! { towline_filesync::tree::Reading: open }
methods! {
    towline_filesync::tree::Root:
    birth, flush, free_bytes, from_directory, is_open_for_writing, is_still, is_taken, look, names,
    open, sync, try_clone, why_unwritable
}
methods! { towline_filesync::tree::Scan: git_locked, leaves }
methods! {
    towline_filesync::tree::Stage:
    close, directory, discard, discard_staged, file, finish, finish_directory, hide, make_directory,
    open, open_beside, part, put, remove, remove_all, replace, set, symlink, try_aside
}
methods! { towline_filesync::tree::StagedFile: block }
methods! { towline_filesync::ways::Ways: is_empty, new, of }
