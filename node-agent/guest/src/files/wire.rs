//! The two queues between a session's thread and its stream. They carry frames, with compression,
//! and change notifications.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use towline_filesync::compression::{Compressor, Decompressor};
use towline_filesync::wire::{self, FilesKind};
use towline_proto::frame::Frame;
use towline_streams::ReadinessNotifier;

use super::session::Fault;
use crate::refusal::Refusal;

/// Debounce interval that coalesces the events of one file operation.
const DEBOUNCE: Duration = Duration::from_micros(500);

/// Scan interval while only files that are open for writing change.
const OPEN_FILE_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum wait for a file that may be closing: ext4 first writes out a file that replaces another.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// An event for a session.
#[derive(Debug)]
pub(super) enum Input {
    /// A frame from the client.
    Frame(Frame),
    /// Something may have changed in the tree.
    Changed,
}

/// Both queues.
#[derive(Debug)]
pub(super) struct Wire {
    incoming: mpsc::Receiver<Input>,
    changes: mpsc::WeakSender<Input>,
    outgoing: mpsc::Sender<Frame>,
    unpacker: Option<Decompressor>,
    /// Locked while a frame is sent, because compressed frames must stay in order.
    packer: Mutex<Option<Compressor>>,
    alarm: Option<ReadinessNotifier>,
    unfinished: Unfinished,
    /// Duration of the last scan.
    last_scan_time: Duration,
}

/// The time of the last scan that found only files open for writing.
#[derive(Debug, Default)]
struct Unfinished(Option<Instant>);

impl Wire {
    /// Creates the wire. `changes` is a weak sender for `incoming`, so it does not keep the session
    /// alive.
    pub(super) fn new(
        incoming: mpsc::Receiver<Input>,
        changes: mpsc::WeakSender<Input>,
        outgoing: mpsc::Sender<Frame>,
    ) -> Self {
        Self {
            incoming,
            changes,
            outgoing,
            unpacker: None,
            packer: Mutex::default(),
            alarm: None,
            unfinished: Unfinished::default(),
            last_scan_time: Duration::ZERO,
        }
    }

    /// Returns whether no input is queued.
    pub(super) fn is_idle(&self) -> bool {
        self.incoming.is_empty()
    }

    /// Waits for the next input. Returns `None` once the client has ended the stream.
    pub(super) fn next(&mut self) -> Result<Option<Input>, Fault> {
        let frame = match self.incoming.blocking_recv() {
            Some(Input::Frame(frame)) if wire::is(&frame, FilesKind::Packed) => frame,
            other => return Ok(other),
        };
        let unpacker = match self.unpacker.take() {
            Some(unpacker) => unpacker,
            None => Decompressor::new().map_err(no_memory)?,
        };
        Ok(Some(Input::Frame(self.unpacker.insert(unpacker).decompress(&frame)?)))
    }

    /// Enables compression for subsequent frames.
    pub(super) fn pack(&self, window_log: u32) -> Result<(), Fault> {
        let packer = Compressor::new(window_log).map_err(no_memory)?;
        *self.packer.lock() = Some(packer);
        Ok(())
    }

    pub(super) fn send(&self, kind: FilesKind, message: &impl Message) -> Result<(), Fault> {
        self.send_frame(wire::frame(kind, message))
    }

    pub(super) fn send_frame(&self, frame: Frame) -> Result<(), Fault> {
        let mut packer = self.packer.lock();
        let frame = match &mut *packer {
            Some(packer) => packer.compress(&frame).map_err(no_memory)?,
            None => frame,
        };
        self.outgoing.blocking_send(frame).map_err(|_| Fault::Disconnected)
    }

    pub(super) fn is_watching(&self) -> bool {
        self.alarm.is_some()
    }

    /// Starts change notifications. One is delivered, and then one more after each
    /// [`Self::scan_done`].
    pub(super) fn watch(&mut self, tree: OwnedFd) -> io::Result<()> {
        let changes = self.changes.clone();
        let _inside = tokio::runtime::Handle::current().enter();
        self.alarm = Some(ReadinessNotifier::new(tree, DEBOUNCE, move || {
            let changes = changes.upgrade();
            async move {
                if let Some(changes) = changes {
                    let _ = changes.send(Input::Changed).await;
                }
            }
        })?);
        Ok(())
    }

    /// Repeats the last notification after a delay, in place of [`Self::scan_done`].
    pub(super) fn notify_after(&self, delay: Duration) {
        let changes = self.changes.clone();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(changes) = changes.upgrade() {
                let _ = changes.send(Input::Changed).await;
            }
        });
    }

    /// Schedules another notification soon, for a file that is still open.
    pub(super) fn schedule_rescan(&self) {
        if let Some(alarm) = &self.alarm {
            alarm.recheck(CLOSE_TIMEOUT);
        }
    }

    /// Rearms notifications after a scan that took `took`. `unfinished` is set if it found only
    /// open files.
    ///
    /// The delay is the shorter of the last two scan durations. That leaves the workload half the
    /// time, without stalling for seconds after a single scan of a large tree.
    pub(super) fn scan_done(&mut self, took: Duration, unfinished: bool) {
        let rest = if unfinished { self.unfinished.found(Instant::now()) } else { Duration::ZERO };
        let usual = std::mem::replace(&mut self.last_scan_time, took).min(took);
        if let Some(alarm) = &self.alarm {
            alarm.rearm(usual.max(rest));
        }
    }
}

impl Unfinished {
    /// Records such a scan and returns the delay before the next. An editor's save finishes
    /// quickly, so only repeated occurrences are throttled.
    fn found(&mut self, now: Instant) -> Duration {
        let before = self.0.replace(now);
        let goes_on =
            before.is_some_and(|before| now.duration_since(before) < OPEN_FILE_INTERVAL * 2);
        if goes_on { OPEN_FILE_INTERVAL } else { Duration::ZERO }
    }
}

fn no_memory(error: io::Error) -> Fault {
    Refusal::io("compressing the sandbox's files", &error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeatedly_open_files_are_throttled() {
        let begin = Instant::now();
        let mut unfinished = Unfinished::default();
        let mut found = |at_ms| unfinished.found(begin + Duration::from_millis(at_ms));
        assert_eq!(
            [found(0), found(5), found(110)],
            [Duration::ZERO, OPEN_FILE_INTERVAL, OPEN_FILE_INTERVAL]
        );
        assert_eq!(found(1000), Duration::ZERO, "a later, unrelated save");
    }
}
