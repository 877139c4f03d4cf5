//! The guest's part of the sandbox's feed: commands' exits, processes, changed files, connections,
//! listeners and folder sync.
//!
//! `bpf` observes the workload exactly. Without it, as on a shared kernel, `sampler` finds the
//! processes that live long enough. `tracker` turns both into events, which wait in `queue` until the
//! node has them. The state is global, because it describes the one kernel or namespace of this
//! process, and exists before the sandbox is configured.

mod bpf;
mod queue;
mod sampler;
mod tracker;

use std::os::fd::{AsFd, OwnedFd};
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use towline_proto::events::truncate_argv;
use towline_proto::v1::{
    CommandEvent, DroppedEvents, ExecStart, ExitStatus, FeedKind, GuestEvents, GuestEventsOpen,
    ProcessEvent, StreamErrorCode, exit_status::How, feed_entry::What,
};
use towline_streams::FrameReader;

use crate::exec::{Exec, ExecKey};
use crate::net::Network;
use crate::nonblocking::NonBlocking;
use crate::refusal::Refusal;
use bpf::Sensors;
use queue::Queue;
use tracker::Tracker;

/// Minimum interval between reads of the sensors, so that a busy workload is interrupted less.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);
/// Time that a shutdown waits for the node to take the last events.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
/// Signalled when the queue changes.
static CHANGED: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
/// Signalled when a command starts.
static STARTED: Notify = Notify::const_new();

#[derive(Debug, Default)]
struct State {
    sensors: Option<Sensors>,
    /// The reason why there are no sensors, until it has been reported.
    problem: Option<String>,
    tracker: Tracker,
    queue: Queue,
}

/// Runs a change after reading the sensors, so that events keep their order.
fn with_state<T>(change: impl FnOnce(&mut State) -> T) -> T {
    let mut state = STATE.lock();
    let before = state.queue.version();

    let State { sensors, tracker, queue, .. } = &mut *state;
    let lost = sensors.as_mut().map_or(0, |it| it.drain(|record| tracker.take(&record, queue)));
    queue.count_dropped(FeedKind::Unspecified, lost);

    let result = change(&mut state);
    if state.queue.version() != before {
        CHANGED.send_replace(());
    }
    result
}

/// Returns the clock of the sensors.
fn now() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::try_from(time).unwrap_or_default()
}

/// Starts observing. On its own kernel this must precede the hello, so that templates have the
/// sensors and a warm start spends nothing on them. Needs a tokio runtime.
pub fn start(kernel: crate::boot::Kernel, network: &Network) {
    let attached = match kernel {
        crate::boot::Kernel::Own => Sensors::attach()
            .and_then(|it| Ok((NonBlocking::watch(it.as_fd().try_clone_to_owned()?)?, it)))
            .map_err(|error| format!("the guest kernel cannot run the sensors: {error}")),
        crate::boot::Kernel::Shared => Err("`process` isolation".to_owned()),
    };

    with_state(|state| {
        state.tracker.network = Some(network.clone());
        match attached {
            Ok((ring, sensors)) => {
                state.sensors = Some(sensors);
                tokio::spawn(read_sensors(ring));
            }
            Err(problem) => {
                state.problem = Some(problem);
                tokio::spawn(sampler::run());
            }
        }
    });
}

/// Discards all events, before any node has asked for them.
pub(crate) fn discard() {
    with_state(|state| {
        let network = std::mem::take(&mut state.tracker).network;
        state.tracker.network = network;
        state.queue = Queue::default();
    });
}

async fn read_sensors(ring: NonBlocking) {
    while ring.next_edge().await.is_ok() {
        with_state(|_| ());
        sleep(DRAIN_INTERVAL).await;
    }
}

/// A command, from just before its process exists.
#[derive(Debug)]
pub(crate) struct Command {
    event: CommandEvent,
    process: ProcessEvent,
    cgroup: u64,
}

impl Command {
    /// Announces a command whose process will start in this cgroup.
    pub(crate) fn new(
        key: &ExecKey,
        mut process: ProcessEvent,
        user: String,
        cgroup: Option<&OwnedFd>,
    ) -> Self {
        process.exec_id = key.to_vec();
        process.truncated = truncate_argv(&mut process.argv);

        let cgroup = cgroup.and_then(|it| rustix::fs::fstat(it).ok()).map_or(0, |it| it.st_ino);
        with_state(|state| state.tracker.commands.insert(cgroup, key.to_vec()));

        let exec_id = key.to_vec();
        let argv = process.argv.clone();
        let truncated = process.truncated;
        let event = CommandEvent { exec_id, argv, truncated, user, ..CommandEvent::default() };
        Self { event, process, cgroup }
    }

    /// Records the command's process, unless the sensors do.
    pub(crate) fn started(&mut self, pid: u32) {
        let process = ProcessEvent { pid, ..std::mem::take(&mut self.process) };
        self.process.pid = pid;
        with_state(|state| {
            if let Some(reason) = state.problem.take() {
                let gap = DroppedEvents { kind: FeedKind::Unspecified.into(), count: 0, reason };
                state.queue.push(now(), What::Dropped(gap));
            }
            if state.sensors.is_none() {
                state.tracker.exec(now(), process, &mut state.queue);
            }
        });
        STARTED.notify_one();
    }

    pub(crate) fn exited(mut self, exec: &Exec, status: &ExitStatus) {
        let event = exit_of(std::mem::take(&mut self.event), exec, status.clone());
        with_state(|state| {
            state.tracker.exit(now(), self.process.pid, status.how, &mut state.queue);
            state.queue.push(now(), event);
        });
    }
}

impl Drop for Command {
    fn drop(&mut self) {
        with_state(|state| state.tracker.commands.remove(&self.cgroup));
    }
}

/// Records the start of a command for which the node sees no exec stream.
pub(crate) fn requested(key: &ExecKey, start: &ExecStart) {
    let mut argv = start.argv.clone();
    let truncated = truncate_argv(&mut argv);
    let user = start.user.as_ref().map(|user| user.name.clone()).unwrap_or_default();
    let event =
        CommandEvent { exec_id: key.to_vec(), argv, truncated, user, ..CommandEvent::default() };
    with_state(|state| state.queue.push(now(), What::Command(event)));
}

/// Records a command that could not start, with the exit code that its client reports.
pub(crate) fn refused(exec: &Exec, refusal: &Refusal) {
    let code = match refusal.code {
        StreamErrorCode::CommandNotFound => 127,
        StreamErrorCode::CannotExecute => 126,
        _ => 125,
    };
    let exit =
        ExitStatus { how: Some(How::Code(code)), reason: refusal.message.clone(), usage: None };
    let exec_id = exec.key.to_vec();
    let argv = exec.info.argv.clone();
    let event = exit_of(CommandEvent { exec_id, argv, ..CommandEvent::default() }, exec, exit);
    with_state(|state| state.queue.push(now(), event));
}

fn exit_of(event: CommandEvent, exec: &Exec, exit: ExitStatus) -> What {
    let duration_ms = millis(exec.started.elapsed());
    What::Command(CommandEvent { exit: Some(exit), duration_ms, ..event })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Counts one change that sync has moved. `mount` is a volume's path, or empty for the folder.
pub(crate) fn synced(mount: &[u8], upload: bool, bytes: u64) {
    with_state(|state| state.queue.count_sync(now(), mount, upload, (1, bytes)));
}

/// Counts the files of an initial upload.
pub(crate) fn uploaded_initially(files: u64, bytes: u64) {
    with_state(|state| state.queue.count_sync(now(), &[], true, (files, bytes)));
}

/// Discards the events of the sandbox that this one is a clone of.
pub(crate) fn become_clone() {
    with_state(|state| state.queue = Queue::default());
}

/// Waits for a limited time until the node has taken all events.
pub(crate) async fn flush() {
    let mut changes = CHANGED.subscribe();
    let taken = async {
        while !with_state(|state| state.queue.is_flushed()) && changes.changed().await.is_ok() {}
    };
    let _ = timeout(FLUSH_TIMEOUT, taken).await;
}

/// Returns the answer to the node's request, or `None` if the node has left. `folder` is the path
/// of the workspace folder.
pub(crate) async fn answer<R: AsyncRead + Unpin>(
    open: GuestEventsOpen,
    folder: &[u8],
    reader: &mut FrameReader<R>,
) -> Option<GuestEvents> {
    let mut changes = CHANGED.subscribe();
    loop {
        changes.borrow_and_update();
        let (batch, due) = with_state(|state| state.queue.batch(now(), open, folder));
        if !open.wait || !batch.entries.is_empty() {
            return Some(batch);
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(due.unwrap_or_default()), if due.is_some() => {}
            _ = reader.next() => return None,
        }
    }
}
