//! The guest side of file sync: applies the client's changes to the folder and reports its content.
//! The client resolves all conflicts.
//!
//! A session is blocking code on its own thread between two bounded queues (`wire.rs`). This module
//! connects those to the stream. Only one session at a time has a tree's lock (`lock.rs`).

mod burst;
mod clean_stop;
mod command_delay;
mod group;
mod ignored;
mod index;
mod initial;
mod lock;
mod ops;
mod restored;
mod session;
mod wire;

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedMutexGuard, mpsc};
use towline_filesync::tree::Parts;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::{GUEST_PROTOCOL, VOLUME_PROTOCOL};
use towline_proto::v1::{FilesOpen, StreamErrorCode};
use towline_streams::{FrameReader, FrameWriter};

use crate::outer_repository::Mounter;
use crate::refusal::Refusal;
pub(crate) use command_delay::commands_released;
pub(crate) use initial::adopt;
use lock::TreeLock;
pub use restored::open_tree;
use session::Session;
use wire::{Input, Wire};

/// Capacity of each queue. With the frame size limit, this bounds a session's memory.
const QUEUE: usize = 4;

/// Serves one files stream after its OPEN frame, for the folder at `root`, owned by `uid` and
/// `gid`.
pub async fn serve<R, W>(
    open: FilesOpen,
    reader: FrameReader<R>,
    writer: FrameWriter<W>,
    root: &Path,
    uid: u32,
    gid: u32,
) where
    R: AsyncRead + Unpin + Send + 'static,
    W: AsyncWrite + Unpin + Send + 'static,
{
    serve_session(prepare(&open, root, uid, gid), reader, writer).await;
}

/// Like [`serve`], but also mounts a repository outside the folder for the workload.
pub(crate) async fn serve_in_sandbox<R, W>(
    open: FilesOpen,
    reader: FrameReader<R>,
    writer: FrameWriter<W>,
    root: &Path,
    mounter: Mounter,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut session = prepare(&open, root, mounter.owner.uid, mounter.owner.gid);
    if open.volume.is_none()
        && let Ok(session) = &mut session
    {
        session.mounter = Some(mounter);
    }
    serve_session(session, reader, writer).await;
}

async fn serve_session<R, W>(
    session: Result<Session, Refusal>,
    reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let served = match session {
        Ok(session) => carry(session, reader, &mut writer).await,
        Err(refusal) => Err(refusal),
    };
    if let Err(refusal) = served {
        let _ = writer.send_message(FrameKind::Error, &refusal.to_message()).await;
    }
    let _ = writer.finish().await;
}

/// Time for which a save or shutdown waits for an active sync session.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks the folder against sync and deletes its partial files. Returns `None` if a session does
/// not release it in time.
pub(crate) async fn pause(root: &Path) -> Option<impl Drop + Send + use<>> {
    lock(root).await
}

/// Locks the folder for the guest's shutdown, flushes it, and records that the stop was clean.
pub async fn close(root: &Path) -> Option<impl Drop + Send + use<>> {
    let guard = lock(root).await?;
    let root = root.to_owned();
    let index = guard.state_at(guard.sequence());
    // Without the marker, the stop counts as a crash.
    let _ = tokio::task::spawn_blocking(move || clean_stop::mark(&root, &index)).await;
    Some(guard)
}

async fn lock(root: &Path) -> Option<OwnedMutexGuard<index::Index>> {
    let mut guard = tokio::time::timeout(LOCK_TIMEOUT, index::of(root).lock_owned()).await.ok()?;
    guard.parts = Parts::default();
    Some(guard)
}

fn prepare(open: &FilesOpen, root: &Path, uid: u32, gid: u32) -> Result<Session, Refusal> {
    if open.protocol == VOLUME_PROTOCOL && open.volume.is_none() {
        let text = "the sandbox's node is too old for volumes: upgrade it";
        return Err(Refusal::new(StreamErrorCode::Unsupported, text));
    }
    if ![GUEST_PROTOCOL, VOLUME_PROTOCOL].contains(&open.protocol) {
        let text = format!(
            "file sync version {} was requested; this guest agent supports {GUEST_PROTOCOL}",
            open.protocol
        );
        return Err(Refusal::new(StreamErrorCode::Unsupported, text));
    }

    let tree_lock = TreeLock::new(index::of(root));
    let mut session = Session::new(root, uid, gid, tree_lock)
        .map_err(|error| Refusal::io("opening the folder", &error))?;
    session.mount = open.volume.as_ref().map(|volume| volume.path.clone()).unwrap_or_default();
    session.is_review = open.session_id.is_empty();
    Ok(session)
}

/// Runs the session and relays its frames until it or the stream ends.
async fn carry<R, W>(
    session: Session,
    mut reader: FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> Result<(), Refusal>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let (to_session, incoming) = mpsc::channel(QUEUE);
    let (outgoing, mut from_session) = mpsc::channel::<Frame>(QUEUE);
    let wire = Wire::new(incoming, to_session.downgrade(), outgoing);
    let work = tokio::task::spawn_blocking(move || session.run(wire));

    // When the client's half ends, the session still has to send its last frames. So `feed` never
    // completes, and only `drain` ends the stream.
    let feed = async {
        while let Ok(Some(frame)) = reader.next().await {
            if to_session.send(Input::Frame(frame)).await.is_err() {
                break;
            }
        }
        drop(to_session);
        std::future::pending::<()>().await;
    };
    let drain = async {
        while let Some(frame) = from_session.recv().await {
            if writer.send(&frame).await.is_err() {
                break;
            }
        }
        // A session that can no longer send ends at its next frame.
        drop(from_session);
        let ended = work.await.map_err(io::Error::other);
        ended.map_err(|error| Refusal::io("synchronising files", &error))?
    };

    tokio::select! {
        () = feed => Ok(()),
        ended = drain => ended,
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rustix::io::Errno;
    use towline_filesync::tree::{Root, Stage};
    use towline_filesync::{BLOCK, Stamp, TreePath};

    use super::*;

    /// Creates a folder with a partial file, and returns it with the staging directory's path.
    async fn folder() -> (tempfile::TempDir, PathBuf) {
        let scratch = tempfile::tempdir().unwrap();
        let mut stage = Stage::open(&Root::open(scratch.path()).unwrap(), None, false).unwrap();
        let mut part = stage.part(1 << 20).unwrap();
        part.block(0, &[1; BLOCK]).unwrap();
        let path = TreePath::from_bytes(b"f").unwrap();
        index::of(scratch.path()).lock().await.parts.keep(path, Stamp::default(), part, stage);
        let kept = scratch.path().join(".tow-stage");
        assert!(kept.exists());
        (scratch, kept)
    }

    #[tokio::test]
    async fn holding_a_folder_deletes_partial_files() {
        let (scratch, kept) = folder().await;
        assert!(pause(scratch.path()).await.is_some());
        assert!(!kept.exists());
    }

    #[tokio::test]
    async fn partial_files_are_deleted_on_a_full_disk() {
        let (scratch, kept) = folder().await;
        let tree_lock = TreeLock::new(index::of(scratch.path()));
        let mut session = Session::new(scratch.path(), 0, 0, tree_lock).unwrap();
        let written = tokio::task::spawn_blocking(move || {
            let full = || io::Error::from(Errno::NOSPC);
            ops::retry_if_full(&mut session, |_| if kept.exists() { Err(full()) } else { Ok(()) })
        });
        assert!(matches!(written.await.unwrap(), Ok(Ok(()))));
    }
}
