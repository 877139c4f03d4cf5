//! Copies the logs and exit statuses of a guest's commands to the sandbox's directory, where they
//! outlive the VM.
//!
//! Nothing is synced, and a full disk loses only output. The guest chooses the content, so both the
//! size and the rate are limited.

mod file;
mod store;

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::COMMANDS_KEPT_MAX;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{CommandUpdate, CommandUpdates, CommandUpdatesOpen, LogOpen, LogPart};

use super::Guest;
use crate::crashes;
use file::LogFile;
pub(super) use file::replace;
use store::LogStore;
pub(crate) use store::{commands, export, import, read_command, without_secrets};

/// Minimum interval between requests. An answer also costs a microsecond per byte.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between requests, for each log that an answer changes.
const UPDATE_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the files up to date. `newest` is the path of the newest main command's log. Returns only if
/// the guest agent does not serve a valid log, as the oldest ones do not.
pub(super) async fn copy(guest: &Guest, newest: &Path) {
    copy_all(guest, newest).await;
    copy_newest(guest, newest).await;
}

/// Copies the logs of all commands. Returns if the guest agent does not serve them.
async fn copy_all(guest: &Guest, newest: &Path) -> Option<()> {
    // Start from scratch, also after a restart of the node agent: the guest has its whole logs.
    let mut open = CommandUpdatesOpen::default();
    let path = newest.to_owned();
    let mut store = crashes::spawn_blocking(move || LogStore::open(path)).await.ok()?;
    loop {
        let frame = request(guest, Kind::CommandUpdates(open)).await;
        if !frame.is(FrameKind::CommandUpdates) {
            return None;
        }
        let mut answer: CommandUpdates = frame.decode().ok()?;
        answer.updates.truncate(COMMANDS_KEPT_MAX);

        // The pause before the next request grows with the work that this answer causes.
        let writes: Duration = answer.updates.iter().map(|_| UPDATE_INTERVAL).sum();
        let stored = answer.updates.iter().filter_map(CommandUpdate::position).collect();
        open = CommandUpdatesOpen { continues: true, stored };

        let storing = crashes::spawn_blocking(move || {
            store.apply(answer);
            store
        });
        store = storing.await.ok()?;
        sleep(pause_after(&frame).max(writes)).await;
    }
}

/// Copies the log of the newest main command, which is all that an older guest agent has.
async fn copy_newest(guest: &Guest, path: &Path) -> Option<()> {
    let mut open = LogOpen { wait: true, from_node: true, ..LogOpen::default() };
    let mut file = LogFile::new(path.to_owned());
    loop {
        let frame = request(guest, Kind::Log(open.clone())).await;
        let part = file::parse(&frame)?;
        open.offset = part.end();
        open.ended = part.ended;
        open.exec_id.clone_from(&part.exec_id);

        let storing = crashes::spawn_blocking(move || {
            if let Err(error) = file.store(&part) {
                tracing::debug!(%error, path = ?file.path, "could not store a command's output");
            }
            file
        });
        file = storing.await.ok()?;
        sleep(pause_after(&frame)).await;
    }
}

/// Repeats a request until the guest answers it.
async fn request(guest: &Guest, kind: Kind) -> Frame {
    loop {
        match guest.request(kind.clone()).await {
            Some(frame) => return frame,
            None => sleep(RETRY_INTERVAL).await,
        }
    }
}

fn pause_after(answer: &Frame) -> Duration {
    REQUEST_INTERVAL.max(Duration::from_micros(answer.body.len() as u64))
}

/// Returns the stored log, which has no `exec_id` if there is none. Blocks.
pub(crate) fn read(path: &Path) -> LogPart {
    file::load(path).after(b"", 0)
}
