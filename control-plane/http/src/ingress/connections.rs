//! The connections from clients. Anybody can open one, so those without an authorised request give
//! way to new ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The open connections, by their addresses in memory.
type Table = Arc<Mutex<HashMap<usize, Arc<Connection>>>>;

/// All connections. Dropping it closes them.
#[derive(Debug)]
pub(super) struct Connections {
    open: Table,
    max: usize,
}

/// One connection.
#[derive(Debug)]
pub(super) struct Connection {
    /// Cancelling it closes the connection.
    pub(super) closed: CancellationToken,
    /// The number of its exchanges.
    pub(super) exchanges: AtomicUsize,
    has_traffic: AtomicBool,
    /// The time since which the client has accepted none of the data that waits for it.
    blocked: Mutex<Option<Instant>>,
    /// The time of the latest request, or else of connecting.
    used: Mutex<Instant>,
}

/// A connection's place in the table.
#[derive(Debug)]
pub(super) struct Admitted {
    open: Table,
    connection: Arc<Connection>,
}

impl Connections {
    pub(super) fn new(max: usize) -> Self {
        Self { open: Table::default(), max }
    }

    /// Adds a connection, unless the table is full of connections with exchanges.
    pub(super) fn admit(&self) -> Option<Admitted> {
        let mut open = self.open.lock();
        if open.len() >= self.max {
            let spare =
                open.iter().filter(|(_, other)| other.exchanges.load(Ordering::Relaxed) == 0);
            let oldest = *spare.min_by_key(|(_, other)| *other.used.lock())?.0;
            open.remove(&oldest)?.closed.cancel();
        }

        let connection = Arc::new(Connection {
            closed: CancellationToken::new(),
            exchanges: AtomicUsize::new(0),
            has_traffic: AtomicBool::new(false),
            blocked: Mutex::default(),
            used: Mutex::new(Instant::now()),
        });
        open.insert(Arc::as_ptr(&connection).addr(), Arc::clone(&connection));
        Some(Admitted { open: Arc::clone(&self.open), connection })
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        self.open.lock().values().for_each(|connection| connection.closed.cancel());
    }
}

impl Connection {
    pub(super) fn note_request(&self) {
        *self.used.lock() = Instant::now();
    }

    pub(super) fn note_traffic(&self) {
        self.has_traffic.store(true, Ordering::Relaxed);
    }

    pub(super) fn note_write(&self, is_accepted: bool) {
        let mut blocked = self.blocked.lock();
        if is_accepted {
            self.note_traffic();
            *blocked = None;
        } else {
            blocked.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn blocked_since(&self) -> Option<Instant> {
        *self.blocked.lock()
    }

    /// Returns whether there was traffic since the last call.
    pub(super) fn take_traffic(&self) -> bool {
        self.has_traffic.swap(false, Ordering::Relaxed)
    }
}

impl Admitted {
    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.open.lock().remove(&Arc::as_ptr(&self.connection).addr());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_without_an_exchange_give_way() {
        let connections = Connections::new(2);
        let busy = || {
            let admitted = connections.admit().unwrap();
            admitted.connection.exchanges.store(1, Ordering::Relaxed);
            admitted
        };
        let first = busy();
        let idle = connections.admit().unwrap();
        let second = busy();
        assert!(idle.connection.closed.is_cancelled() && !first.connection.closed.is_cancelled());
        drop(idle);
        assert!(connections.admit().is_none());
        drop(second);
        assert!(connections.admit().is_some());
        drop(connections);
        assert!(first.connection.closed.is_cancelled());
    }
}
