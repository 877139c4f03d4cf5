//! The control directories of version control systems other than git, such as `.jj` and `.hg`.
//!
//! Pure. They sync as files. For Jujutsu and Mercurial, everything is guarded except known data. For
//! the other systems, the known settings are guarded.

use super::{guarded_in_git, is_hex};
use crate::names::folds_to;
use crate::path::TreePath;

/// The entries of `.hg` that Mercurial reads only as data. `histedit-state` is not among them,
/// because Mercurial may load it as a Python pickle.
const MERCURIAL_DATA: &[&str] = &[
    "00changelog.i",
    "bisect.state",
    "bookmarks",
    "bookmarks.current",
    "branch",
    "graftstate",
    "histedit-last-edit.txt",
    "largefiles",
    "last-message.txt",
    "localtags",
    "logexchange",
    "merge",
    "namejournal",
    "patches",
    "rebasestate",
    "record-backups",
    "shelve-backup",
    "shelved",
    "shelvedstate",
    "store",
    "strip-backup",
    "topic",
    "updatestate",
];

/// A version control system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vcs {
    /// `jj`.
    Jujutsu,
    /// `hg`.
    Mercurial,
    /// `sl`.
    Sapling,
    /// `svn`.
    Subversion,
    /// `bzr`, and its successor `brz`.
    Bazaar,
    /// `pijul`.
    Pijul,
    /// `darcs`.
    Darcs,
    /// `fossil`, which has a database in place of a control directory.
    Fossil,
}

/// The names of the control directories.
pub const CONTROL_NAMES: [(&str, Vcs); 9] = [
    (".jj", Vcs::Jujutsu),
    (".hg", Vcs::Mercurial),
    (".sl", Vcs::Sapling),
    (".svn", Vcs::Subversion),
    (".bzr", Vcs::Bazaar),
    (".pijul", Vcs::Pijul),
    ("_darcs", Vcs::Darcs),
    (".fslckout", Vcs::Fossil),
    ("_FOSSIL_", Vcs::Fossil),
];

impl Vcs {
    /// Returns the system whose control directory has exactly this name.
    pub fn named(name: &[u8]) -> Option<Self> {
        CONTROL_NAMES.iter().find(|(control, _)| control.as_bytes() == name).map(|(_, vcs)| *vcs)
    }

    /// Like [`Self::named`], for any spelling of a folded name.
    pub(super) fn folded(name: &str) -> Option<Self> {
        let mut controls = CONTROL_NAMES.iter();
        let (_, vcs) =
            controls.find(|(control, _)| folds_to(name.as_bytes(), control.as_bytes()))?;
        Some(*vcs)
    }

    /// Returns whether a path could make the system run a program, contact a host or use another
    /// repository. `inside` has the folded names below the control directory.
    pub(super) fn guards(self, inside: &[String]) -> bool {
        let names: Vec<&str> = inside.iter().map(String::as_str).collect();
        match (self, &names[..]) {
            // A working copy has no settings.
            (Self::Subversion, _) => false,
            // A new repository is useless without its settings, so it waits as a whole.
            (_, []) => true,
            (Self::Jujutsu, ["repo", "store", "git", _, ..]) => {
                guarded_in_git(&inside[3..]).is_some()
            }
            (Self::Jujutsu, names) => !is_jujutsu_data(names),
            (Self::Mercurial, names) => !is_mercurial_data(names),
            (Self::Sapling, ["store", "git", _, ..]) => guarded_in_git(&inside[2..]).is_some(),
            (Self::Sapling, [name] | ["store", name]) => {
                name.starts_with("config")
                    || name.starts_with("hgrc")
                    || name.ends_with(".backupfiles")
                    || matches!(*name, "sharedpath" | "requires" | "gitdir" | "histedit-state")
            }
            (Self::Bazaar, [name] | ["branch", name]) => {
                name.ends_with(".conf") || matches!(*name, "location" | "parent" | "bound")
            }
            (Self::Pijul, [name]) => name.starts_with("config"),
            (Self::Darcs, ["prefs", ..]) => true,
            _ => false,
        }
    }
}

/// Returns the outermost control directory that a path is, or is in.
pub fn control_directory(path: &TreePath) -> Option<(Vcs, TreePath)> {
    let (vcs, inside) = split(path)?;
    let names: Vec<&[u8]> = path.components().take(path.depth() - inside.len()).collect();
    Some((vcs, TreePath::from_components(&names).ok()?))
}

/// Returns the system of a path's outermost control directory, and the names below that directory.
pub fn split(path: &TreePath) -> Option<(Vcs, Vec<&[u8]>)> {
    let mut names = path.components();
    let vcs = names.find_map(Vcs::named)?;
    Some((vcs, names.collect()))
}

/// Returns whether a path is below a control directory.
pub(crate) fn is_inside(path: &TreePath) -> bool {
    split(path).is_some_and(|(_, inside)| !inside.is_empty())
}

/// Returns whether a path is the git directory of a Jujutsu repository that is not colocated.
pub fn is_internal_git_store(path: &TreePath) -> bool {
    path.name() == b"git"
        && split(path).is_some_and(|(vcs, inside)| {
            vcs == Vcs::Jujutsu && matches!(inside[..], [b"repo", b"store", _])
        })
}

/// Returns whether a file names the newest commits or operations of its repository.
pub(super) fn is_reference(path: &TreePath) -> bool {
    let Some((vcs, inside)) = split(path) else { return false };
    matches!(
        (vcs, &inside[..]),
        (Vcs::Jujutsu, [b"repo", b"op_heads", b"heads", _] | [b"working_copy", _])
            | (Vcs::Jujutsu, [b"repo", b"index", b"op_links", _])
            | (Vcs::Mercurial, [b"store", b"00changelog.i"] | [b"dirstate" | b"bookmarks"])
    )
}

/// Returns whether a path is a lock, a cache or another file that a system keeps for one machine.
pub(crate) fn is_machine_state(path: &TreePath) -> bool {
    let Some((vcs, inside)) = split(path) else { return false };
    match (vcs, &inside[..]) {
        // These select a directory of settings in the user's home.
        (Vcs::Jujutsu, [b"workspace-config-id"] | [b"repo", b"config-id"]) => true,
        (Vcs::Jujutsu, [b"repo", b"store", b"git", .., name]) => name.ends_with(b".lock"),
        (Vcs::Jujutsu, [.., name]) => {
            *name == b"lock" || name.ends_with(b".lock") || name.starts_with(b".tmp")
        }
        (Vcs::Mercurial, [b"cache" | b"wcache", ..]) => true,
        (Vcs::Mercurial | Vcs::Sapling, [name] | [b"store", name]) => is_mercurial_scratch(name),
        _ => false,
    }
}

/// Returns whether a name in `.hg` or its store is that of a lock, a temporary file or a transaction's
/// journal. `hg rollback` and `hg recover` copy the files in a list of backups to any path that it names.
fn is_mercurial_scratch(name: &[u8]) -> bool {
    let starts = ["lock", "wlock", "journal", "tmp", "blackbox.log", "fsmonitor."];
    let endings = [".backupfiles", ".pending", "~"];
    starts.iter().any(|start| name.starts_with(start.as_bytes()))
        || endings.iter().any(|ending| name.ends_with(ending.as_bytes()))
}

fn is_mercurial_data(names: &[&str]) -> bool {
    match names {
        // Requirements make Mercurial load extensions.
        [] | ["store", "requires", ..] => false,
        [name] | ["store", name] if is_mercurial_scratch(name.as_bytes()) => false,
        [name] if name.starts_with("dirstate") || name.starts_with("undo.") => true,
        [name, ..] => MERCURIAL_DATA.contains(name),
    }
}

/// Jujutsu names its data by hashes. `repo` itself is not data, because a file of that name points to
/// another repository.
fn is_jujutsu_data(names: &[&str]) -> bool {
    match names {
        ["working_copy", "checkout" | "tree_state"] => true,
        ["repo", "op_heads", "heads", id]
        | ["repo", "op_store", "operations" | "views", id]
        | ["repo", "store", "extra", id]
        | ["repo", "store", "extra", "heads", id] => is_hex(id),
        ["repo", "index", "segments" | "op_links" | "operations" | "changed_paths", ids @ ..] => {
            ids.iter().all(|id| is_hex(id))
        }
        _ => false,
    }
}
