//! Start snapshots: the memory and disk of a guest in which an E2B template's start command is ready.
//! They have the format of a fork's snapshot, in `<data_dir>/starts/<id>`.
//!
//! A snapshot holds nothing of a sandbox. Its guest has only the image's variables, and neither a CA
//! nor a network. Projects do not share one, because its processes may have generated keys. Its
//! file `source.json` names its project and its image, and it is deleted with either.

mod record;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use towline_node_core::Assignment;
use towline_proto::ids::ForkId;
use towline_proto::start_command::{
    READY_VARIABLE, SNAPSHOT_VARIABLE, START_VARIABLE, TEMPLATE_KEY,
};

use super::forks::{ForkSnapshot, Metadata};
use crate::error::chain;
use crate::image::Image;
use crate::vm::Hypervisor;
use crate::vm::memory_images::{Description as _, MemoryImages};
pub(super) use record::Origin;

/// The folder in the data directory.
pub(crate) const FOLDER: &str = "starts";
/// The file in a snapshot that has its [`Source`].
const SOURCE: &str = "source.json";
/// Number of snapshots to retain.
const SNAPSHOTS_MAX: usize = 16;
/// Largest guest that gets a snapshot.
const MEMORY_MAX_MIB: u64 = 16 << 10;
/// Time after a failure during which sandboxes run their start command themselves.
const RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The time of a snapshot's last failure. It is locked while the snapshot is being recorded.
type Attempt = Arc<tokio::sync::Mutex<Option<Instant>>>;

/// The project and the image of a snapshot. The snapshot is deleted with either.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) project: String,
    pub(crate) project_id: u64,
    /// The manifest digest.
    pub(crate) image: String,
}

impl Source {
    fn read(snapshot: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(snapshot.join(SOURCE)).ok()?).ok()
    }
}

/// The start snapshots of this node.
#[derive(Debug)]
pub(crate) struct StartSnapshots {
    images: MemoryImages,
    attempts: Mutex<BTreeMap<ForkId, Attempt>>,
}

/// Returns the id of the snapshot from which a new sandbox may start, if it may.
pub(super) fn id_for(
    assignment: &Assignment,
    image: &Image,
    project_id: u64,
    driver: &dyn Hypervisor,
) -> Option<ForkId> {
    let spec = &assignment.spec;
    let shape = spec.shape.unwrap_or_default();

    let needs_only_the_image = spec.docker.is_none()
        && spec.storage.is_none()
        && spec.folder.is_none()
        && spec.user.is_none()
        && spec.git.is_none()
        && assignment.gpus.is_empty()
        && assignment.fork.is_none()
        && !assignment.brings_disk();
    let is_wanted =
        spec.metadata.contains_key(TEMPLATE_KEY) && is_requested(&image.config.env, &spec.env);
    if !needs_only_the_image || !is_wanted || assignment.ran || shape.memory_mib > MEMORY_MAX_MIB {
        return None;
    }

    if !driver.capabilities().snapshot {
        return None;
    }
    let compat_key = driver.snapshot_compat_key()?;
    let size = [shape.cpus.into(), shape.memory_mib, shape.disk_mib, shape.processes_max.into()];
    let key = serde_json::json!([assignment.project, project_id, image.digest, size, compat_key]);
    Sha256::digest(key.to_string()).first_chunk().copied().map(ForkId::from_bytes)
}

/// Returns whether an image asks for a snapshot, and a sandbox's own variables change nothing of that.
fn is_requested(image: &[Vec<u8>], sandbox: &[Vec<u8>]) -> bool {
    let names = [START_VARIABLE, READY_VARIABLE, SNAPSHOT_VARIABLE];
    value_of(image, SNAPSHOT_VARIABLE) == Some(b"1")
        && value_of(image, START_VARIABLE).is_some_and(|command| !command.is_empty())
        && names.iter().all(|name| value_of(sandbox, name).is_none())
}

/// Returns the last value of a name among `NAME=value` variables.
fn value_of<'a>(variables: &'a [Vec<u8>], name: &str) -> Option<&'a [u8]> {
    variables
        .iter()
        .rev()
        .find_map(|variable| variable.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

impl StartSnapshots {
    pub(crate) fn new(data: &Path) -> Self {
        let dir = data.join(FOLDER);
        let images = MemoryImages::new(dir.clone(), dir.join("key"));
        images.remove_unfinished::<Metadata>();
        Self { images, attempts: Mutex::default() }
    }

    /// Records a snapshot unless it exists, or has failed recently. A failure is only logged.
    pub(super) async fn ensure(&self, id: ForkId, origin: Origin<'_>) {
        let attempt = self.attempt(id);
        let mut failed = attempt.lock().await;
        if is_recent(*failed) || self.open(id, origin.driver).is_some() {
            return;
        }

        // A snapshot that could not be opened is of no use, and its space may be needed.
        self.images.remove(&id.to_string());
        match record::record(&self.images, id, &origin).await {
            Ok(()) => self.images.evict::<Metadata, _>(SNAPSHOTS_MAX, |path| {
                Source::read(path).map(|source| source.project)
            }),
            Err(error) => {
                let image = &origin.image.digest;
                tracing::warn!(image, reason = chain(&error), "start snapshot not recorded");
                *failed = Some(Instant::now());
            }
        }
    }

    /// Opens a snapshot and marks it as used, if it exists and is intact.
    pub(super) fn open(&self, id: ForkId, driver: &dyn Hypervisor) -> Option<ForkSnapshot> {
        let snapshot = ForkSnapshot::open(&self.images, id, driver).ok()?;
        self.images.mark_used(&id.to_string());
        Some(snapshot)
    }

    /// Deletes a snapshot from which a start has failed.
    pub(super) async fn discard(&self, id: ForkId) {
        let attempt = self.attempt(id);
        let mut failed = attempt.lock().await;
        *failed = Some(Instant::now());
        self.images.remove(&id.to_string());
    }

    fn attempt(&self, id: ForkId) -> Attempt {
        let mut attempts = self.attempts.lock();
        attempts.retain(|_, attempt| {
            Arc::strong_count(attempt) > 1
                || attempt.try_lock().is_ok_and(|failed| is_recent(*failed))
        });
        Arc::clone(attempts.entry(id).or_default())
    }

    /// Deletes the snapshots whose source is gone, or is not known. Blocks.
    pub(crate) fn retain(&self, exists: impl Fn(&Source) -> bool) {
        for name in self.images.finished_names::<Metadata>() {
            if Source::read(&self.images.path(&name)).is_none_or(|source| !exists(&source)) {
                self.images.remove(&name);
            }
        }
    }
}

/// Returns whether a directory is a snapshot that has been recorded to its end.
pub(crate) fn is_finished(snapshot: &Path) -> bool {
    snapshot.join(Metadata::FILE).exists()
}

fn is_recent(failed: Option<Instant>) -> bool {
    failed.is_some_and(|failed| failed.elapsed() < RETRY_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_asks_for_a_snapshot_and_a_sandbox_may_decline() {
        let of = |variables: &[&str]| -> Vec<Vec<u8>> {
            variables.iter().map(|variable| format!("TOWLINE_{variable}").into_bytes()).collect()
        };
        let image = of(&["START_COMMAND=serve", "START_SNAPSHOT=1"]);
        assert!(is_requested(&image, &of(&["OTHER=1"])));
        for own in ["START_SNAPSHOT=0", "START_COMMAND=other", "READY_COMMAND=true"] {
            assert!(!is_requested(&image, &of(&[own])), "{own}");
        }
        assert!(!is_requested(&of(&["START_COMMAND=serve"]), &[]));
        assert!(!is_requested(&of(&["START_COMMAND=", "START_SNAPSHOT=1"]), &[]));
    }
}
