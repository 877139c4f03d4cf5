//! The paths that `towline_images` exported in release 476c286.

use towline_images::digest::{BadDigest as _, Digest as _};
use towline_images::error::ImageError as _;
use towline_images::fixture::{
    Compression as _, Layer as _, Layout as _, archive_of as _, gzip as _, zstd as _,
};
use towline_images::fuzzing::{
    docker_manifest as _, fuse_request as _, layer_archive as _, layer_stream as _,
    local_manifest as _, oci_document as _, registry_answer as _,
};
use towline_images::limits::{
    BLOBS_MAX as _, DOCUMENT_MAX as _, ENTRIES_MAX as _, EXTENSION_MAX as _, IMAGE_BYTES_MAX as _,
    LAYER_DISKS_MAX as _, LAYERS_MAX as _, NAME_MAX as _, PATH_MAX as _, RATIO_FLOOR as _,
    RATIO_MAX as _, SPACE_LEFT_MIB as _, XATTR_VALUE_MAX as _, XATTRS_MAX as _,
};
use towline_images::local::manifest::{
    BadManifest as _, DEPTH_MAX as _, ENTRIES_MAX as _, Entry as _, Identity as _, Kind as _,
    Manifest as _,
};
use towline_images::local::rules::{
    Allowed as _, CONTENT_CHECKED as _, CONTENT_CHECKED_MAX as _, DENY as _, Denied as _,
    EMPTY_FILES as _, EMPTY_FOLDERS as _, HOME as _, SYMLINKS as _, SYSTEM as _,
};
use towline_images::local::{
    Ahead as _, BLOCK as _, Built as _, Kept as _, LocalError as _, Manifest as _, Part as _,
    ProjectKept as _, READ_MAX as _, Server as _, Summary as _, WalkError as _, build as _,
    open as _, serve as _, unpack as _,
};
use towline_images::registry::{
    Credentials as _, Pace as _, Private as _, PullError as _, PullRequest as _, Puller as _,
    PushError as _, PushRequest as _, Pushed as _, Pusher as _,
};
use towline_images::save::{
    Allowed as _, Compression as _, Save as _, SaveError as _, SaveRequest as _, SavedImage as _,
    Settings as _, Times as _,
};
use towline_images::secrets::{
    FINDINGS_MAX as _, FileScan as _, Finding as _, Rule as _, rules as _, scan_text as _,
};
use towline_images::{
    Collected as _, Digest as _, ImageConfig as _, ImageError as _, Imported as _, OnProgress as _,
    Prepared as _, Progress as _, Store as _, StoredImage as _, collect as _, export as _,
    import as _, import_layout as _, prepare as _,
};

methods! { towline_images::Digest: from_hex, hex, of }
methods! { towline_images::Store: has_image, list, open }
methods! { towline_images::digest::Digest: from_hex, hex, of }
methods! { towline_images::fixture::Layer: finish, new }
methods! { towline_images::fixture::Layout: archive, files, new }
methods! { towline_images::local::Ahead: new }
methods! { towline_images::local::Kept: new, of_project }
methods! { towline_images::local::ProjectKept: get, known, knows, path, put, put_as }
methods! {
    towline_images::local::Server:
    block_len, failed, handle, lend, manifest, name_of, new, part, take_messages, without_files
}
methods! {
    towline_images::local::manifest::Manifest:
    bytes, child, count, digest, entry, find, name, path, target
}
methods! { towline_images::registry::Puller: pull }
methods! { towline_images::registry::Pusher: push }
methods! { towline_images::save::Save: begin, data, entry, finish, hole }
methods! { towline_images::secrets::FileScan: data, finish, new, zeros }
