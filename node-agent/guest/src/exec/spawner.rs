//! The thread that clones the workload's processes. It has joined the workload's pid namespace for
//! its children and so cannot create threads. Nothing else may run on it.
//!
//! The guest agent's threads stay in the outer namespace, and the guest agent still reaps the
//! children.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::process::Pid;
use tokio::sync::{mpsc, oneshot};

use super::child::Child;

type SpawnResult = io::Result<(Pid, OwnedFd)>;

/// Capacity of the spawn queue. Further callers wait, and the exec limit bounds their number.
const QUEUE_MAX: usize = 64;

/// A handle to the spawner thread. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Spawner {
    jobs: mpsc::Sender<(Child, oneshot::Sender<SpawnResult>)>,
}

fn died() -> io::Error {
    io::Error::other("the spawner thread died")
}

impl Spawner {
    /// Starts the thread. Its children are created in the pid namespace of `init`, if given.
    pub(crate) fn start(init: Option<Arc<OwnedFd>>) -> io::Result<Self> {
        let (jobs, mut inbox) = mpsc::channel::<(Child, oneshot::Sender<SpawnResult>)>(QUEUE_MAX);
        let (ready, is_ready) = std::sync::mpsc::channel();
        std::thread::Builder::new().name("spawner".into()).spawn(move || {
            let entered = init.map_or(Ok(()), |init| {
                let kinds = rustix::thread::ThreadNameSpaceType::PROCESS_ID;
                rustix::thread::move_into_thread_name_spaces(init.as_fd(), kinds)
            });
            let usable = entered.is_ok();
            let _ = ready.send(entered);

            while usable && let Some((child, answer)) = inbox.blocking_recv() {
                let _ = answer.send(child.spawn());
            }
        })?;

        is_ready.recv().map_err(|_| died())??;
        Ok(Self { jobs })
    }

    /// Clones the child.
    pub(crate) async fn spawn(&self, child: Child) -> SpawnResult {
        let (answer, answered) = oneshot::channel();
        self.jobs.send((child, answer)).await.map_err(|_| died())?;
        answered.await.map_err(|_| died())?
    }
}
