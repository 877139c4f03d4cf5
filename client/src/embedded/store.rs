//! The embedded node's store of images and guest kernels, which lies in the data directory.
//!
//! Earlier releases kept it in the user's cache directory. The first start moves the images.

use towline_images::relocate::{self, Method};
use towline_sdk::env_vars;

use super::layout::Layout;
use crate::error::Failure;

/// Prepares the store before the node agent starts. Calls `on_step` before any slow work.
pub(super) fn prepare(layout: &Layout, on_step: impl Fn(&str)) -> anyhow::Result<()> {
    let cache = env_vars::cache_dir()?;
    if cache == layout.cache {
        return Ok(());
    }

    let result =
        relocate::move_out_of(&cache, &layout.cache, &layout.node(), Method::LinkOrCopy, on_step);
    result.map_err(|error| {
        let cache = cache.display();
        let store = layout.cache.display();
        let hint = format!(
            "make room there, or set TOWLINE_CACHE={cache} to leave them; nothing was lost"
        );
        let text = format!("could not move the images from `{cache}` to `{store}`");
        Failure::new(text).because(error).hint(hint).into()
    })
}
