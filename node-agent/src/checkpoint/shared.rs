//! The files of read-only disks, of which the node has one for each version, in `<data_dir>/shared`.
//!
//! A sandbox has a hard link to the file that it has booted with. That link is the record of its version
//! for a wake and for a fork, and the link count tells whether a file is in use.
//!
//! Once a file exists, the store drops the same blocks from its packs, and links to the file instead.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tokio::sync::Notify;
use towline_checkpoints::{Digest, Key, Lineage, Part, Progress, Store};
use towline_node_core::{Assignment, Failure};
use towline_proto::ids::SandboxId;
use towline_proto::limits::{DISK_MIB_MIN, DISK_MOUNTS_MAX};
use towline_proto::v1::{CheckpointPart, DiskVersion};

use super::disk::follow_start;
use super::work::{Phases, while_space};
use super::{CheckpointError, Checkpoints};
use crate::crashes::spawn_blocking;
use crate::error::chain;
use crate::store::private_dir;
use crate::vm::disks;
use crate::vm::launch::blocking;

/// The folder in the data directory.
pub(crate) const FOLDER: &str = "shared";
/// The extension of a file with exactly the content of its version.
const EXACT: &str = "v1";
/// The extension of a file whose journal a guest has replayed. No other version can be derived from it.
const REPAIRED: &str = "repaired-v1";
/// The name of a link to the file whose packs are becoming thin.
const THINNING: &str = ".thinning";

/// Returns the name of a version's file, without its extension.
fn stem(lineage: &[u8], manifest: &[u8]) -> String {
    format!("{}-{}", hex::encode(lineage), hex::encode(manifest))
}

impl Checkpoints {
    /// Fetches and builds the versions that a sandbox is to boot with, and links them into its directory.
    pub(crate) async fn link_read_only_disks(
        &self,
        assignment: &Assignment,
        on_progress: impl Fn(String),
    ) -> Result<(), Failure> {
        let phases = Phases::default();
        let work = self.link_all(assignment, &phases);
        let action = ("fetching its read-only disks", "a read-only disk could not be fetched");
        follow_start(work, &phases, action, on_progress).await
    }

    async fn link_all(
        &self,
        assignment: &Assignment,
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        let dir = self.node.sandboxes.sandbox(assignment.sandbox);
        blocking(|| dir.create())?;
        for number in 0..DISK_MOUNTS_MAX {
            blocking(|| remove(&dir.read_only_disk(number)))?;
        }

        for (number, mount) in assignment.spec.read_only_mounts().iter().enumerate() {
            let mut versions = assignment.storage.disk_versions.iter();
            let version = versions.find(|version| version.disk_id == mount.disk_id);
            let version = version.ok_or(CheckpointError::NoVersion)?;

            let link = dir.read_only_disk(number);
            if version.manifest.is_empty() {
                blocking(|| disks::create(&self.cache_dir, &link, DISK_MIB_MIN))?;
            } else {
                self.link_version(version, &link, phases).await?;
                self.thinning.request(version);
            }
        }
        Ok(())
    }

    async fn link_version(
        &self,
        version: &DiskVersion,
        link: &Path,
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        // Of several sandboxes that start together, one builds the file and the others then find it.
        let lineage = Lineage::try_from(&version.disk_id[..])?;
        let _building = self.sharing.lock_with_progress(lineage, phases).await;
        for extension in [REPAIRED, EXACT] {
            match blocking(|| fs::hard_link(self.shared_path(version, extension), link)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                linked => return Ok(linked?),
            }
        }

        self.thinning.forget(version);
        let opened = self.open_checkpoint(&version.checkpoint_id).await?;
        let part = opened.checkpoint.parts.first().ok_or(CheckpointError::NoVersion)?;
        let build = Build {
            store: self.store.clone(),
            key: opened.key(part)?,
            part: Part::try_from(part)?,
            path: self.shared_path(version, EXACT),
        };

        // A damaged object is only noticed when it is read. Verifying the part makes it count as missing,
        // so that the second attempt fetches it from another copy.
        self.fetch(&opened, &opened.checkpoint.parts, phases).await?;
        match self.build_file(build.clone(), phases).await {
            Err(CheckpointError::Objects(error)) if error.is_local_damage() => {
                self.set_damage_aside(vec![build.part], phases).await?;
                self.fetch(&opened, &opened.checkpoint.parts, phases).await?;
                self.build_file(build.clone(), phases).await?;
            }
            built => built?,
        }
        Ok(blocking(|| fs::hard_link(&build.path, link))?)
    }

    async fn build_file(&self, build: Build, phases: &Phases) -> Result<(), CheckpointError> {
        let phase = phases.begin();
        let progress = phase.clone();
        let work = async { spawn_blocking(move || build.run(&progress)).await? };
        while_space(&self.node.sandboxes, work).await
    }

    /// Removes the blocks of each file that a sandbox has booted with from the store's packs.
    pub(super) async fn thin_packs(&self) -> ! {
        // An earlier node agent may have ended during this work.
        let _ = blocking(|| remove(&self.data_dir.join(FOLDER).join(THINNING)));

        loop {
            let version = self.thinning.next().await;
            match self.thin_version(&version).await {
                Ok(()) => self.thinning.finish(version),
                // The packs stay whole, and the next boot with this version tries again.
                Err(error) => tracing::warn!(reason = chain(&error), "a disk is stored twice"),
            }
        }
    }

    async fn thin_version(&self, version: &DiskVersion) -> Result<(), CheckpointError> {
        // This link keeps a build of another version from taking over the file, without the lock.
        let building = self.sharing.lock(Lineage::try_from(&version.disk_id[..])?).await;
        let link = self.data_dir.join(FOLDER).join(THINNING);
        blocking(|| remove(&link))?;
        match blocking(|| fs::hard_link(self.shared_path(version, EXACT), &link)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            linked => linked?,
        }
        drop(building);

        let outcome = self.thin_with(version, link.clone()).await;
        blocking(|| remove(&link))?;
        outcome
    }

    async fn thin_with(&self, version: &DiskVersion, file: PathBuf) -> Result<(), CheckpointError> {
        let opened = self.open_checkpoint(&version.checkpoint_id).await?;
        let part = opened.checkpoint.parts.first().ok_or(CheckpointError::NoVersion)?;
        let key = opened.key(part)?;
        let part = Part::try_from(part)?;

        let store = self.store.clone();
        let phase = Phases::default().begin();
        let progress = phase.clone();
        Ok(spawn_blocking(move || store.thin(&key, part, &file, &progress)).await??)
    }

    /// Makes a repaired copy the file of a version, and links it to `link`. Blocks.
    pub(crate) fn adopt_repaired(
        &self,
        version: &DiskVersion,
        copy: &Path,
        link: &Path,
    ) -> io::Result<()> {
        // If another sandbox has been quicker, its copy serves both.
        let repaired = self.shared_path(version, REPAIRED);
        match fs::hard_link(copy, &repaired) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked?,
        }

        remove(&self.shared_path(version, EXACT))?;
        remove(link)?;
        fs::hard_link(repaired, link)
    }

    fn shared_path(&self, version: &DiskVersion, extension: &str) -> PathBuf {
        let name = stem(&version.disk_id, &version.manifest);
        self.data_dir.join(FOLDER).join(name).with_extension(extension)
    }

    /// Deletes the files of the versions that the node no longer has to keep. Blocks.
    pub(super) fn sweep_shared(&self, roots: &[CheckpointPart]) {
        let kept: Vec<String> =
            roots.iter().map(|part| stem(&part.lineage, &part.manifest)).collect();

        for (path, metadata) in files_in(&self.data_dir.join(FOLDER)) {
            if kept.iter().any(|stem| path.file_stem() == Some(stem.as_ref())) {
                continue;
            }
            if metadata.nlink() > 1 {
                self.unlink_from_stopped(metadata.ino());
            } else {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Takes an outdated file from the stopped sandboxes, which boot with another. Nobody pays for it.
    fn unlink_from_stopped(&self, inode: u64) {
        for entry in fs::read_dir(self.data_dir.join("sandboxes")).into_iter().flatten().flatten() {
            let Ok(sandbox) = entry.file_name().to_string_lossy().parse::<SandboxId>() else {
                continue;
            };
            let dir = self.node.sandboxes.sandbox(sandbox);

            for link in (0..DISK_MOUNTS_MAX).map(|number| dir.read_only_disk(number)) {
                if link.metadata().is_ok_and(|metadata| metadata.ino() == inode)
                    && dir.record().is_some_and(|record| record.is_stopped_without_memory())
                {
                    let _ = fs::remove_file(link);
                }
            }
        }
    }
}

/// The versions whose packs are to become thin.
#[derive(Debug, Default)]
pub(super) struct Thinning {
    /// By the disk's id. A later request for the same disk replaces an earlier one.
    requested: Mutex<BTreeMap<Vec<u8>, DiskVersion>>,
    /// The manifest for which each disk's packs are thin.
    finished: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    has_requests: Notify,
}

impl Thinning {
    fn request(&self, version: &DiskVersion) {
        if self.finished.lock().get(&version.disk_id) != Some(&version.manifest) {
            self.requested.lock().insert(version.disk_id.clone(), version.clone());
            self.has_requests.notify_one();
        }
    }

    /// Forgets that a disk's packs are thin, because they may have been fetched again.
    fn forget(&self, version: &DiskVersion) {
        self.finished.lock().remove(&version.disk_id);
    }

    async fn next(&self) -> DiskVersion {
        loop {
            if let Some((_, version)) = self.requested.lock().pop_first() {
                return version;
            }
            self.has_requests.notified().await;
        }
    }

    fn finish(&self, version: DiskVersion) {
        self.finished.lock().insert(version.disk_id, version.manifest);
    }
}

/// The work of writing one version's file.
#[derive(Clone)]
struct Build {
    store: Store,
    key: Key,
    part: Part,
    path: PathBuf,
}

impl Build {
    /// Writes the file. If neither a sandbox nor a thin pack uses an older version, only its differences
    /// are written. Blocks.
    fn run(&self, progress: &Progress) -> Result<(), CheckpointError> {
        let folder = self.path.parent().unwrap_or(Path::new("."));
        private_dir(folder)?;
        let temporary = tempfile::Builder::new().prefix(".disk-").tempfile_in(folder)?;
        let temporary = temporary.into_temp_path();

        let base = match self.unused_version(folder) {
            Some((old, manifest)) if fs::rename(&old, &temporary).is_ok() => Some(manifest),
            _ => None,
        };
        let file = fs::File::options().read(true).write(true).open(&temporary)?;
        let contents = self.store.read_part(&self.key, self.part, base, &file, 0, progress)?;

        file.set_len(contents.size)?;
        file.sync_all()?;
        Ok(temporary.persist(&self.path).map_err(|error| error.error)?)
    }

    /// Finds a file of the same disk that no sandbox has, and returns it with its manifest.
    fn unused_version(&self, folder: &Path) -> Option<(PathBuf, Digest)> {
        let prefix = stem(&self.part.lineage.0, &[]);
        let mut unused = files_in(folder).filter(|(_, metadata)| metadata.nlink() == 1);

        unused.find_map(|(path, _)| {
            let name = path.file_name()?.to_str()?.strip_prefix(&prefix)?;
            let manifest = hex::decode(name.strip_suffix(EXACT)?.strip_suffix('.')?).ok()?;
            Some((path, Digest(manifest.try_into().ok()?)))
        })
    }
}

/// Lists the complete files of a folder.
fn files_in(folder: &Path) -> impl Iterator<Item = (PathBuf, fs::Metadata)> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let complete = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    complete.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
