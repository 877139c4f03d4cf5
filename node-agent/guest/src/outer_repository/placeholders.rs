//! Empty directories in place of the `.git` of the client's other worktrees.
//!
//! The sandbox has their metadata, but not their files. Without a placeholder, git would list them as
//! prunable, and `git gc` would in time forget them and the objects that only they need.

use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, OFlags};
use towline_filesync::TreePath;
use towline_filesync::tree::{Root, read_small};

use super::{MOUNTED, Mounter, STORE, as_path};
use crate::{root, volumes};

/// The directory in the store that has a symlink to each placeholder, named after its worktree.
const LINKS: &str = "placeholders.v1";

/// Size limit of a `gitdir` file.
const GITDIR_BYTES_MAX: usize = 4096;

impl Mounter {
    /// Creates, moves or removes a placeholder if the client has just changed a worktree's `gitdir` file.
    pub(crate) fn follow_worktree(&self, tree: &Root, changed: &TreePath) -> io::Result<()> {
        let inner = changed.as_bytes().strip_prefix(b".git/worktrees/");
        let Some(name) = inner.and_then(|inner| inner.strip_suffix(b"/gitdir")) else {
            return Ok(());
        };
        let common = MOUNTED.lock().clone().unwrap_or_default().common_directory;
        if common.is_empty() || name.contains(&b'/') {
            return Ok(());
        }

        let link = links().join(as_path(name));
        if let Ok(earlier) = fs::read_link(&link) {
            // These fail if the workload has put files there, which then stay.
            let _ = earlier.ancestors().take(2).try_for_each(remove_directory);
            fs::remove_file(&link)?;
        }

        let Ok(Some(text)) = read_small(tree, changed, GITDIR_BYTES_MAX) else { return Ok(()) };
        let mut dot_git = as_path(&common).join("worktrees").join(as_path(name));
        for component in as_path(text.trim_ascii_end()).components() {
            if component == Component::ParentDir {
                dot_git.pop();
            } else {
                dot_git.push(component);
            }
        }

        // A worktree in the folder or in a volume gets its real `.git` through sync.
        let mut synced = volumes::mount_points();
        synced.push(self.execs.folder().to_vec());
        let place = dot_git.as_os_str().as_bytes();
        let exists = root::open_beneath(&root::open_root()?, place, OFlags::PATH).is_ok();
        if exists || synced.iter().any(|tree| dot_git.starts_with(as_path(tree))) {
            return Ok(());
        }

        fs::create_dir_all(links())?;
        std::os::unix::fs::symlink(&dot_git, link)?;
        root::make_mount_point(place, &self.owner).map(drop)
    }
}

/// Returns the paths of the placeholders in the sandbox.
pub(super) fn paths() -> impl Iterator<Item = Vec<u8>> {
    let entries = fs::read_dir(links()).into_iter().flatten().flatten();
    entries.filter_map(|link| Some(fs::read_link(link.path()).ok()?.into_os_string().into_vec()))
}

fn links() -> PathBuf {
    Path::new(root::FOLDER).with_file_name(STORE).join(LINKS)
}

/// Removes an empty directory of the sandbox.
fn remove_directory(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
    let parent =
        root::open_beneath(&root::open_root()?, parent.as_os_str().as_bytes(), OFlags::PATH)?;
    Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}
