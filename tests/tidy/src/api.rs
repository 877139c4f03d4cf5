//! Compares what the crates export with what the releases exported.
//!
//! `tests/compat` lists the released paths, and its build proves that they still resolve. Only the
//! SDK and the protocol may export more as public API. Any other crate marks a new item as internal:
//!
//! ```ignore
//! /// Returns the node's name.
//! #[doc(hidden)] // internal
//! pub fn name(&self) -> &str
//! ```

mod exports;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

pub use self::exports::{Export, Exports, MARK};
use crate::imports::read_sources;

/// The crates whose new items are public API.
pub const STABLE: [&str; 2] = ["towline_proto", "towline_sdk"];

/// Returns the paths that the sources in `dir` import or name in a list of methods.
pub fn released(dir: &Path) -> Result<BTreeSet<String>> {
    let mut paths = BTreeSet::new();
    for (file, text) in read_sources(dir)? {
        let parsed = syn::parse_file(&text).with_context(|| format!("parsing {file}"))?;
        paths.extend(imported_paths(&parsed.items));
    }
    Ok(paths)
}

/// Returns the paths that items import, or name in a list of methods.
pub(crate) fn imported_paths(items: &[syn::Item]) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    collect(items, &mut paths);
    paths
}

fn collect(items: &[syn::Item], paths: &mut BTreeSet<String>) {
    for item in items {
        match item {
            syn::Item::Use(import) => {
                let leaves = exports::leaves(&import.tree, Vec::new());
                paths.extend(leaves.iter().map(|leaf| leaf.path.join("::")));
            }
            syn::Item::Mod(module) => {
                module.content.iter().for_each(|(_, items)| collect(items, paths));
            }
            syn::Item::Macro(list) if list.ident.is_none() => {
                let text = list.mac.tokens.to_string().replace(char::is_whitespace, "");
                let Some((owner, methods)) = text.rsplit_once(':') else { continue };
                let owner = owner.split('<').next().unwrap_or(owner);
                paths.extend(methods.split(',').map(|method| format!("{owner}::{method}")));
            }
            _ => {}
        }
    }
}

/// Returns the exports that are neither released nor marked as internal.
pub fn unmarked<'a>(exports: &'a Exports, released: &BTreeSet<String>) -> Vec<&'a Export> {
    // A released type can have several paths, and the lists name its methods by only one of them.
    let released_methods: BTreeSet<&str> = exports
        .all
        .iter()
        .filter(|export| export.is_method && released.contains(&export.path))
        .map(|method| method.definition.as_str())
        .collect();

    let mut unmarked = Vec::new();
    for export in &exports.all {
        let is_released = released.contains(&export.path)
            || released_methods.contains(export.definition.as_str());
        if !is_released && !export.is_module && !export.is_internal {
            unmarked.push(export);
        }
    }
    unmarked
}
