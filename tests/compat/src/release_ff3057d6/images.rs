//! The paths that release ff3057d6 added to `towline_images`.

use towline_images::artifact::{
    Descriptor as _, INDEX as _, MANIFEST as _, Writer as _, export as _, has as _, import as _,
    open as _, read as _,
};
use towline_images::distribution::{
    Distribution as _, Package as _, UnsupportedArchitecture as _, check_architecture as _,
};
use towline_images::local::rules::{INSTALLATION as _, LINKED_PROGRAMS as _};
use towline_images::local::{
    BlockCache as _, Prefetcher as _, ProjectCache as _, ReadRange as _, Reusable as _,
};
use towline_images::referrers::{
    REFERRERS_MAX as _, Signed as _, add_bundle as _, created as _, label as _, list as _,
    read as _, write_index as _,
};
use towline_images::registry::{PrivateRegistries as _, PulledReferrers as _, RetryPolicy as _};
use towline_images::rootfs::{
    Content as _, ContentReader as _, Entry as _, Files as _, Image as _, Kind as _, Layer as _,
    Layout as _, WrittenLayer as _, oci_layer as _,
};
use towline_images::secrets::redact_arguments as _;
use towline_images::{export_with_referrers as _, import_with_referrers as _, link_layout as _};

methods! { towline_images::Store: for_tenant, origin, set_origin }
methods! { towline_images::artifact::Writer: add, finish, new }
methods! { towline_images::distribution::Distribution: advice, install_command, of_host, parse }
methods! { towline_images::local::Kept: for_project }
methods! { towline_images::local::Part: answer, blocks, reply }
methods! { towline_images::local::ProjectKept: contains_key, get_by_key, put_with_key }
methods! { towline_images::local::Reusable: build, validate }
methods! {
    towline_images::local::Server:
    block_key, error_reply, export_block, read_range, with_cutoff
}
methods! { towline_images::registry::Puller: inspect, pull_with_referrers }
methods! { towline_images::registry::Pusher: push_with_chunk_size, push_with_referrers }
methods! { towline_images::rootfs::Content: has_same_bytes, head, reader, size }
methods! { towline_images::rootfs::Entry: content, is_directory, new }
methods! { towline_images::rootfs::Files: beneath, bytes, get, insert, iter, locate, of, remove }
methods! { towline_images::rootfs::Layer: files }
methods! { towline_images::rootfs::Layout: image, new, replace_image, unpack, write_layer }
