//! The memory images of hibernated sandboxes: `<sandbox>/memory/{saved,image.v1}`.
//!
//! An image is valid only together with the disk as its VM left it, so it must run at most once:
//!
//! - It is committed to its [store](crate::vm::memory_images) only after the VM has exited, and its seal
//!   covers the disk too.
//! - Every start first renames the directory away, durably. Only then may a VMM read it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use tokio::sync::Semaphore;
use towline_node_core::Assignment;
use towline_system::space;
use towline_telemetry::metrics::{Histogram, Outcomes, histogram};

use super::guest_config::random;
use crate::store::SandboxDir;
use crate::vm::memory_images::{Description, DiskPlace, Draft, MemoryImages, saved_in};
use crate::vm::seal::Seal;
use crate::vm::{Hypervisor, VmSpec};

const MEMORY: &str = "memory";
/// File name of the key for the seals, in the data directory.
const KEY: &str = "memory.key";
/// Prefix of claimed images, which `cleanup` removes after a crash.
const CLAIMED_PREFIX: &str = ".new-memory-";
/// Maximum concurrent saves. Each writes to the disk as fast as it can.
const SAVES_MAX: usize = 4;

/// The description of an image.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(crate) memory_id: u64,
    #[prost(uint64, tag = "2")]
    epoch: u64,
    /// The driver's key for the VMM, the processor and the host's boot.
    #[prost(string, tag = "3")]
    machine_key: String,
    /// The guest link secret, which every other start of the sandbox replaces.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) secret: Vec<u8>,
    #[prost(message, optional, tag = "5")]
    devices: Option<Devices>,
    #[prost(message, optional, tag = "6")]
    seal: Option<Seal>,
}

/// The parts of a VM's spec that its memory depends on.
#[derive(Clone, PartialEq, Message)]
struct Devices {
    #[prost(uint32, tag = "1")]
    cpus: u32,
    #[prost(uint64, tag = "2")]
    memory_mib: u64,
    #[prost(bool, tag = "3")]
    console: bool,
    /// The inode and the length of each layer disk. A rebuilt one may have another layout.
    #[prost(uint64, repeated, tag = "4")]
    layers: Vec<u64>,
}

impl Devices {
    fn of(spec: &VmSpec) -> io::Result<Self> {
        let mut layers = Vec::new();
        for layer in &spec.layers {
            let meta = fs::metadata(layer)?;
            layers.extend([meta.ino(), meta.len()]);
        }
        Ok(Self { cpus: spec.cpus, memory_mib: spec.memory_mib, console: spec.console, layers })
    }
}

impl Metadata {
    /// Describes the image of a VM that runs with this spec.
    pub(crate) fn new(
        assignment: &Assignment,
        memory_id: u64,
        machine_key: &str,
        secret: Vec<u8>,
        spec: &VmSpec,
    ) -> io::Result<Self> {
        let epoch = assignment.epoch;
        let machine_key = machine_key.to_owned();
        let devices = Some(Devices::of(spec)?);
        Ok(Self { memory_id, epoch, machine_key, secret, devices, seal: None })
    }

    /// Checks that the image can be resumed in a VM with this spec.
    pub(crate) fn check_devices(&self, spec: &VmSpec) -> Result<(), Unusable> {
        let is_same = Devices::of(spec).ok() == self.devices;
        is_same.then_some(()).ok_or(Unusable::Devices)
    }
}

impl Description for Metadata {
    const FILE: &'static str = "image.v1";
    const DISK: DiskPlace = DiskPlace::Beside;

    fn seal_mut(&mut self) -> &mut Option<Seal> {
        &mut self.seal
    }
}

/// The reason why an image cannot be resumed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("its node has restarted, or has another VMM or processor")]
    Machine,
    #[error("its size or its image has changed")]
    Devices,
    #[error("it has been started or restored since")]
    Superseded,
    #[error("{0}")]
    Damaged(io::Error),
}

/// The state that all hibernations of a node share.
#[derive(Debug)]
pub(crate) struct Hibernations {
    key: PathBuf,
    pub(super) saves: Semaphore,
    /// The durations of sleeps and of wakes, by outcome.
    pub(crate) sleeps: Outcomes,
    pub(crate) wakes: Outcomes,
}

/// An image that no start can find any more. It is deleted on drop.
#[derive(Debug)]
pub(crate) struct Claimed(PathBuf);

impl Hibernations {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            key: data_dir.join(KEY),
            saves: Semaphore::new(SAVES_MAX),
            sleeps: Outcomes::new(durations),
            wakes: Outcomes::new(durations),
        }
    }

    /// Begins an image of at most `bytes`, if the disk has room for it beside the other writes.
    pub(crate) fn begin(&self, dir: &SandboxDir, bytes: u64) -> io::Result<Draft> {
        discard(dir);
        let space = space::reserve(&dir.upper(), bytes)?.map_err(|amounts| {
            let problem = format!(
                "it needs {} MiB of the node's disk, and {} MiB are free",
                amounts.needed_mib, amounts.free_mib
            );
            io::Error::new(io::ErrorKind::StorageFull, problem)
        })?;
        self.store_of(dir).begin(MEMORY, space)
    }

    /// Returns the store of a sandbox's only image.
    fn store_of(&self, dir: &SandboxDir) -> MemoryImages {
        MemoryImages::new(dir.file(""), self.key.clone())
    }

    /// Returns the description of a sandbox's image, or `None` if it has no complete one. Blocks.
    pub(crate) fn find(
        &self,
        dir: &SandboxDir,
        epoch: u64,
        driver: Option<&dyn Hypervisor>,
    ) -> Option<Result<Metadata, Unusable>> {
        let metadata: Metadata = self.store_of(dir).read(MEMORY)?;
        let machine_key = Some(metadata.machine_key.as_str())
            .filter(|key| driver.is_some_and(|driver| driver.accepts_machine_key(key)));
        Some(self.check(&metadata, dir, epoch, machine_key).map(|()| metadata))
    }

    fn check(
        &self,
        metadata: &Metadata,
        dir: &SandboxDir,
        epoch: u64,
        machine_key: Option<&str>,
    ) -> Result<(), Unusable> {
        if metadata.seal.is_none() {
            return Err(Unusable::Damaged(io::Error::other("its description is incomplete")));
        }
        if machine_key != Some(&metadata.machine_key) {
            return Err(Unusable::Machine);
        }
        let secret = dir.state().map(|state| state.resync_marker);
        if metadata.epoch != epoch || secret.as_ref() != Some(&metadata.secret) {
            return Err(Unusable::Superseded);
        }

        self.store_of(dir).verify(MEMORY, metadata).map_err(Unusable::Damaged)
    }
}

impl Claimed {
    /// Takes a sandbox's image away, durably. Blocks.
    pub(crate) fn take(dir: &SandboxDir) -> io::Result<Self> {
        let claimed = Self::rename(dir)?;
        fs::File::open(dir.file(""))?.sync_all()?;
        Ok(claimed)
    }

    fn rename(dir: &SandboxDir) -> io::Result<Self> {
        let path = dir.file(&format!("{CLAIMED_PREFIX}{}", hex::encode(random::<8>()?)));
        fs::rename(dir.file(MEMORY), &path).map(|()| Self(path))
    }

    /// Returns the path from which the driver restores the VM.
    pub(crate) fn saved(&self) -> PathBuf {
        saved_in(&self.0)
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        // Freeing a large file takes a while.
        let path = std::mem::take(&mut self.0);
        tokio::task::spawn_blocking(move || fs::remove_dir_all(path));
    }
}

/// Returns a histogram from 10 ms to 164 s.
fn durations() -> Histogram {
    histogram(Duration::from_millis(10), 15)
}

/// Returns whether a sandbox has a complete image.
pub(crate) fn exists(dir: &SandboxDir) -> bool {
    dir.file(MEMORY).join(Metadata::FILE).exists()
}

/// Deletes a sandbox's image, if it has one. No start finds it once this returns.
pub(crate) fn discard(dir: &SandboxDir) {
    if Claimed::rename(dir).is_err() {
        // A full disk may have no room for the new name.
        let _ = fs::remove_dir_all(dir.file(MEMORY));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{State, Store};
    use towline_proto::ids::SandboxId;

    fn metadata() -> Metadata {
        let devices = Devices { cpus: 2, memory_mib: 512, console: false, layers: vec![11, 4096] };
        let machine_key = "machine".to_owned();
        let secret = vec![7; 32];
        Metadata { memory_id: 5, epoch: 3, machine_key, secret, devices: Some(devices), seal: None }
    }

    fn set_secret(dir: &SandboxDir, resync_marker: Vec<u8>) {
        dir.set_state(&State { resync_marker, ..State::default() }).unwrap();
    }

    #[test]
    fn the_description_matches_its_golden_file() {
        assert_eq!(
            metadata().encode_to_vec(),
            include_bytes!("../../tests/golden/memory-image-1.bin")
        );
    }

    #[tokio::test]
    async fn an_image_is_valid_once_and_only_with_the_disk_and_the_machine_that_it_had() {
        let data = tempfile::tempdir().unwrap();
        let store = Store::open(data.path()).unwrap();
        let all = Hibernations::new(data.path());
        let dir = store.sandbox(SandboxId::from_bytes([1; 16]));
        dir.create().unwrap();
        let check = |epoch, machine| {
            let bytes = fs::read(dir.file(MEMORY).join(Metadata::FILE)).ok()?;
            all.check(&Metadata::decode(&bytes[..]).ok()?, &dir, epoch, Some(machine)).ok()
        };
        let changes: [fn(&SandboxDir); 6] = [
            |dir| drop(Claimed::take(dir).unwrap()),
            discard,
            |dir| set_secret(dir, vec![8; 32]),
            |dir| fs::write(dir.upper(), "a newer disk").unwrap(),
            |dir| fs::write(dir.file("memory/saved"), "other memory").unwrap(),
            |dir| {
                fs::write(dir.file(MEMORY).join(Metadata::FILE), metadata().encode_to_vec())
                    .unwrap();
            },
        ];
        for (number, change) in changes.into_iter().enumerate() {
            fs::write(dir.upper(), "disk").unwrap();
            set_secret(&dir, metadata().secret);
            let image = all.begin(&dir, 1).unwrap();
            fs::write(image.saved(), "memory").unwrap();
            assert!(all.find(&dir, 3, None).is_none(), "it is not committed");
            image.commit(metadata()).unwrap();
            assert_eq!(fs::metadata(dir.file(MEMORY)).unwrap().mode() & 0o777, 0o700);
            let checks = [check(3, "machine"), check(4, "machine"), check(3, "rebooted")];
            assert_eq!(checks, [Some(()), None, None]);
            change(&dir);
            assert_eq!(check(3, "machine"), None, "change {number}");
        }
        let full = all.begin(&dir, 1 << 60).unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert!(!dir.file(MEMORY).exists());
    }
}
