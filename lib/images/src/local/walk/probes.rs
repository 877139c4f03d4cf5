//! The facts on which a walk based its decisions. While they are true, a new walk would list the
//! same entries, and checking them takes one `stat` for each directory instead of one for each file.
//!
//! They do not cover files that were modified in place: see `Server::with_cutoff`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, Stat};

use super::{Plan, THREADS, follow, identity, is_dir, secret_inodes};

/// A change this shortly before a walk could be followed by one that leaves the same timestamp.
/// It is twice the coarsest kernel clock tick.
const RACY_NS: i64 = 20_000_000;

/// The parts of a `stat` that a decision depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PathState {
    inode: (u64, u64),
    access: (u32, u32, u32),
    /// Set if the content matters too.
    ctime_ns: Option<i64>,
}

impl PathState {
    fn of(stat: &Stat, with_content: bool) -> Self {
        Self {
            inode: (stat.st_dev, stat.st_ino),
            access: (stat.st_mode, stat.st_uid, stat.st_gid),
            ctime_ns: with_content.then(|| identity(stat).ctime_ns),
        }
    }
}

/// One path and its state; `None` if it was missing.
#[derive(Debug)]
pub(super) struct Probe(Box<[u8]>, Option<PathState>);

impl Probe {
    /// A directory that was listed, or a file that was searched for secrets.
    pub(super) fn content(path: &[u8], stat: &Stat) -> Self {
        Self(path.into(), Some(PathState::of(stat, true)))
    }

    /// An entry that was excluded for its permissions.
    pub(super) fn access(path: &[u8], stat: &Stat) -> Self {
        Self(path.into(), Some(PathState::of(stat, false)))
    }

    /// A path of the allow list, whose parent may not have been listed.
    pub(super) fn planned(path: &[u8], stat: Option<&Stat>) -> Self {
        Self(path.into(), stat.map(|stat| PathState::of(stat, !is_dir(*stat))))
    }
}

/// Everything that a walk depends on.
#[derive(Debug)]
pub(crate) struct Probes {
    plan: Plan,
    secret_inodes: BTreeSet<(u64, u64)>,
    /// All paths in one allocation. Separate ones would pin the walk's freed memory.
    paths: Vec<u8>,
    states: Vec<(Range<usize>, Option<PathState>)>,
    /// The start of the walk, in Unix nanoseconds.
    began_ns: i64,
}

impl Probes {
    pub(super) fn new(
        plan: Plan,
        secret_inodes: BTreeSet<(u64, u64)>,
        probes: &[Probe],
        began_ns: i64,
    ) -> Self {
        let mut paths = Vec::new();
        let mut states = Vec::with_capacity(probes.len());
        for Probe(path, state) in probes {
            let start = paths.len();
            paths.extend_from_slice(path);
            states.push((start..paths.len(), *state));
        }
        Self { plan, secret_inodes, paths, states, began_ns }
    }

    /// Returns whether a walk for this home directory would list the same entries again.
    pub(crate) fn still_match(&self, root: BorrowedFd<'_>, home: &[u8]) -> bool {
        // A recent timestamp proves nothing, because a second change within the same clock tick would
        // not have altered it.
        let racy = self.began_ns - RACY_NS..crate::local::coarse_now_ns() + RACY_NS;
        let mut times = self.states.iter().filter_map(|(_, state)| (*state)?.ctime_ns);
        if times.any(|ctime_ns| racy.contains(&ctime_ns)) {
            return false;
        }

        let (home, links) = follow(root, home);
        std::thread::scope(|scope| {
            let parts = self.states.chunks(self.states.len().div_ceil(THREADS).max(1));
            let threads: Vec<_> =
                parts.map(|part| scope.spawn(move || self.are_unchanged(root, part))).collect();

            // Meanwhile, this thread checks the facts that are not about a single path.
            Plan::new(root, &home, &links) == self.plan
                && secret_inodes(root, &home) == self.secret_inodes
                && threads.into_iter().all(|thread| thread.join().unwrap_or(false))
        })
    }

    /// Returns whether each of these paths still has its recorded state.
    fn are_unchanged(
        &self,
        root: BorrowedFd<'_>,
        states: &[(Range<usize>, Option<PathState>)],
    ) -> bool {
        states.iter().all(|(path, recorded)| {
            let with_content = recorded.is_some_and(|state| state.ctime_ns.is_some());
            let stat =
                rustix::fs::statat(root, &self.paths[path.clone()], AtFlags::SYMLINK_NOFOLLOW);
            stat.ok().map(|stat| PathState::of(&stat, with_content)) == *recorded
        })
    }
}
