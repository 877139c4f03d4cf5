//! The paths that release 85e693a1 added to `towline_checkpoints`.

use towline_checkpoints::{
    ATTACHMENTS_BYTES_MAX as _, BLOCK_BYTES as _, Bucket as _, BucketConfig as _, Capture as _,
    Changes as _, ContentHasher as _, Contents as _, Digest as _, Error as _, Incoming as _,
    Key as _, Lineage as _, Object as _, Part as _, Pin as _, Place as _, Progress as _,
    Store as _, UPLOAD_VALIDITY as _, Written as _, apply_extent as _,
};

methods! { towline_checkpoints::Bucket: download, open, upload }
methods! { towline_checkpoints::ContentHasher: add_file, finish }
methods! { towline_checkpoints::Error: is_local_damage }
methods! { towline_checkpoints::Incoming: finish, offset, write }
methods! { towline_checkpoints::Progress: add_done, add_total, cancel, get, is_cancelled }
methods! {
    towline_checkpoints::Store:
    changes, collect, contents, has_lineage, hash_part, missing, needed, open, open_object, pin,
    read_part, receive, used_bytes, verify, write_part
}
