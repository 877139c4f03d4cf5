//! Stores in memory for the checkpoints that take sandboxes off a node whose disk is full.
//!
//! Such a checkpoint only has to last until the target has verified its copy. The source keeps the
//! sandbox's disk until then, so losing the store only fails the move.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;
use towline_checkpoints::Store;
use towline_proto::ids::SandboxId;
use towline_system::space::free_bytes;

use super::{CheckpointError, Checkpoints};

const MEMORY_DIR: &str = "/dev/shm";
/// Time for which a store outlives its sandbox, so that a named disk gets its second copy from it.
const GRACE: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Spill {
    checkpoint_id: Vec<u8>,
    sandbox: SandboxId,
    store: Store,
    needed_at: Instant,
    _dir: TempDir,
}

/// The stores of one node.
#[derive(Debug)]
pub(super) struct Overflow {
    prefix: String,
    spills: Mutex<Vec<Spill>>,
}

impl Overflow {
    /// Removes the stores that an earlier node agent with this `data_dir` has left.
    pub(super) fn open(data_dir: &Path) -> Self {
        let node = blake3::hash(data_dir.as_os_str().as_bytes()).to_hex();
        let prefix = format!("towline-move-{}-", &node[..16]);
        let entries = fs::read_dir(MEMORY_DIR).into_iter().flatten().flatten();
        for entry in
            entries.filter(|entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes()))
        {
            let _ = fs::remove_dir_all(entry.path());
        }
        Self { prefix, spills: Mutex::default() }
    }

    /// Creates a store for a checkpoint of up to `bytes`. Blocks.
    pub(super) fn create(
        &self,
        checkpoint_id: &[u8],
        sandbox: SandboxId,
        bytes: u64,
    ) -> Result<Store, CheckpointError> {
        self.spills.lock().retain(|spill| spill.checkpoint_id != checkpoint_id);

        // Leave half of the available memory to the running sandboxes.
        let free = free_bytes(Path::new(MEMORY_DIR))?.min(available_memory() / 2);
        if bytes > free {
            return Err(CheckpointError::NoMemory {
                needed_mib: bytes >> 20,
                free_mib: free >> 20,
            });
        }

        let dir = tempfile::Builder::new().prefix(&self.prefix).tempdir_in(MEMORY_DIR)?;
        let path = dir.path().join("store");
        let store = Store::open(&path)?;
        self.spills.lock().push(Spill {
            checkpoint_id: checkpoint_id.to_vec(),
            sandbox,
            store: store.clone(),
            needed_at: Instant::now(),
            _dir: dir,
        });
        Ok(store)
    }

    pub(super) fn stores(&self) -> Vec<Store> {
        self.spills.lock().iter().map(|spill| spill.store.clone()).collect()
    }
}

fn available_memory() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    line.and_then(|line| line.trim_end_matches("kB").trim().parse::<u64>().ok()).unwrap_or(0) << 10
}

impl Checkpoints {
    /// Frees the stores whose move has ended. Blocks.
    pub(super) fn sweep_overflow(&self) {
        let duties = self.duties.borrow().clone().unwrap_or_default();
        let orders = duties.take.iter().map(|order| &order.checkpoint_id);
        let listed: Vec<_> =
            orders.chain(duties.hold.iter().map(|copy| &copy.checkpoint_id)).collect();
        self.overflow.spills.lock().retain_mut(|spill| {
            let is_here = self.node.sandboxes.sandbox(spill.sandbox).exists();
            if is_here && listed.contains(&&spill.checkpoint_id) {
                spill.needed_at = Instant::now();
            }
            spill.needed_at.elapsed() < GRACE
        });
    }
}
