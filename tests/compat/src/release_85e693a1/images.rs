//! The paths that release 85e693a1 added to `towline_images`.

use towline_images::evict::{Entry as _, Eviction as _, Kind as _, Part as _, digest_of as _};
use towline_images::registry::{download_artifact as _, download_url as _, system_roots as _};
use towline_images::{Reclaim as _, check_platform as _, local as _};

methods! { towline_images::Store: leased, mark_used, protect, with_collector }
methods! { towline_images::distribution::UnsupportedArchitecture: ADVICE }
methods! { towline_images::evict::Eviction: begin, delete, entries, is_protected, parts }
