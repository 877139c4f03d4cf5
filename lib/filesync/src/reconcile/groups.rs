//! Groups: a database and its sidecar files, which are only valid together and so get one decision.
//!
//! Pure. SQLite replays a `-wal` or `-journal` onto any database beside it, and DuckDB a `.wal`, so a
//! mix of two sides' files corrupts the database.

use std::collections::BTreeMap;

use super::Step;
use crate::decide::Side;
use crate::direction::SyncDirection;
use crate::guard::Held;
use crate::path::TreePath;

/// The suffixes that a database's name gets for its sidecar files.
pub const SIDECARS: [&str; 4] = ["-journal", "-shm", "-wal", ".wal"];

/// Most files in a group.
pub const GROUP_MAX: usize = 1 + SIDECARS.len();

fn strip_suffix(name: &[u8]) -> Option<&[u8]> {
    SIDECARS.iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes()))
}

/// Returns the database that a path would be a sidecar file of, judging by its name.
pub fn database_of(path: &TreePath) -> Option<TreePath> {
    let database = strip_suffix(path.as_bytes())?;
    // A sidecar file cannot be a database itself, so that no file is in two groups.
    if strip_suffix(database).is_some() {
        return None;
    }
    TreePath::from_bytes(database).ok()
}

/// Returns the database of the group that a path would be in: its own path unless it is a sidecar
/// file.
pub fn group_of(path: &TreePath) -> TreePath {
    database_of(path).unwrap_or_else(|| path.clone())
}

/// All paths that a database's group can have, the database first.
pub fn members(database: &TreePath) -> impl Iterator<Item = TreePath> {
    let sidecars = SIDECARS.iter().filter_map(|suffix| {
        let path = TreePath::from_bytes(&[database.as_bytes(), suffix.as_bytes()].concat());
        path.ok().filter(|path| database_of(path).is_some())
    });
    std::iter::once(database.clone()).chain(sidecars)
}

/// Returns whether a path is named like a log. A `-shm` file is only an index that SQLite rebuilds.
pub fn is_log(path: &TreePath) -> bool {
    database_of(path).is_some() && !path.name().ends_with(b"-shm")
}

/// Returns the error for a database that cannot be replaced because an unsynced log is next to it.
pub fn unsynced_log(log: &TreePath) -> String {
    format!("the database's log {log} is ignored; open and close the database to merge the log")
}

/// Returns whether a step changes the content or existence of a file.
pub fn is_transfer(step: Step) -> bool {
    source(step).is_some() || step == Step::Conflict
}

/// Returns the side whose change a step carries to the other.
fn source(step: Step) -> Option<Side> {
    match step {
        Step::ToGuest(_) | Step::RemoveGuest => Some(Side::Laptop),
        Step::ToLaptop(_) | Step::RemoveLaptop => Some(Side::Guest),
        _ => None,
    }
}

/// The action to take for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The other side gets this side's files.
    Take(Side),
    /// The guest's files are saved as conflict copies, then replaced by the client's.
    Conflict,
    /// Nothing is transferred.
    Held(Held),
    /// It is not known yet whether a member has changed.
    Compare,
}

/// Decides a group's action from its members' own steps; `None` if none is a transfer. `accepted`
/// is set if the user accepted the group.
pub fn decide(steps: &[Step], accepted: bool) -> Option<Verdict> {
    let held = steps.iter().filter_map(|step| match step {
        Step::Held(held) => Some(*held),
        _ => None,
    });
    Some(match (has_changed(steps, Side::Laptop), has_changed(steps, Side::Guest), held.min()) {
        (false, false, _) => return None,
        _ if steps.contains(&Step::Compare) => Verdict::Compare,
        (true, true, None) => Verdict::Conflict,
        (true, false, None | Some(Held::OneWay(SyncDirection::Up))) => Verdict::Take(Side::Laptop),
        (false, true, None) => Verdict::Take(Side::Guest),
        (false, true, Some(Held::OneWay(SyncDirection::Down))) if accepted => {
            Verdict::Take(Side::Guest)
        }
        (false, true, Some(Held::OneWay(SyncDirection::Down))) => Verdict::Held(Held::OtherHere),
        (_, _, Some(held)) => Verdict::Held(held),
    })
}

/// Returns whether a side has changed any member of a group.
fn has_changed(steps: &[Step], side: Side) -> bool {
    steps.iter().any(|step| *step == Step::Conflict || source(*step) == Some(side))
}

/// Rewrites the members' steps so that the other side ends up with exactly the files of `from`.
/// `mode` returns the mode of a side's file, if it exists.
pub fn mirror(
    from: Side,
    members: &[TreePath],
    mode: impl Fn(Side, &TreePath) -> Option<u32>,
    steps: &mut BTreeMap<TreePath, Step>,
) {
    for path in members {
        let Some(step) = steps.get_mut(path) else { continue };
        let differs = is_transfer(*step) || matches!(step, Step::Held(_));
        if !differs || source(*step) == Some(from) {
            continue;
        }
        *step = match (from, mode(Side::Laptop, path), mode(Side::Guest, path)) {
            (_, None, None) => Step::Forget,
            (Side::Laptop, Some(mode), _) => Step::ToGuest(mode),
            (Side::Laptop, None, _) => Step::RemoveGuest,
            (Side::Guest, _, Some(mode)) => Step::ToLaptop(mode),
            (Side::Guest, _, None) => Step::RemoveLaptop,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> TreePath {
        TreePath::from_bytes(text.as_bytes()).unwrap()
    }

    #[test]
    fn each_path_is_in_one_group() {
        let all: Vec<String> = members(&path("d/a.db")).map(|path| path.to_string()).collect();
        assert_eq!(all, ["d/a.db", "d/a.db-journal", "d/a.db-shm", "d/a.db-wal", "d/a.db.wal"]);
        assert!(all.iter().all(|member| group_of(&path(member)) == path("d/a.db")));
        for alone in ["d/-wal", ".wal", "..wal", "a-wal-wal", "a-walrus"] {
            assert_eq!(database_of(&path(alone)), None, "{alone}");
        }
        assert_eq!(members(&path(&"n".repeat(255))).count(), 1);
    }

    #[test]
    fn verdicts() {
        let up = Step::ToGuest(0o644);
        let down = Step::ToLaptop(0o644);
        let one_way = |way| Step::Held(Held::OneWay(way));
        let cases = [
            (vec![Step::Adopt, Step::Held(Held::Tool)], None),
            (vec![up, Step::RemoveGuest, Step::Adopt], Some(Verdict::Take(Side::Laptop))),
            (vec![down, Step::RemoveLaptop], Some(Verdict::Take(Side::Guest))),
            (vec![up, down], Some(Verdict::Conflict)),
            (vec![Step::RemoveGuest, down], Some(Verdict::Conflict)),
            (vec![Step::Conflict], Some(Verdict::Conflict)),
            (vec![Step::Compare, down], Some(Verdict::Compare)),
            (vec![up, Step::Held(Held::Tool)], Some(Verdict::Held(Held::Tool))),
            (vec![up, one_way(SyncDirection::Up)], Some(Verdict::Take(Side::Laptop))),
            (
                vec![one_way(SyncDirection::Up), down],
                Some(Verdict::Held(Held::OneWay(SyncDirection::Up))),
            ),
            (vec![one_way(SyncDirection::Down), down], Some(Verdict::Held(Held::OtherHere))),
        ];
        for (steps, wanted) in cases {
            assert_eq!(decide(&steps, false), wanted, "{steps:?}");
        }
        assert_eq!(
            decide(&[one_way(SyncDirection::Down), down], true),
            Some(Verdict::Take(Side::Guest))
        );
    }
}
