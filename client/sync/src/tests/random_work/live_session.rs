//! A session that is held between two rounds, so that a test knows what its own edits replace.

use std::sync::Arc;

use tokio::sync::watch;
use towline_filesync::restrictions::Restrictions;

use crate::tests::conditions::FaultyWatcher;
use crate::tests::support::{Pair, barrier, eventually};
use crate::{Direction, Report, SyncSession};

#[derive(Clone, Copy, PartialEq)]
enum Gate {
    Open,
    Closed,
    /// It is closed, and a round waits at it.
    Reached,
}

pub(super) struct LiveSession {
    session: SyncSession,
    watcher: FaultyWatcher,
    gate: Keeper,
}

/// Opens the gate when it is dropped, so that a failed test can end.
struct Keeper(watch::Sender<Gate>);

impl Drop for Keeper {
    fn drop(&mut self) {
        self.0.send_replace(Gate::Open);
    }
}

impl LiveSession {
    /// Starts a session, which begins with the first barrier.
    pub(super) fn start(pair: &Pair, watcher: &FaultyWatcher) -> Self {
        let gate = watch::Sender::new(Gate::Open);
        let shared = gate.clone();
        // Each round begins by reading the policy's rules.
        let session = pair.start_restricted(Arc::new(move || {
            let gate = shared.clone();
            Box::pin(async move {
                let mut changes = gate.subscribe();
                while *changes.borrow_and_update() != Gate::Open {
                    gate.send_if_modified(|gate| {
                        let is_closed = *gate == Gate::Closed;
                        *gate = if is_closed { Gate::Reached } else { *gate };
                        is_closed
                    });
                    changes.changed().await?;
                }
                Ok(Restrictions::default())
            })
        }));
        Self { session, watcher: watcher.clone(), gate: Keeper(gate) }
    }

    pub(super) async fn barrier(&self, direction: Direction) -> Report {
        self.run(barrier(&self.session.handle(), direction)).await
    }

    /// Syncs while a future runs, and then until the current round has ended.
    pub(super) async fn run<T>(&self, during: impl Future<Output = T>) -> T {
        self.gate.0.send_replace(Gate::Open);
        let done = during.await;
        self.gate.0.send_replace(Gate::Closed);
        eventually("the next round", || {
            self.watcher.report("a path that starts a round");
            *self.gate.0.borrow() == Gate::Reached
        })
        .await;
        done
    }

    pub(super) async fn end(self) {
        drop(self.gate);
        self.session.end().await;
    }
}
