//! Followed execs: detached commands that the guest agent serves to clients of the E2B API.
//!
//! Any number of followers read the output, and the slowest applies backpressure. Without one the
//! process runs freely, and only its newest output is retained. Input needs no attachment.
//! `envd/backlog.rs` keeps following for a client that has stopped reading.

use std::sync::Arc;

use bytes::Bytes;
use rustix::rand::{GetRandomFlags, getrandom};
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_proto::v1::{ExecStart, ExitStatus};

use super::output::{Chunk, FIRST_FOLLOWER};
use super::pumps::{OutputKind, retained_max};
use super::start::window;
use super::window::resize;
use super::{Exec, ExecKey, ExecTable, Phase, State};
use crate::refusal::Refusal;
use crate::workload::{Workload, signal_group};

/// The client id under which input without an attachment is written.
const CLIENT: u64 = u64::MAX;
const OUTPUTS: [OutputKind; 2] = [OutputKind::Stdout, OutputKind::Stderr];

/// A reader of a followed exec's output.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(crate) exec: Arc<Exec>,
    id: u64,
    /// The outputs in the order of their turns.
    turns: [OutputKind; 2],
}

/// The next thing that a process has done.
#[derive(Debug)]
pub(crate) enum Followed {
    Output(OutputKind, Vec<u8>),
    Ended(ExitStatus),
}

impl Follower {
    /// Starts a process, and follows it from its first byte.
    pub(crate) async fn start(table: &Arc<ExecTable>, start: ExecStart) -> Result<Self, Refusal> {
        let mut key = ExecKey::default();
        getrandom(&mut key, GetRandomFlags::INSECURE)
            .map_err(|error| Refusal::io("cannot choose an id for the command", &error.into()))?;
        let exec = table.launch_as(key, ExecStart { detached: true, ..start }, true)?;
        let follower = Self { exec, id: FIRST_FOLLOWER, turns: OUTPUTS };
        follower.exec.until_started().await?;
        Ok(follower)
    }

    /// Follows a process from its next byte.
    pub(crate) fn join(exec: Arc<Exec>) -> Self {
        let id = exec.change(|state| {
            let id = state.attach(false, 0);
            for which in OUTPUTS {
                state.output(which).follow(id);
            }
            id
        });
        Self { exec, id, turns: OUTPUTS }
    }

    /// Waits for more output, or after all of it for the exit status. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Followed {
        let next = self.exec.until(|state| self.take(state)).await;
        self.turns.reverse();
        // The pumps may be waiting for room.
        self.exec.change(|_| ());
        next
    }

    fn take(&self, state: &mut State) -> Option<Followed> {
        for which in self.turns {
            let bytes = state.with_output(which, |output| {
                let bytes = output.read_for(self.id, DATA_CHUNK_MAX);
                output.trim(retained_max());
                bytes
            });
            if let Some(bytes) = bytes {
                return Some(Followed::Output(which, bytes));
            }
        }

        let Phase::Ended(status) = &state.phase else { return None };
        state.delivered = true;
        Some(Followed::Ended(status.clone()))
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.exec.change(|state| {
            for which in OUTPUTS {
                state.with_output(which, |output| {
                    output.unfollow(self.id);
                    output.trim(retained_max());
                });
            }
        });
    }
}

impl Exec {
    /// Queues input, and waits while the process is behind. An attached client loses its
    /// attachment, because its offsets are no longer valid. Returns false if the input is closed.
    pub(crate) async fn write(&self, mut bytes: Bytes) -> bool {
        loop {
            let chunk = bytes.split_to(bytes.len().min(DATA_CHUNK_MAX));
            // A copy, so that the queue does not keep the whole request in memory.
            let chunk = Bytes::copy_from_slice(&chunk);

            let is_queued = self
                .until(|state| {
                    if !state.stdin.is_open() {
                        return Some(false);
                    }
                    if state.stdin.buffered() >= DATA_CHUNK_MAX {
                        return None;
                    }
                    state.take_input();
                    Some(state.with_stdin(|stdin| stdin.push(stdin.accepted(), &chunk)).is_ok())
                })
                .await;

            // `until` does not notify, so wake the input pump.
            self.change(|_| ());
            if !is_queued || bytes.is_empty() {
                return is_queued;
            }
        }
    }

    /// Ends the input after the bytes that are queued.
    pub(crate) fn close_input(&self) {
        self.change(|state| {
            if state.stdin.is_open() {
                state.take_input();
                let _ = state.stdin.finish(state.stdin.accepted());
            }
        });
    }

    /// Signals every process of the command. Those that survive no longer delay the exec's end.
    pub(crate) async fn terminate(&self, workload: &Workload, signal: i32) {
        self.change(|state| {
            state.lingers = false;
            state.is_terminated = true;
        });
        if let Some(cgroups) = workload.cgroups() {
            // A process that is blocked in the kernel exits later.
            let _ = cgroups.signal_exec(&self.key, signal).await;
        } else if let Some(running) = self.lock().running() {
            signal_group(running.pid, signal);
        }
    }

    /// Sets the size of the terminal.
    pub(crate) fn resize(self: &Arc<Self>, rows: u32, columns: u32) -> Result<(), Refusal> {
        resize(self, window(rows, columns), false)
            .map_err(|error| Refusal::io("cannot change the terminal's size", &error.into()))
    }

    /// Returns up to `max` of the newest bytes of each output.
    pub(crate) fn tail(&self, max: usize) -> Vec<u8> {
        let state = self.lock();
        let mut tail = Vec::new();
        for output in [&state.stdout, &state.stderr] {
            let from = output.end().saturating_sub(max as u64);
            if let Some(Chunk::Bytes(_, bytes)) = output.at(from, max) {
                tail.extend(bytes);
            }
        }
        tail
    }
}

impl State {
    fn take_input(&mut self) {
        let attachment = self.attach(true, CLIENT);
        self.changed_by = CLIENT;
        self.detach(attachment, false);
    }
}
