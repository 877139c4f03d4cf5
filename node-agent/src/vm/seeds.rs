//! Seeds: copies of a folder's content as the node wrote it into a new disk, before any guest could
//! change it. The next initial upload copies unchanged files from there (decision 0039).
//!
//! A seed is a file without a name, so it never outlives this process. It is dropped with the last
//! sandbox of its folder, and whenever disk space is short.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::sync::Arc;

use parking_lot::Mutex;
use towline_filesync::TreePath;
use towline_proto::ids::SandboxId;
use towline_system::space::eviction_order;

use super::ext4::Content;

/// The least that a file counts towards the limit. This bounds the memory of seeds to about 1 % of it.
const FILE_COST: u64 = 16 << 10;

/// The size and the blocks of each file.
pub(crate) type SeedFiles = BTreeMap<TreePath, (u64, Content)>;

#[derive(Debug)]
pub(crate) struct Seed {
    /// The index id of its upload, by which the client knows which versions it has.
    pub(crate) id: [u8; 16],
    pub(crate) disk: Arc<File>,
    pub(crate) bytes: u64,
    pub(crate) files: SeedFiles,
}

/// The uploads that share a seed. No other can read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SeedKey {
    pub(crate) project: String,
    pub(crate) user: String,
    pub(crate) folder: Vec<u8>,
}

/// The seeds of a node.
#[derive(Debug, Default, Clone)]
pub(crate) struct Seeds(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The folder of each sandbox that keeps a seed alive.
    users: BTreeMap<SandboxId, SeedKey>,
    /// The newest comes first.
    seeds: VecDeque<(SeedKey, Arc<Seed>)>,
}

/// One upload's access to the seed of its folder.
#[derive(Debug)]
pub(crate) struct SeedSlot {
    all: Seeds,
    key: SeedKey,
    /// The limit of all seeds together.
    bytes_max: u64,
}

impl Seeds {
    /// Returns the slot of a sandbox's folder, whose seed is then kept until the sandbox is released.
    pub(crate) fn acquire(&self, sandbox: SandboxId, key: SeedKey, bytes_max: u64) -> SeedSlot {
        self.0.lock().users.insert(sandbox, key.clone());
        SeedSlot { all: self.clone(), key, bytes_max }
    }

    /// Drops the seed that only this sandbox uses.
    pub(crate) fn release(&self, sandbox: SandboxId) {
        let State { users, seeds } = &mut *self.0.lock();
        if let Some(released) = users.remove(&sandbox)
            && !users.values().any(|key| *key == released)
        {
            seeds.retain(|(key, _)| *key != released);
        }
    }

    /// Drops all seeds.
    pub(crate) fn clear(&self) {
        self.0.lock().seeds.clear();
    }
}

impl SeedSlot {
    pub(crate) fn get(&self) -> Option<Arc<Seed>> {
        let state = self.all.0.lock();
        state.seeds.iter().find(|(key, _)| *key == self.key).map(|(_, seed)| Arc::clone(seed))
    }

    /// Returns whether a seed of this size is within the limit.
    pub(crate) fn fits(&self, bytes: u64, files: usize) -> bool {
        cost(bytes, files) <= self.bytes_max
    }

    /// Replaces the seed, and drops those beyond the limit: the oldest of the project that has most.
    pub(crate) fn put(&self, seed: Seed) {
        let State { users, seeds } = &mut *self.all.0.lock();
        // The sandbox may have been removed during its upload.
        if !users.values().any(|key| *key == self.key) {
            return;
        }
        seeds.retain(|(key, _)| *key != self.key);
        seeds.push_front((self.key.clone(), Arc::new(seed)));

        loop {
            let oldest_first = seeds.iter().rev();
            let costs: Vec<_> = oldest_first
                .map(|(key, seed)| (&key.project, cost(seed.bytes, seed.files.len())))
                .collect();
            if costs.iter().map(|(_, cost)| cost).sum::<u64>() <= self.bytes_max {
                return;
            }
            let position = seeds.len() - 1 - eviction_order(&costs)[0];
            seeds.remove(position);
        }
    }
}

fn cost(bytes: u64, files: usize) -> u64 {
    bytes.max(files as u64 * FILE_COST)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquire(all: &Seeds, sandbox: u8, user: &str) -> SeedSlot {
        let key = SeedKey { project: "web".into(), user: user.into(), folder: b"/app".to_vec() };
        all.acquire(SandboxId::from_bytes([sandbox; 16]), key, 100)
    }

    fn seed(bytes: u64) -> Seed {
        let disk = Arc::new(tempfile::tempfile().unwrap());
        Seed { id: [0; 16], disk, bytes, files: SeedFiles::new() }
    }

    #[test]
    fn a_seed_is_private_and_ends_with_its_last_sandbox() {
        let all = Seeds::default();
        acquire(&all, 1, "one").put(seed(1));
        let second = acquire(&all, 2, "one");
        assert!(acquire(&all, 3, "other").get().is_none());
        all.release(SandboxId::from_bytes([1; 16]));
        assert!(second.get().is_some());
        all.release(SandboxId::from_bytes([2; 16]));
        assert!(second.get().is_none());
        second.put(seed(1));
        assert!(second.get().is_none());
    }

    #[test]
    fn the_oldest_seed_makes_room() {
        let all = Seeds::default();
        let slots = [acquire(&all, 1, "a"), acquire(&all, 2, "b"), acquire(&all, 3, "c")];
        for slot in &slots {
            slot.put(seed(40));
        }
        assert_eq!(slots.map(|slot| slot.get().is_some()), [false, true, true]);
    }
}
