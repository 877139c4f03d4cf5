//! The two queues between a session's thread and its stream: frames, expanded and compressed, and the
//! word that something has changed in the tree.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use prost::Message;
use tokio::sync::mpsc;
use towline_filesync::packed::{Packer, Unpacker};
use towline_filesync::wire::{self, FilesKind};
use towline_proto::frame::Frame;
use towline_streams::Alarm;

use super::session::Fault;
use crate::refusal::Refusal;

/// What a program does with a file comes in several events: they are looked at together.
const TOGETHER: Duration = Duration::from_micros(500);

/// How often a tree is looked at in which nothing but unfinished files changes.
const UNFINISHED: Duration = Duration::from_millis(100);

/// Longest wait for a file whose closing may be under way: ext4 writes out one that replaces another.
const CLOSING_MAX: Duration = Duration::from_secs(20);

/// What a session waits for.
#[derive(Debug)]
pub(super) enum Input {
    /// The laptop says something.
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
    unpacker: Option<Unpacker>,
    /// Held while a frame goes out: packed frames must stay in order.
    packer: Mutex<Option<Packer>>,
    alarm: Option<Alarm>,
    unfinished: Unfinished,
    /// What the last look took.
    took: Duration,
}

/// When there was last a look that found nothing but unfinished files.
#[derive(Debug, Default)]
struct Unfinished(Option<Instant>);

impl Wire {
    /// `changes` leads to `incoming`; it does not keep the session alive.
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
            took: Duration::ZERO,
        }
    }

    /// Whether nothing waits.
    pub(super) fn is_quiet(&self) -> bool {
        self.incoming.is_empty()
    }

    /// What comes next; `None` when the laptop ended the stream.
    pub(super) fn next(&mut self) -> Result<Option<Input>, Fault> {
        let frame = match self.incoming.blocking_recv() {
            Some(Input::Frame(frame)) if wire::is(&frame, FilesKind::Packed) => frame,
            other => return Ok(other),
        };
        let unpacker = match self.unpacker.take() {
            Some(unpacker) => unpacker,
            None => Unpacker::new().map_err(no_memory)?,
        };
        Ok(Some(Input::Frame(self.unpacker.insert(unpacker).unpack(&frame)?)))
    }

    /// Compresses frames from here on.
    pub(super) fn pack(&self, window_log: u32) -> Result<(), Fault> {
        let packer = Packer::new(window_log).map_err(no_memory)?;
        *self.packer.lock().unwrap_or_else(PoisonError::into_inner) = Some(packer);
        Ok(())
    }

    pub(super) fn send(&self, kind: FilesKind, message: &impl Message) -> Result<(), Fault> {
        self.send_frame(wire::frame(kind, message))
    }

    pub(super) fn send_frame(&self, frame: Frame) -> Result<(), Fault> {
        let mut packer = self.packer.lock().unwrap_or_else(PoisonError::into_inner);
        let frame = match &mut *packer {
            Some(packer) => packer.pack(&frame).map_err(no_memory)?,
            None => frame,
        };
        self.outgoing.blocking_send(frame).map_err(|_| Fault::Cut)
    }

    pub(super) fn is_watching(&self) -> bool {
        self.alarm.is_some()
    }

    /// Says from now on when the tree may have changed: once, and again after each
    /// [`Self::looked`].
    pub(super) fn watch(&mut self, tree: OwnedFd) -> io::Result<()> {
        let changes = self.changes.clone();
        let _inside = tokio::runtime::Handle::current().enter();
        self.alarm = Some(Alarm::new(tree, TOGETHER, move || {
            let changes = changes.upgrade();
            async move {
                if let Some(changes) = changes {
                    let _ = changes.send(Input::Changed).await;
                }
            }
        })?);
        Ok(())
    }

    /// Says again soon that the tree may have changed, for a file that is open.
    pub(super) fn look_again(&self) {
        if let Some(alarm) = &self.alarm {
            alarm.ring_again(CLOSING_MAX);
        }
    }

    /// The changes that were told of have been looked at. That took so long: as long again belongs to the
    /// workload, if the look before did, too. After a single one at a large tree, nothing would be told for
    /// seconds. `unfinished`: all of them will go on.
    pub(super) fn looked(&mut self, took: Duration, unfinished: bool) {
        let rest = if unfinished { self.unfinished.found(Instant::now()) } else { Duration::ZERO };
        let usual = std::mem::replace(&mut self.took, took).min(took);
        if let Some(alarm) = &self.alarm {
            alarm.seen_to(usual.max(rest));
        }
    }
}

impl Unfinished {
    /// There was one now; returns how long they are left alone. What is being saved is finished in a moment:
    /// only what is found so again and again goes on.
    fn found(&mut self, now: Instant) -> Duration {
        let before = self.0.replace(now);
        let goes_on = before.is_some_and(|before| now.duration_since(before) < UNFINISHED * 2);
        if goes_on { UNFINISHED } else { Duration::ZERO }
    }
}

fn no_memory(error: io::Error) -> Fault {
    Refusal::io("compressing the sandbox's files", &error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_left_alone_only_when_it_is_found_unfinished_again() {
        let begin = Instant::now();
        let mut unfinished = Unfinished::default();
        let mut found = |at_ms| unfinished.found(begin + Duration::from_millis(at_ms));
        assert_eq!([found(0), found(5), found(110)], [Duration::ZERO, UNFINISHED, UNFINISHED]);
        assert_eq!(found(1000), Duration::ZERO, "somebody saves another one");
    }
}
