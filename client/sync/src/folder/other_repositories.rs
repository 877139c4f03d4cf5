//! Warnings about repositories of other systems than git that a new sandbox does not get whole.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use towline_filesync::TreePath;
use towline_filesync::guard::vcs::{self, CONTROL_NAMES, Vcs};
use towline_filesync::restrictions::Restrictions;
use towline_sdk::env_vars;

use super::uploadable::Uploadable;
use crate::error::printable;
use crate::git::worktree::read_bounded;

/// Size limit of a file that contains one path.
const POINTER_BYTES_MAX: usize = 4096;

/// Returns a line with the cause and the remedy for each system that works in a folder, but will not
/// work in its sandbox. The folder is given by its canonical path. Blocks.
pub fn repository_warnings(folder: &Path) -> Vec<String> {
    let Some(top) = nearest_top(folder) else { return Vec::new() };

    let mut warnings = Vec::new();
    for (name, vcs) in CONTROL_NAMES.into_iter().filter(|(name, _)| top.join(name).exists()) {
        let obstacle = if top == folder {
            history_elsewhere(vcs, &folder.join(name), folder).or_else(|| exclusion(folder, name))
        } else {
            let top = top.display();
            Some(format!("`{top}/{name}` is outside the folder; run `tow` in `{top}` instead"))
        };

        if let Some(obstacle) = obstacle {
            let warning = format!("{} may not work in the sandbox: {obstacle}", title(vcs));
            warnings.push(printable(&warning));
        }
    }
    warnings
}

/// Returns the top of the working copy, of any system, that a folder is in. A repository of dotfiles in
/// the home directory does not count.
fn nearest_top(folder: &Path) -> Option<&Path> {
    let home = env_vars::get(env_vars::HOME).and_then(|home| fs::canonicalize(home).ok());
    let mut candidates = folder.ancestors().take_while(|above| Some(*above) != home.as_deref());
    candidates.find(|above| {
        above.join(".git").exists()
            || CONTROL_NAMES.iter().any(|(name, _)| above.join(name).exists())
    })
}

/// Describes a control directory that only refers to a history outside the folder.
fn history_elsewhere(vcs: Vcs, control: &Path, folder: &Path) -> Option<String> {
    let remedy = match vcs {
        Vcs::Jujutsu if points_outside(&control.join("repo"), folder) => {
            "use the main workspace, or a clone from `jj git clone --colocate`"
        }
        Vcs::Jujutsu if points_outside(&control.join("repo/store/git_target"), folder) => {
            "use a clone from `jj git clone --colocate`"
        }
        Vcs::Mercurial if points_outside(&control.join("sharedpath"), folder) => {
            "run `hg --config extensions.share= unshare` here"
        }
        Vcs::Sapling if points_outside(&control.join("sharedpath"), folder) => {
            "use a clone from `sl clone`"
        }
        Vcs::Bazaar if !control.join("repository").exists() => {
            "use a branch with its own repository"
        }
        Vcs::Fossil if !has_fossil_repository(folder) => {
            "use a checkout that has its `.fossil` file beside its working files"
        }
        _ => return None,
    };

    let name = control.file_name()?.display();
    Some(format!("`{name}` refers to a repository outside the folder; {remedy}"))
}

/// Returns whether a file contains a path outside the folder. A relative one starts at the file's
/// directory.
fn points_outside(pointer: &Path, folder: &Path) -> bool {
    let text = read_bounded(pointer, POINTER_BYTES_MAX).unwrap_or_default();
    if text.is_empty() {
        return false;
    }

    let directory = pointer.parent().unwrap_or(folder);
    let target = directory.join(OsStr::from_bytes(text.trim_ascii_end()));
    fs::canonicalize(target).is_ok_and(|target| !target.starts_with(folder))
}

fn has_fossil_repository(folder: &Path) -> bool {
    let mut entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().as_bytes().ends_with(b".fossil"))
}

/// Describes the first part of a control directory that is not uploaded.
fn exclusion(folder: &Path, name: &str) -> Option<String> {
    let control = TreePath::from_bytes(name.as_bytes()).ok()?;
    if folder.join(name).is_symlink() {
        return Some(format!("`{name}` is a symbolic link; move its target into its place"));
    }

    // Sync itself reports a folder that cannot be listed.
    let left_out = Uploadable::list(folder, Restrictions::default()).ok()?.left_out;
    let path = left_out.iter().find(|path| **path == control || path.is_below(&control))?;

    if vcs::is_internal_git_store(path) {
        return Some(format!(
            "the repository is not colocated, so `{path}` is not uploaded; run `jj git colocation \
             enable` here, or add the line `!/{path}/` to .towignore"
        ));
    }
    Some(format!(
        "`{path}` is not uploaded; add the lines `!/{name}` and `!/{name}/**` to .towignore"
    ))
}

fn title(vcs: Vcs) -> &'static str {
    match vcs {
        Vcs::Jujutsu => "Jujutsu",
        Vcs::Mercurial => "Mercurial",
        Vcs::Sapling => "Sapling",
        Vcs::Subversion => "Subversion",
        Vcs::Bazaar => "Bazaar",
        Vcs::Pijul => "Pijul",
        Vcs::Darcs => "Darcs",
        Vcs::Fossil => "Fossil",
    }
}
