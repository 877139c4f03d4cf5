//! Lists the files of a folder that a new sandbox would get, without a sandbox.

use std::collections::BTreeMap;
use std::path::Path;

use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{Listing, Root};
use towline_filesync::{Entry, TreePath};

use crate::error::SyncError;
use crate::folder::layout::Layout;
use crate::ledger::withheld::Withheld;
use crate::target::SyncTarget;

/// The paths of a folder, divided by the ignore rules, the secrets filter and a policy's file rules.
#[derive(Debug, Default)]
pub struct Uploadable {
    /// The paths that may enter a sandbox.
    pub entries: BTreeMap<TreePath, Entry>,
    /// The ignored and secret paths, without their descendants.
    pub left_out: Vec<TreePath>,
}

impl Uploadable {
    /// Lists a folder, given by its canonical path. Blocks.
    pub fn list(folder: &Path, rules: Restrictions) -> anyhow::Result<Self> {
        // No sandbox has this id, so no dependency directories are recorded for it.
        let target = SyncTarget::new(folder, &[0])?;
        let root = Root::open_canonical(folder).map_err(listing_error)?;
        let mut listing = Listing::default();
        let mut layout = Layout::new(&target);
        listing.set_restrictions(rules);

        let mut withheld = Withheld::new(target.shared_state());
        let listed = withheld.with_scan(&root, || layout.refresh(&root, &mut listing, &|_| false));
        listed?.map_err(listing_error)?;

        let scan = listing.scan();
        let mut entries = scan.entries.clone();
        let mut left_out: Vec<TreePath> = scan.ignored().chain(scan.secrets()).cloned().collect();

        // Leave out the paths that are listed only because a sandbox has changed git's rules.
        let candidates = entries
            .keys()
            .filter(|path| withheld.was_ignored(path) || withheld.was_committed(path));
        for path in candidates.cloned().collect::<Vec<_>>() {
            let stays_local = !listing.lets_through(&root, &path).map_err(listing_error)?
                && (withheld.was_ignored(&path)
                    || listing.is_excluded_if_untracked(&root, &path).map_err(listing_error)?);
            if stays_local {
                entries.retain(|other, _| *other != path && !other.is_below(&path));
                left_out.push(path);
            }
        }
        Ok(Self { entries, left_out })
    }
}

fn listing_error(error: std::io::Error) -> SyncError {
    SyncError::local("list the folder")(error)
}
