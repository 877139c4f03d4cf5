//! Streams the layer for `tow save`: every change against the image with its content, in byte order
//! of paths.
//!
//! The workload is frozen for a consistent snapshot, but only up to a timeout, and the result
//! reports whether that sufficed. The walk runs on a dedicated thread.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::fs::{SeekFrom, major, minor, seek};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    FileType, LayerDone, LayerEntry, LayerOpen, LayerPart, LayerXattr, StreamErrorCode,
};
use towline_streams::{FrameReader, FrameWriter};

use crate::changes::{
    AgentPaths, Change, ChangeKind, Excluded, FileId, Kind, Meta, OpenFile, Project, Visitor,
    WalkError, WalkOptions, walk_with,
};
use crate::diff::{Trees, file_type, refusal};
use crate::refusal::Refusal;
use crate::workload::{FreezeReason, Workload};
use crate::{copy, files, root};

/// Maximum time for which the workload is frozen, beyond which its peers would consider it dead.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of content that is sent inline with its entry.
const SMALL_MAX: u64 = 64 << 10;
/// Maximum bytes in a LAYER_DATA frame.
const DATA_MAX: usize = 512 << 10;
/// Maximum entries per batch, and its approximate size limit.
const ENTRIES_MAX: usize = 1000;
const PART_MAX: usize = 512 << 10;
/// Interval at which a batch is sent, even an empty one.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum frames queued for the node.
const QUEUE_MAX: usize = 4;

/// Serves one layer stream after its OPEN frame.
pub async fn serve<R, W>(
    open: LayerOpen,
    trees: Trees,
    workload: &Workload,
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let done = tokio::select! {
        done = stream_changes(open, trees, workload, &mut writer) => done,
        // The node sends nothing more, so it has disconnected or violated the protocol.
        _ = reader.next() => return,
    };
    let _ = match done {
        Ok(done) => writer.send_message(FrameKind::LayerDone, &done).await,
        Err(refusal) => writer.send_message(FrameKind::Error, &refusal.to_message()).await,
    };
    let _ = writer.finish().await;
}

async fn stream_changes<W: AsyncWrite + Unpin>(
    open: LayerOpen,
    trees: Trees,
    workload: &Workload,
    writer: &mut FrameWriter<W>,
) -> Result<LayerDone, Refusal> {
    // Freezing the workload does not stop file sync or copies, so lock those too.
    let folder_guard = match &trees.project {
        Some((_, folder)) if open.with_folder => Some(files::pause(folder).await),
        _ => None,
    };
    let copies = copy::pause().await;
    let frozen = Frozen::new(workload).await;
    let is_still =
        frozen.is_some() && copies.is_some() && folder_guard.as_ref().is_none_or(Option::is_some);

    let (frames, mut queued_frames) = mpsc::channel(QUEUE_MAX);
    let (ended, end) = oneshot::channel();
    std::thread::Builder::new()
        .name("layer".into())
        .spawn(move || {
            let _ = ended.send(trees.layer(&open, frames));
        })
        .map_err(|error| Refusal::io("cannot start a thread for the files", &error))?;

    // Release the workload after the timeout even if the walk is not done. The layer is then
    // completed from a running workload, and no longer shows one instant.
    let one_instant = {
        let mut forwarding = std::pin::pin!(forward_frames(&mut queued_frames, writer));
        let in_time = tokio::select! {
            () = &mut forwarding => true,
            () = sleep(FREEZE_TIMEOUT), if frozen.is_some() => false,
        };
        let one_instant = in_time && is_still;
        drop((frozen, copies, folder_guard));
        if !in_time {
            forwarding.await;
        }
        one_instant
    };

    // Unblock the thread if it is still sending.
    drop(queued_frames);
    let Ok(done) = end.await else {
        return Err(Refusal::new(
            StreamErrorCode::Internal,
            "the thread that reads the files died",
        ));
    };
    Ok(LayerDone { one_instant, ..done? })
}

async fn forward_frames<W: AsyncWrite + Unpin>(
    queued_frames: &mut mpsc::Receiver<Frame>,
    writer: &mut FrameWriter<W>,
) {
    while let Some(frame) = queued_frames.recv().await {
        if writer.send(&frame).await.is_err() {
            return;
        }
    }
}

/// Keeps the workload frozen until dropped.
struct Frozen<'a>(&'a Workload);

impl<'a> Frozen<'a> {
    async fn new(workload: &'a Workload) -> Option<Self> {
        match workload.freeze(FreezeReason::Save).await {
            Ok(()) => Some(Self(workload)),
            Err(error) => {
                crate::agent::log(&format!("saving without freezing the workload: {error}"));
                None
            }
        }
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.thaw(FreezeReason::Save) {
            crate::agent::log(&format!("cannot thaw the workload: {error}"));
        }
    }
}

impl Trees {
    fn layer(&self, open: &LayerOpen, frames: mpsc::Sender<Frame>) -> Result<LayerDone, Refusal> {
        let upper = self.open(&self.upper)?;
        let below = self.open(&self.below)?;
        let project = if open.with_folder { Some(self.project()?) } else { None };
        let wanted = WalkOptions { whole: open.whole, project, bytecode: true };
        let mut own = self.agent_paths()?;
        if open.with_temporary {
            own.keep_temporary();
        }

        let mut batcher = Batcher::new(frames);
        let walked = walk_with(&upper, &below, &own, &wanted, &mut batcher);
        walked.and_then(|()| batcher.send()).map_err(|error| refusal(&error))?;
        Ok(LayerDone { with_temporary: open.with_temporary, ..batcher.done })
    }

    fn project(&self) -> Result<Project, Refusal> {
        let Some((at, folder)) = &self.project else {
            let why = "the sandbox has no workspace folder (`--no-sync`): save it without \
                       `--with-folder`";
            return Err(Refusal::invalid(why));
        };

        let names = at.split(|&byte| byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
        let path = names.collect::<Vec<_>>().join(&b'/');

        let shown = format!("/{}", String::from_utf8_lossy(&path));
        if AgentPaths::is_beneath_volatile(&path) {
            let why = format!(
                "the workspace folder {shown} is in a volatile directory, which images exclude; move \
                 the folder elsewhere, or save without `--with-folder`"
            );
            return Err(Refusal::invalid(why));
        }
        if !root::is_symlink_free(&self.root, &path) {
            let why = format!(
                "the path to the workspace folder {shown} has a symlink or a non-directory in the \
                 image; save without `--with-folder`"
            );
            return Err(Refusal::invalid(why));
        }

        Ok(Project { folder: self.open(folder)?, path })
    }
}

/// Sends entries and content.
struct Batcher {
    frames: mpsc::Sender<Frame>,
    part: LayerPart,
    part_len: usize,
    last_sent: Instant,
    /// The first path seen of each hard-linked file.
    names: BTreeMap<FileId, Vec<u8>>,
    done: LayerDone,
}

impl Batcher {
    fn new(frames: mpsc::Sender<Frame>) -> Self {
        let (part, names, done) = Default::default();
        Self { frames, part, part_len: 0, last_sent: Instant::now(), names, done }
    }

    fn send(&mut self) -> Result<(), WalkError> {
        let mut part = std::mem::take(&mut self.part);
        part.looked_at = self.done.looked_at;
        self.part_len = 0;
        self.last_sent = Instant::now();

        self.frame(Frame::message(FrameKind::LayerPart, &part))
    }

    fn frame(&self, frame: Frame) -> Result<(), WalkError> {
        self.frames.blocking_send(frame).map_err(|_| WalkError::Stopped)
    }

    fn add(&mut self, entry: LayerEntry, len: usize) -> Result<(), WalkError> {
        self.part_len += len;
        self.part.entries.push(entry);

        let is_full = self.part.entries.len() >= ENTRIES_MAX || self.part_len >= PART_MAX;
        if is_full { self.send() } else { Ok(()) }
    }

    fn file(&mut self, path: Vec<u8>, now: &OpenFile) -> Result<(), WalkError> {
        let Meta { kind, mode, uid, gid, size, device, links, modified_s } = now.meta;
        let mut entry = LayerEntry {
            r#type: file_type(kind).into(),
            path: path.clone(),
            mode,
            uid,
            gid,
            modified_s,
            ..LayerEntry::default()
        };

        // Only the first name of a hard-linked file carries its content.
        if kind == Kind::Regular && links > 1 {
            if let Some(first) = self.names.get(&now.node) {
                entry.hard_link = first.clone();
                let len = path.len() + first.len();
                return self.add(entry, len);
            }
            self.names.insert(now.node, path.clone());
            entry.has_links = true;
        }

        let xattrs = now.xattrs().map_err(|error| WalkError::at(&path, error))?;
        let mut len = path.len();
        for (name, value) in xattrs {
            len += name.len() + value.len();
            entry.xattrs.push(LayerXattr { name, value });
        }

        match kind {
            Kind::Symlink => {
                entry.target = now.target().map_err(|error| WalkError::at(&path, error))?;
                len += entry.target.len();
            }
            Kind::Character | Kind::Block => {
                entry.device_major = major(device);
                entry.device_minor = minor(device);
            }
            Kind::Regular => {
                entry.size = size;
                let mut file = now.content().map_err(|error| WalkError::at(&path, error))?;
                if size > SMALL_MAX {
                    // The content follows in frames of its own, so the entry must be sent first.
                    self.add(entry, len)?;
                    self.send()?;
                    return self.content(&path, &mut file, size);
                }

                file.take(size)
                    .read_to_end(&mut entry.content)
                    .map_err(|error| WalkError::at(&path, error))?;
                if entry.content.len() as u64 != size {
                    return Err(WalkError::Truncated { path });
                }
                len += entry.content.len();
            }
            Kind::Directory | Kind::Fifo => {}
        }
        self.add(entry, len)
    }

    /// Sends exactly `size` bytes of a file, encoding holes by their length.
    fn content(&mut self, path: &[u8], file: &mut File, size: u64) -> Result<(), WalkError> {
        let mut offset = 0;
        while offset < size {
            let data = seek_data(file, offset, size).map_err(|error| WalkError::at(path, error))?;
            if data > offset {
                let zeros = (data - offset).to_le_bytes().to_vec();
                self.frame(Frame::raw(FrameKind::LayerHole, zeros))?;
                offset = data;
                continue;
            }

            let most = (size - offset).min(DATA_MAX as u64);
            let mut piece = Vec::with_capacity(usize::try_from(most).unwrap_or(DATA_MAX));
            let len = file
                .take(most)
                .read_to_end(&mut piece)
                .map_err(|error| WalkError::at(path, error))?;
            if len == 0 {
                return Err(WalkError::Truncated { path: path.to_vec() });
            }
            offset += len as u64;
            self.frame(Frame::raw(FrameKind::LayerData, Bytes::from(piece)))?;
        }

        self.last_sent = Instant::now();
        Ok(())
    }
}

/// Seeks to the next data at or after `from` and returns its offset, or `size` if there is none.
fn seek_data(file: &File, from: u64, size: u64) -> std::io::Result<u64> {
    let data = match seek(file.as_fd(), SeekFrom::Data(from)) {
        Ok(data) => data.min(size),
        // Either only a hole remains, or the file was truncated and the next read detects that.
        Err(Errno::NXIO) if file.metadata()?.len() >= size => return Ok(size),
        Err(Errno::NXIO) => from,
        // The file system does not support `SEEK_DATA`.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => from,
        Err(error) => return Err(error.into()),
    };
    seek(file.as_fd(), SeekFrom::Start(data))?;
    Ok(data)
}

impl Visitor for Batcher {
    fn change(&mut self, change: Change, now: Option<&OpenFile>) -> Result<(), WalkError> {
        let Change { path, what } = change;
        let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
        match (what, now) {
            (ChangeKind::Removed(_), _) | (_, None) => {
                let len = path.len();
                let r#type = FileType::Unspecified.into();
                self.add(LayerEntry { path, r#type, ..LayerEntry::default() }, len)
            }
            (ChangeKind::Added(_) | ChangeKind::Changed { .. }, Some(_))
                if name.starts_with(b".wh.") =>
            {
                Err(WalkError::ReservedName { path })
            }
            (ChangeKind::Added(_) | ChangeKind::Changed { .. }, Some(now)) => self.file(path, now),
        }
    }

    /// Includes unchanged parents. Docker and Podman unpack each layer separately, and a missing
    /// parent would become owned by root.
    fn ancestor(&mut self, path: &[u8], folder: &OpenFile) -> Result<(), WalkError> {
        self.file(path.to_vec(), folder)
    }

    fn progress(&mut self, new: bool) -> Result<(), WalkError> {
        self.done.looked_at += u64::from(new);
        if self.last_sent.elapsed() >= FLUSH_INTERVAL { self.send() } else { Ok(()) }
    }

    fn excluded(&mut self, why: Excluded) {
        match why {
            Excluded::Socket => self.done.sockets += 1,
            Excluded::Volatile => self.done.volatile += 1,
        }
    }
}
