//! The disks of removed sandboxes. They lie among the displaced disks, and expire as those do.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::SystemTime;

use towline_proto::ids::SandboxId;

use super::Checkpoints;
use super::collect::{DISPLACED, keep_before};
use crate::crashes::spawn_blocking;

/// The end of the name of a removed sandbox's disk. The name begins with the sandbox's id.
pub(super) const REMOVED_SUFFIX: &str = "-removed.img";

impl Checkpoints {
    /// Deletes each removed disk that the control plane stops listing, because its owner has
    /// discarded it or because it has been captured.
    ///
    /// A disk that was never listed stays until it expires. The list that has it may still be on its way.
    pub(super) async fn follow_removed_disks(&self) -> ! {
        let mut duties = self.duties.subscribe();
        let mut previous = BTreeSet::new();
        loop {
            let current: Option<BTreeSet<SandboxId>> =
                duties.borrow_and_update().as_ref().map(|duties| {
                    duties
                        .removed_disks
                        .iter()
                        .flat_map(|id| SandboxId::try_from(&id[..]))
                        .collect()
                });

            if let Some(current) = current {
                // A control plane that was restored from a backup has forgotten its newest records.
                if !self.has_recent_data_loss() {
                    for sandbox in previous.difference(&current) {
                        let path = self.data_dir.join(DISPLACED).join(file_name(*sandbox));
                        spawn_blocking(move || fs::remove_file(path));
                    }
                }
                previous = current;
            }

            // Cannot fail: `self` has the sender.
            let _ = duties.changed().await;
        }
    }

    fn has_recent_data_loss(&self) -> bool {
        let registered = self.registered.borrow();
        registered.iter().any(|known| keep_before(&known.forgotten, SystemTime::now()).is_some())
    }

    /// Deletes removed disks, oldest first, for as long as `is_short` says that space is short. Blocks.
    pub(crate) fn reclaim_removed_disks(&self, is_short: impl Fn() -> bool) {
        let mut disks: Vec<(SystemTime, PathBuf)> = Vec::new();
        for entry in fs::read_dir(self.data_dir.join(DISPLACED)).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().ends_with(REMOVED_SUFFIX)
                && let Ok(kept_since) = entry.metadata().and_then(|metadata| metadata.modified())
            {
                disks.push((kept_since, entry.path()));
            }
        }
        disks.sort();

        for (_, path) in disks {
            if !is_short() {
                break;
            }
            tracing::warn!(path = %path.display(), "space is short: deleting a removed sandbox's disk");
            let _ = fs::remove_file(path);
        }
    }
}

/// Returns the name of a removed sandbox's disk.
pub(super) fn file_name(sandbox: SandboxId) -> String {
    format!("{sandbox}{REMOVED_SUFFIX}")
}
