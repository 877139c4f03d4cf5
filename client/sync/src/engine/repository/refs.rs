//! The values of refs: how loose and packed files store them, and their three-way merge.
//!
//! Pure. A linked worktree's own refs are named with its prefix, as in `worktrees/fix/HEAD`.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::TreePath;

use super::snapshot::{File, Role, Snapshot, Versions, in_checkout, split_checkout};

/// The namespace that keeps the sandbox's commit of each conflict reachable.
const CONFLICTS: &[u8] = b"refs/tow/conflicts/";

/// The number of symbolic refs that git follows.
const SYMBOLIC_DEPTH_MAX: usize = 5;

pub(super) const STASH: &[u8] = b"refs/stash";

/// Each ref's value: an object id in hexadecimal, or `ref: NAME`.
pub(super) type Refs = BTreeMap<Vec<u8>, Vec<u8>>;

/// New values of refs. `None` deletes one.
pub(super) type Updates = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

pub(super) fn is_object_id(value: &[u8]) -> bool {
    matches!(value.len(), 40 | 64) && value.iter().all(u8::is_ascii_hexdigit)
}

/// Returns whether this is a well-formed name below `refs/`, as in git-check-ref-format(1).
pub(super) fn is_ref_name(name: &[u8]) -> bool {
    name.starts_with(b"refs/")
        && name.iter().all(|byte| *byte > b' ' && !b"\x7f~^:?*[\\".contains(byte))
        && name
            .split(|byte| *byte == b'/')
            .all(|part| !part.is_empty() && !part.starts_with(b".") && !part.ends_with(b".lock"))
        && !name.ends_with(b".")
        && !name.windows(2).any(|pair| pair == b".." || pair == b"@{")
}

/// Returns whether git could have written this as a loose ref or as `packed-refs`.
pub(super) fn is_well_formed(role: Role, bytes: &[u8]) -> bool {
    let value = bytes.trim_ascii();
    if role == Role::LooseRef {
        return is_object_id(value) || value.strip_prefix(b"ref: ").is_some_and(is_ref_name);
    }
    bytes.is_empty()
        || bytes.ends_with(b"\n") && value.split(|byte| *byte == b'\n').all(is_packed_line)
}

/// Returns whether a line of `packed-refs` is its header, a peeled tag or a ref.
fn is_packed_line(line: &[u8]) -> bool {
    line.starts_with(b"# pack-refs with:")
        || line.strip_prefix(b"^").is_some_and(is_object_id)
        || packed_ref(line).is_some()
}

/// Parses a line of `packed-refs` into a name and an id.
fn packed_ref(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let (id, name) = line.split_at(line.iter().position(|byte| *byte == b' ')?);
    if is_object_id(id) && name.starts_with(b" refs/") { Some((&name[1..], id)) } else { None }
}

fn read_packed(snapshot: &Snapshot) -> Refs {
    let bytes = snapshot.get(b"", "packed-refs").map_or(&[][..], |file| &file.bytes);
    let packed = bytes.split(|byte| *byte == b'\n').filter_map(packed_ref);
    packed.map(|(name, id)| (name.to_vec(), id.to_vec())).collect()
}

/// Reads the loose and packed refs.
pub(super) fn read(snapshot: &Snapshot) -> Refs {
    let mut refs = read_packed(snapshot);
    for (path, file) in snapshot.files(Role::LooseRef) {
        refs.insert(path.as_bytes().to_vec(), file.bytes.trim_ascii().to_vec());
    }
    refs
}

/// Stores updates in a snapshot. A ref is written as a loose file only if the sandbox has that file,
/// because only then have the guards checked its path. Any other ref goes into `packed-refs`.
pub(super) fn write(snapshot: &mut Snapshot, updates: &Updates, guest: &Snapshot) {
    let before = read_packed(snapshot);
    let mut packed = before.clone();
    let mut loose = Vec::new();
    for (name, value) in updates {
        let path = TreePath::from_bytes(name).ok();
        let remote = path.as_ref().and_then(|path| guest.0.get(path));
        let remote = remote.filter(|file| Some(file.bytes.trim_ascii()) == value.as_deref());
        if let Some(path) = &path {
            snapshot.set(path, None);
        }
        if let (Some(path), Some(file)) = (path, remote) {
            loose.push((path, file));
        } else if let Some(id) = value {
            packed.insert(name.clone(), id.clone());
        } else {
            packed.remove(name);
        }
    }

    // Loose refs are written after all removals, which may have freed their names.
    for (path, file) in loose {
        snapshot.set(&path, Some(file.clone()));
    }

    if packed != before
        && let Some(path) = in_checkout(b"", "packed-refs")
    {
        let mut bytes = b"# pack-refs with: sorted \n".to_vec();
        for (name, id) in &packed {
            bytes.extend([&id[..], b" ", name, b"\n"].concat());
        }
        snapshot.set(&path, Some(File::new(bytes)));
    }
}

/// Returns the commit that a checkout's HEAD points to; `None` on a branch without commits.
pub(super) fn head_commit<'a>(refs: &'a Refs, prefix: &[u8]) -> Option<&'a [u8]> {
    resolve(refs, &[prefix, b"HEAD"].concat())
}

/// Returns the object that a ref points to, directly or through symbolic refs.
pub(super) fn resolve<'a>(refs: &'a Refs, name: &[u8]) -> Option<&'a [u8]> {
    let first = refs.get(name);
    let chain = std::iter::successors(first, |value| refs.get(value.strip_prefix(b"ref: ")?));
    chain.take(SYMBOLIC_DEPTH_MAX).map(Vec::as_slice).find(|value| is_object_id(value))
}

/// Returns whether a ref is HEAD, a branch, a tag or the like, and not a note that git keeps about
/// its last command, such as `ORIG_HEAD`.
pub(super) fn is_permanent(name: &[u8]) -> bool {
    let (_, inside) = split_checkout(name);
    inside == b"HEAD" || inside.starts_with(b"refs/")
}

/// A ref that both sides moved. The laptop's value stays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) name: Vec<u8>,
    /// The sandbox's value.
    pub(super) value: Vec<u8>,
    /// The new ref that keeps that value reachable, unless the value is symbolic.
    pub(super) kept_as: Option<Vec<u8>>,
}

/// The changes that bring the sandbox's refs to the laptop.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Merged {
    pub(super) updates: Updates,
    pub(super) conflicts: Vec<Conflict>,
}

impl Merged {
    /// Returns the refs after the updates.
    pub(super) fn applied_to(&self, laptop: &Refs) -> Refs {
        let mut refs = laptop.clone();
        for (name, value) in &self.updates {
            match value {
                Some(value) => refs.insert(name.clone(), value.clone()),
                None => refs.remove(name),
            };
        }
        refs
    }

    /// Adds a ref for a value that the sandbox's ref cannot keep, unless it is symbolic. Returns its name.
    pub(super) fn keep_reachable(&mut self, name: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        if !is_object_id(value) {
            return None;
        }
        let short = name.strip_prefix(b"refs/heads/").or_else(|| name.strip_prefix(b"refs/"));
        let conflict_ref = [CONFLICTS, short.unwrap_or(name), b"-", &value[..8]].concat();
        self.updates.insert(conflict_ref.clone(), Some(value.to_vec()));
        Some(conflict_ref)
    }

    fn add_conflict(&mut self, name: &[u8], value: &[u8]) {
        let kept_as = self.keep_reachable(name, value);
        self.conflicts.push(Conflict { name: name.to_vec(), value: value.to_vec(), kept_as });
    }
}

/// Merges each ref's value. A move wins over a deletion. Two moves are a conflict, unless one
/// contains the other. `is_ancestor` reports whether the second commit contains the first.
pub(super) fn merge(
    refs: &Versions<Refs>,
    mut is_ancestor: impl FnMut(&[u8], &[u8]) -> bool,
) -> Merged {
    let mut merged = Merged::default();
    let names: BTreeSet<&Vec<u8>> = refs.base.keys().chain(refs.guest.keys()).collect();
    for name in names {
        let values = refs.map(|side| side.get(name));
        if !values.is_new_in_guest() {
            continue;
        }

        match (values.laptop, values.guest) {
            (laptop, guest) if laptop == values.base || laptop.is_none() => {
                merged.updates.insert(name.clone(), guest.cloned());
            }
            (Some(laptop), Some(guest)) if is_permanent(name) => {
                if can_fast_forward(laptop, guest, values.base, &mut is_ancestor) {
                    merged.updates.insert(name.clone(), Some(guest.clone()));
                } else if !can_fast_forward(guest, laptop, values.base, &mut is_ancestor) {
                    merged.add_conflict(name, guest);
                }
            }
            _ => {}
        }
    }

    keep_checked_out_branches(refs, &mut merged);
    reject_nested_names(&refs.laptop, &mut merged);
    merged
}

/// Returns whether a ref that both sides moved can go from one side's `older` to the other's `newer`.
///
/// It cannot if `older` is also an ancestor of the base. That side then moved the ref back on purpose,
/// and a fast-forward would undo that.
fn can_fast_forward(
    older: &[u8],
    newer: &[u8],
    base: Option<&Vec<u8>>,
    is_ancestor: &mut impl FnMut(&[u8], &[u8]) -> bool,
) -> bool {
    is_object_id(older)
        && is_object_id(newer)
        && is_ancestor(older, newer)
        && !base.is_some_and(|base| is_object_id(base) && is_ancestor(older, base))
}

/// Merges the refs of a sandbox that may be older than the laptop. No ref of the laptop moves. A value
/// that was never synced becomes a new ref, or a conflict unless the laptop's ref contains it.
pub(super) fn merge_restored(
    refs: &Versions<Refs>,
    mut is_ancestor: impl FnMut(&[u8], &[u8]) -> bool,
) -> Merged {
    let mut merged = Merged::default();
    for (name, value) in &refs.guest {
        let is_new = refs.map(|side| side.get(name)).is_new_in_guest();
        if !is_new || !is_permanent(name) || !is_object_id(value) {
            continue;
        }

        let (prefix, inside) = split_checkout(name);
        let laptop_value = if inside == b"HEAD" {
            head_commit(&refs.laptop, prefix)
        } else {
            refs.laptop.get(name).map(Vec::as_slice)
        };

        // Creating a branch that a symbolic ref already names would move that ref too.
        let symbolic = [b"ref: ", &name[..]].concat();
        let is_free = laptop_value.is_none()
            && name.starts_with(b"refs/")
            && name != STASH
            && !refs.laptop.values().any(|other| *other == symbolic);
        if is_free {
            merged.updates.insert(name.clone(), Some(value.clone()));
        } else if !laptop_value
            .is_some_and(|commit| is_object_id(commit) && is_ancestor(value, commit))
        {
            merged.add_conflict(name, value);
        }
    }

    reject_nested_names(&refs.laptop, &mut merged);
    merged
}

/// Keeps a branch that one side deleted while the other switched to it.
fn keep_checked_out_branches(refs: &Versions<Refs>, merged: &mut Merged) {
    let result = merged.applied_to(&refs.laptop);
    for (head, value) in result.iter().filter(|(name, _)| split_checkout(name).1 == b"HEAD") {
        let Some(branch) = value.strip_prefix(b"ref: ") else { continue };
        let mut switched_sides = [&refs.laptop, &refs.guest]
            .into_iter()
            .filter(|side| side.get(head) == Some(value) && refs.base.get(head) != Some(value));
        if !result.contains_key(branch)
            && let Some(commit) = switched_sides.find_map(|side| side.get(branch))
        {
            merged.updates.remove(branch);
            if !refs.laptop.contains_key(branch) {
                merged.updates.insert(branch.to_vec(), Some(commit.clone()));
            }
        }
    }
}

/// Turns the sandbox's `a` into a conflict if the laptop has `a/b`, and the reverse. Git cannot
/// store both.
pub(super) fn reject_nested_names(laptop: &Refs, merged: &mut Merged) {
    let result = merged.applied_to(laptop);
    for (name, value) in result.iter().filter(|(name, _)| !laptop.contains_key(*name)) {
        let directory = [&name[..], b"/"].concat();
        let next = result.range(directory.clone()..).next();
        let mut parents = (0..name.len()).filter(|at| name[*at] == b'/').map(|at| &name[..at]);
        if next.is_some_and(|(other, _)| other.starts_with(&directory))
            || parents.any(|parent| result.contains_key(parent))
        {
            merged.updates.remove(name);
            merged.add_conflict(name, value);
        }
    }
}

/// Merges two reflogs: entries that either side dropped are gone, and the laptop's new entries come
/// last. Each entry's old id is set to the id before it, as `git stash drop` does.
pub(super) fn merge_logs(logs: Versions<&[u8]>) -> Vec<u8> {
    // Entries are compared without their first field, the old id, which `git stash drop` rewrites.
    let entries = logs.map(|log| {
        let lines = log.split(|byte| *byte == b'\n');
        let without_old_ids =
            lines.filter_map(|line| Some(&line[line.iter().position(|byte| *byte == b' ')? + 1..]));
        without_old_ids.collect::<Vec<&[u8]>>()
    });

    let known = entries.map(|entries| entries.iter().copied().collect::<BTreeSet<&[u8]>>());
    let common = entries
        .laptop
        .iter()
        .filter(|entry| known.base.contains(*entry) && known.guest.contains(*entry));
    let from_guest = entries
        .guest
        .iter()
        .filter(|entry| !known.base.contains(*entry) && !known.laptop.contains(*entry));
    let from_laptop = entries.laptop.iter().filter(|entry| !known.base.contains(*entry));

    let mut merged = Vec::new();
    let mut previous = None;
    for entry in common.chain(from_guest).chain(from_laptop) {
        let id = entry.split(|byte| *byte == b' ').next().unwrap_or_default();
        let old = previous.replace(id.to_vec()).unwrap_or_else(|| vec![b'0'; id.len()]);
        merged.extend([&old[..], b" ", entry, b"\n"].concat());
    }
    merged
}

/// Returns the id and the message of each entry of a reflog, oldest first.
pub(super) fn log_entries(log: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    log.split(|byte| *byte == b'\n').filter_map(|line| {
        let id = line.split(|byte| *byte == b' ').nth(1).filter(|id| is_object_id(id))?;
        Some((id, line.splitn(2, |byte| *byte == b'\t').nth(1).unwrap_or_default()))
    })
}
