//! Records a start snapshot: boots a guest that belongs to no sandbox, runs the start command until it
//! is ready, and saves the guest.
//!
//! The guest runs in a temporary directory of the sandbox that first needs the snapshot, and within
//! that sandbox's reservation. It is killed when the work ends or is cancelled.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use towline_node_core::Assignment;
use towline_proto::frame::FrameKind;
use towline_proto::ids::ForkId;
use towline_proto::v1::{
    EnvdOpen, Freeze, GuestCommand, GuestConfigure, StreamOpen, guest_command, stream_open,
};
use towline_streams::{MuxHandle, Priority};

use super::{SOURCE, Source};
use crate::guest::{ControlEvent, parse_event};
use crate::image::Image;
use crate::sandbox::forks::{Metadata, space};
use crate::sandbox::guest_config::{guest_configure, random};
use crate::store::{self, SandboxDir, StoreError, UPPER};
use crate::streams;
use crate::vm::disks::{self, DiskError};
use crate::vm::guest_link::{Control, GuestLink, GuestLinkError};
use crate::vm::memory_images::{Draft, MemoryImages};
use crate::vm::{Hypervisor, HypervisorError, Vm, VmSpec};

/// Time allowed from the boot until the snapshot is complete. The sandbox's own start follows.
const TIMEOUT: Duration = Duration::from_secs(150);
const HOSTNAME: &str = "template";
/// The request that the guest agent answers once the ready command has succeeded.
const INIT: &[u8] = b"POST /init HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n";
const READY: &[u8] = b"HTTP/1.1 204";

/// The sandbox that first needs a snapshot.
pub(in crate::sandbox) struct Origin<'a> {
    pub(in crate::sandbox) assignment: &'a Assignment,
    pub(in crate::sandbox) project_id: u64,
    pub(in crate::sandbox) image: &'a Image,
    pub(in crate::sandbox) driver: &'a dyn Hypervisor,
    /// Its directory, whose disk is still blank.
    pub(in crate::sandbox) dir: &'a SandboxDir,
    pub(in crate::sandbox) spec: &'a VmSpec,
}

/// The reason why a snapshot could not be recorded.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error(transparent)]
    Link(#[from] GuestLinkError),
    #[error("the node has no space for it")]
    NoSpace,
    #[error("the start command uses the network")]
    Network,
    #[error("the start command did not become ready")]
    NotReady,
    #[error("the workload could not be frozen")]
    NotFrozen,
    #[error("it took over {} s", TIMEOUT.as_secs())]
    TimedOut,
}

/// A VM that does not outlive the work.
struct Temporary(Vm);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

pub(super) async fn record(
    images: &MemoryImages,
    id: ForkId,
    origin: &Origin<'_>,
) -> Result<(), RecordError> {
    let Origin { driver, dir, .. } = *origin;
    let work = tempfile::Builder::new().prefix(".new-start-").tempdir_in(dir.file(""))?;
    let spec = VmSpec {
        upper: Some(work.path().join(UPPER)),
        dir: work.path().join("vm"),
        ..origin.spec.clone()
    };
    store::private_dir(&spec.dir)?;
    disks::replace(&dir.upper(), &work.path().join(UPPER))?;
    let secret = random()?;
    let configure = anonymous_configuration(origin, secret)?;
    let vm = Temporary(match driver.restore(&spec).await {
        Ok(Some(vm)) => vm,
        _ => driver.boot(&spec).await?,
    });
    let saved = async {
        let _link = warm_up(&vm.0, &configure, secret, id).await?;
        save(&vm.0, origin, work.path(), images, id).await
    };
    let saved = timeout(TIMEOUT, saved).await;
    vm.0.kill()?;
    vm.0.wait_exit().await;
    let mut draft = saved.map_err(|_| RecordError::TimedOut)??;
    draft.release_space();

    driver.compact(&draft.saved()).await?;
    if let Err(error) = driver.share(&draft.saved()).await {
        tracing::warn!(%error, "the template's sandboxes get their own copies of the memory");
    }

    let compat_key = driver.snapshot_compat_key().unwrap_or_default();
    Ok(draft.commit(Metadata::new(&secret, compat_key))?)
}

/// Returns the configuration of a guest that has the sandbox's image and size, and nothing else of it.
fn anonymous_configuration(origin: &Origin<'_>, secret: [u8; 32]) -> io::Result<GuestConfigure> {
    Ok(GuestConfigure {
        hostname: HOSTNAME.to_owned(),
        machine_id: random::<16>()?.to_vec(),
        env: origin.image.config.env.clone(),
        ..guest_configure(origin.assignment, origin.image, secret)?
    })
}

/// Configures the guest, waits until its start command is ready, and freezes its workload.
async fn warm_up(
    vm: &Vm,
    configure: &GuestConfigure,
    secret: [u8; 32],
    id: ForkId,
) -> Result<GuestLink, RecordError> {
    let mut link = GuestLink::connect(vm, secret, TIMEOUT).await?;
    link.configure(vm, configure, TIMEOUT).await?;
    let frozen = async {
        until_ready(&link.handle).await?;
        freeze(&mut link.control, id).await
    };
    tokio::select! {
        biased;
        // A command that was denied the network might be ready, and yet not work.
        Some(_) = link.incoming.next() => return Err(RecordError::Network),
        frozen = frozen => frozen?,
    }
    Ok(link)
}

async fn until_ready(guest: &MuxHandle) -> Result<(), RecordError> {
    let (send, recv) = guest.open(Priority::Control).map_err(io::Error::other)?;
    let (mut reader, mut writer) = streams::framed(recv, send);
    let kind = Some(stream_open::Kind::Envd(EnvdOpen::default()));
    writer.send_message(FrameKind::Open, &StreamOpen { kind, ..StreamOpen::default() }).await?;
    reader
        .next()
        .await?
        .filter(|frame| frame.is(FrameKind::EgressOpened))
        .ok_or(RecordError::NotReady)?;
    let mut writer = writer.into_inner();
    writer.write_all(INIT).await?;
    writer.flush().await?;
    // The guest sends nothing before it has the request, so nothing is buffered.
    let (mut reader, _) = reader.into_parts();
    let mut status = [0; READY.len()];
    tokio::io::AsyncReadExt::read_exact(&mut reader, &mut status).await?;
    if status == READY { Ok(()) } else { Err(RecordError::NotReady) }
}

async fn freeze(control: &mut Control, id: ForkId) -> Result<(), RecordError> {
    let command = Some(guest_command::Command::Freeze(Freeze { fork_id: id.to_vec() }));
    control.commands.send_message(FrameKind::Command, &GuestCommand { command }).await?;
    while let Some(frame) = control.events.next().await? {
        if let Ok(ControlEvent::Frozen(frozen)) = parse_event(&frame) {
            return frozen.error.map_or(Ok(()), |_| Err(RecordError::NotFrozen));
        }
    }
    Err(RecordError::NotFrozen)
}

async fn save(
    vm: &Vm,
    origin: &Origin<'_>,
    work: &Path,
    images: &MemoryImages,
    id: ForkId,
) -> Result<Draft, RecordError> {
    let disk = work.join(UPPER);
    let bytes = origin.driver.snapshot_bytes(vm, origin.spec.memory_mib);
    space::make_room(origin.dir, bytes, &disk).await;
    let space = space::reserve(work, bytes, &disk).map_err(|_| RecordError::NoSpace)?;
    let draft = images.begin(&id.to_string(), space)?;

    let source = Source {
        project: origin.assignment.project.clone(),
        project_id: origin.project_id,
        image: origin.image.digest.clone(),
    };
    store::write(&draft.path(), SOURCE, &serde_json::to_vec(&source).map_err(io::Error::from)?)?;

    vm.pause().await?;
    origin.driver.save(vm, &draft.saved()).await?;
    let copy = draft.path().join(UPPER);
    let copied = tokio::task::spawn_blocking(move || disks::replace(&disk, &copy)).await;
    copied.map_err(io::Error::other)??;
    Ok(draft)
}
