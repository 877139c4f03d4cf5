//! The commands that a sandbox starts again at each boot, as its guest last reported them.
//!
//! The guest's own records go back in time with a restored disk. This copy lies beside the disk, so
//! that a restore neither forgets a command nor revives one. Only the same sandbox ever reads it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prost::Message as _;
use tokio::time::sleep;
use towline_proto::frame::Frame;
use towline_proto::ids::SandboxId;
use towline_proto::limits::{FRAME_BODY_MAX, RESTARTING_BYTES_MAX};
use towline_proto::v1::guest_event::Event;
use towline_proto::v1::{GuestConfigure, GuestEvent, RestartingCommands};

use super::{Guest, Guests, log};
use crate::crashes;

/// Minimum interval between two reports that are stored.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// The name of the file, which is an encoded `RestartingCommands`.
const FILE: &str = "restarting.v1";

/// Returns the path of the file, which lies beside the newest log.
fn path(newest_log: &Path) -> PathBuf {
    newest_log.with_file_name(FILE)
}

/// Returns the stored commands, unless the guest has never reported them.
pub(crate) fn read(newest_log: &Path) -> Option<RestartingCommands> {
    RestartingCommands::decode(&fs::read(path(newest_log)).ok()?[..]).ok()
}

/// Stores a report, and returns whether the commands have changed.
pub(crate) fn store(newest_log: &Path, reported: &RestartingCommands) -> bool {
    let unknown = RestartingCommands { commands: Vec::new(), unknown: true };
    let reported = if reported.encoded_len() <= RESTARTING_BYTES_MAX { reported } else { &unknown };

    let before = read(newest_log);
    if before.as_ref() != Some(reported)
        && log::replace(&path(newest_log), &reported.encode_to_vec()).is_err()
    {
        // The guest's own records are better than an outdated copy.
        let _ = fs::remove_file(path(newest_log));
    }
    reported.unknown || before.unwrap_or_default() != *reported
}

impl Guest {
    /// Stores a frame of the control stream, if it reports the restarting commands.
    pub(super) async fn note_restarting(&self, newest_log: &Path, frame: &Frame) {
        let Ok(GuestEvent { event: Some(Event::Restarting(reported)) }) = frame.decode() else {
            return;
        };
        let newest_log = newest_log.to_owned();
        if crashes::spawn_blocking(move || store(&newest_log, &reported)).await.unwrap_or(false) {
            self.has_new_commands.store(true, Relaxed);
        }
        // The guest chooses how often it reports.
        sleep(REPORT_INTERVAL).await;
    }
}

impl Guests {
    /// Returns the sandboxes whose restarting commands have changed since the last call.
    pub(crate) fn take_with_new_commands(&self) -> Vec<SandboxId> {
        let guests = self.guests.lock();
        let changed = guests.values().filter(|guest| guest.has_new_commands.swap(false, Relaxed));
        changed.map(|guest| guest.sandbox).collect()
    }
}

/// Adds the stored commands to a guest's configuration, if they fit into its frame.
pub(crate) fn add_to(configure: &mut GuestConfigure, newest_log: &Path) {
    if configure.restored_ms == 0 {
        return;
    }
    configure.restarting = read(newest_log).filter(|stored| !stored.unknown);
    if configure.encoded_len() > FRAME_BODY_MAX {
        configure.restarting = None;
    }
}
