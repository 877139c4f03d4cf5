//! The files of git-annex, in the directory `annex` of a git directory.
//!
//! Pure. Annexed objects sync, and so does the journal of changes that git-annex has yet to commit to
//! its branch. Everything else stays on its side: databases that record inode numbers, an index of the
//! branch, locks, partial transfers and credentials. git-annex rebuilds what it needs of those.

use super::{GIT_DATA, is_hex};
use crate::path::TreePath;

/// The entries of `annex` that sync.
const SYNCED: [&[u8]; 3] = [b"objects", b"journal", b"journal-private"];

/// Entries of `annex` that no git directory has, apart from those with one of [`OWN_ENDINGS`].
const OWN_NAMES: &[&[u8]] = &[
    b"bad",
    b"cidsdb",
    b"creds",
    b"export",
    b"fsck",
    b"ignoredrefs",
    b"keysdb",
    b"keysdb.tmp",
    b"mergedrefs",
    b"misctmp",
    b"othertmp",
    b"reposize",
    b"restage.log",
    b"restage.old",
    b"sentinal",
    b"smudge.log",
    b"ssh",
    b"tmp",
    b"transfer",
];

const OWN_ENDINGS: [&[u8]; 3] = [b".lck", b".cache", b"unused"];

/// The logs of the branch that have the descriptions of repositories, and the times of their checks.
const HARMLESS_LOGS: [&str; 2] = ["uuid.log", "activity.log"];

/// The endings of a key's logs that have its locations, its metadata and the sizes of its chunks.
const HARMLESS_KEY_LOGS: [&str; 3] = [".log", ".log.met", ".log.cnk"];

/// Returns whether a path is one of the files that git-annex keeps for one machine.
pub(crate) fn is_machine_state(path: &TreePath) -> bool {
    if !path.components().any(|name| name == b"annex") {
        return false;
    }
    let names: Vec<&[u8]> = path.components().collect();
    let Some(dot_git) = names.iter().rposition(|name| *name == b".git") else { return false };

    match &names[dot_git + 1..] {
        [b"annex", entry, ..] => !SYNCED.contains(entry),
        // A submodule's name may itself end in `annex`, so only unambiguous entries count there.
        [b"modules", _, inside @ ..] => inside
            .windows(2)
            .take_while(|pair| !GIT_DATA.iter().any(|data| data.as_bytes() == pair[0]))
            .any(|pair| pair[0] == b"annex" && is_own_entry(pair[1])),
        _ => false,
    }
}

fn is_own_entry(name: &[u8]) -> bool {
    OWN_NAMES.contains(&name) || OWN_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Returns whether git-annex reads a path only as data. `inside` has the folded names below `annex`.
pub(super) fn is_data(inside: &[String]) -> bool {
    let names: Vec<&str> = inside.iter().map(String::as_str).collect();
    match &names[..] {
        [] | ["journal" | "journal-private"] => true,
        ["objects", object @ ..] => leads_to_object(object),
        // The journal writes a path of the branch with `_` in place of `/`.
        ["journal" | "journal-private", log] => is_harmless_log(&log.replacen('_', "/", 2)),
        _ => false,
    }
}

/// Returns whether these names are `HASH/HASH/KEY/KEY` or a beginning of it. With a tuned repository's
/// single level of hashes, the keys come earlier.
fn leads_to_object(names: &[&str]) -> bool {
    let hashes = names.iter().take(2).take_while(|name| is_hash_directory(name)).count();
    let keys = &names[hashes..];
    keys.len() <= 2 && keys.iter().all(|name| is_key(name))
}

fn is_hash_directory(name: &str) -> bool {
    matches!(name.len(), 2 | 3) && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Returns whether a name has the form `BACKEND[-FIELD]...--NAME`.
fn is_key(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic()) && name.contains("--")
}

/// Returns whether a path is the content of an annexed file, which never changes once it is written.
pub(crate) fn is_object(path: &TreePath) -> bool {
    let name = path.name();
    path.parent().is_some_and(|directory| directory.name() == name)
        && path.components().any(|name| name == b".git")
        && String::from_utf8_lossy(path.as_bytes()).contains("/annex/objects/")
        && is_key(&String::from_utf8_lossy(name))
}

/// Returns whether a symlink's target is an annexed object, as git-annex writes it.
pub(super) fn is_link_to_object(target: &[u8]) -> bool {
    let target = String::from_utf8_lossy(target);
    let Some(object) = target.trim_start_matches("../").strip_prefix(".git/annex/objects/") else {
        return false;
    };

    let names: Vec<&str> = object.split('/').collect();
    leads_to_object(&names)
        && matches!(names[..], [.., directory, file] if directory == file && is_key(file))
}

/// Returns whether a file of the branch `git-annex` only describes content. The others configure
/// special remotes, list URLs, or decide where content is sent and when it may be dropped.
pub fn is_harmless_log(path: &str) -> bool {
    let Some((hashes, name)) = path.rsplit_once('/') else { return HARMLESS_LOGS.contains(&path) };

    // Such a key is an address, or names the program of an external backend.
    let lowercase = name.to_ascii_lowercase();
    let is_active = ["url-", "vurl-", "x"].iter().any(|start| lowercase.starts_with(start));

    hashes.split('/').all(|hash| hash.len() == 3 && is_hex(hash))
        && is_key(name)
        && !is_active
        && HARMLESS_KEY_LOGS.iter().any(|ending| name.ends_with(ending))
}
