//! The folder on this machine: its listing, and the rules that decide which of its paths sync.

pub(crate) mod dependencies;
pub(crate) mod exposed;
pub(crate) mod grafts;
pub(crate) mod layout;
pub(crate) mod other_repositories;
pub(crate) mod polling;
pub(crate) mod uploadable;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{Listing, Root, content_of, read_index};
use towline_filesync::{ContentId, Stamp, TreePath, guard};

use self::exposed::Exposed;
use self::layout::Layout;
use self::polling::{Moment, Polling};
use crate::error::SyncError;
use crate::target::SyncTarget;

/// A function that returns the current file rules. Nothing syncs while it fails.
pub type RestrictionSource = Arc<
    dyn Fn() -> Pin<Box<dyn Future<Output = anyhow::Result<Restrictions>> + Send>> + Send + Sync,
>;

/// The local side of a synced tree.
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    pub(crate) root: Root,
    /// The folder may be inside another synced one, where a sandbox can replace it with a symlink.
    is_volume: bool,
    pub(crate) listing: Listing,
    /// The listing was already refreshed for the next round.
    pub(crate) is_scanned: bool,
    pub(crate) polling: Polling,
    pub(crate) git: Layout,
    pub(crate) restriction_source: Option<RestrictionSource>,
    pub(crate) exposed: Exposed,
    /// The stamp of `.towignore` when it last differed from its base.
    pub(crate) towignore_stamp: Option<Option<Stamp>>,
}

impl Folder {
    pub(crate) fn open(target: &SyncTarget) -> Result<Self, SyncError> {
        // The policy is not known yet. Each scan opens the folder again, with its rules.
        let mut git = Layout::new(target);
        let root =
            open_root(&target.folder, target.is_volume(), &mut git, &Restrictions::default())?;

        Ok(Self {
            path: target.folder.clone(),
            root,
            is_volume: target.is_volume(),
            listing: Listing::default(),
            is_scanned: false,
            polling: Polling::new(Moment::now()),
            git,
            restriction_source: None,
            exposed: Exposed::default(),
            towignore_stamp: None,
        })
    }

    /// Opens the folder again, because it may have been replaced, and returns the earlier root. A
    /// missing folder is an error, not an empty one.
    pub(crate) fn reopen(&mut self, rules: &Restrictions) -> Result<Root, SyncError> {
        let root = open_root(&self.path, self.is_volume, &mut self.git, rules)?;
        Ok(std::mem::replace(&mut self.root, root))
    }

    /// Makes the next scan classify every path again.
    pub(crate) fn forget_listing(&mut self) {
        self.listing.clear();
        self.is_scanned = false;
    }
}

fn open_root(
    folder: &Path,
    is_volume: bool,
    git: &mut Layout,
    rules: &Restrictions,
) -> Result<Root, SyncError> {
    let opened = if is_volume { Root::open_canonical(folder) } else { Root::open(folder) };
    let mut root =
        opened.map_err(SyncError::local(format!("open the folder `{}`", folder.display())))?;
    git.grafts
        .attach(&mut root, rules)
        .map_err(SyncError::local("open the folder's repository"))?;
    Ok(root)
}

/// Hashes a local file, or the staged content of a git index; `None` if it is unreadable.
pub(crate) fn content_id(root: &Root, path: &TreePath) -> Option<ContentId> {
    if guard::goes_up_only(path)
        && let Some(index) = read_index(root, path)
    {
        return Some(index.staged());
    }
    content_of(root, path).ok().flatten()
}
