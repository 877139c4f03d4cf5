//! The authorised requests and WebSockets in progress: counts them, and ends those whose share has
//! ended, that are silent, or that are stalled beyond their owner's limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use towline_proto::ids::SandboxId;
use towline_proto::v1;

use super::connections::Connection;
use super::limits::{
    CHECK_INTERVAL, EXCHANGES_MAX, SANDBOX_EXCHANGES_MAX, SILENCE_TIMEOUT, USER_EXCHANGES_MAX,
    USER_STALLED_MAX,
};
use super::refusal::Refusal;

/// All exchanges.
#[derive(Debug, Default)]
pub(super) struct Exchanges(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    by_sandbox: HashMap<SandboxId, HashMap<u64, Open>>,
    by_owner: HashMap<String, usize>,
    total: usize,
    next_id: u64,
}

#[derive(Debug)]
struct Open {
    owner: String,
    share: v1::Share,
    connection: Arc<Connection>,
    heard: Instant,
}

/// One exchange, which is counted until it is dropped.
#[derive(Debug)]
pub(super) struct Exchange {
    table: Arc<Mutex<Table>>,
    sandbox: SandboxId,
    id: u64,
}

impl Exchanges {
    pub(super) fn begin(
        &self,
        sandbox: SandboxId,
        owner: &str,
        share: &v1::Share,
        connection: &Arc<Connection>,
    ) -> Result<Exchange, Refusal> {
        let mut table = self.0.lock();
        let counts = [
            (
                table.by_sandbox.get(&sandbox).map_or(0, HashMap::len),
                SANDBOX_EXCHANGES_MAX,
                "sandbox",
            ),
            (
                table.by_owner.get(owner).copied().unwrap_or(0),
                USER_EXCHANGES_MAX,
                "sandbox's owner",
            ),
            (table.total, EXCHANGES_MAX, "ingress"),
        ];
        if let Some((_, max, scope)) = counts.into_iter().find(|(count, max, _)| count >= max) {
            return Err(Refusal::Busy { scope, max });
        }

        let id = table.next_id;
        table.next_id += 1;
        table.total += 1;
        *table.by_owner.entry(owner.to_owned()).or_default() += 1;
        connection.exchanges.fetch_add(1, Ordering::Relaxed);
        let open = Open {
            owner: owner.to_owned(),
            share: share.clone(),
            connection: Arc::clone(connection),
            heard: Instant::now(),
        };
        table.by_sandbox.entry(sandbox).or_default().insert(id, open);
        Ok(Exchange { table: Arc::clone(&self.0), sandbox, id })
    }

    /// Returns the sandboxes that have exchanges.
    pub(super) fn sandboxes(&self) -> Vec<SandboxId> {
        self.0.lock().by_sandbox.keys().copied().collect()
    }

    /// Returns the shares that a sandbox's exchanges rely on.
    pub(super) fn shares(&self, sandbox: SandboxId) -> Vec<v1::Share> {
        let table = self.0.lock();
        let mut shares = Vec::new();
        for open in table.by_sandbox.get(&sandbox).into_iter().flat_map(HashMap::values) {
            if !shares.contains(&open.share) {
                shares.push(open.share.clone());
            }
        }
        shares
    }

    /// Closes the connections that have been stalled longest, of each owner who has too many.
    pub(super) fn close_stalled(&self, now: Instant) {
        let table = self.0.lock();
        let mut by_owner: HashMap<&str, Vec<(Instant, &Connection)>> = HashMap::new();
        for open in table.by_sandbox.values().flat_map(HashMap::values) {
            if let Some(since) = open.connection.blocked_since()
                && now.duration_since(since) >= CHECK_INTERVAL
            {
                by_owner.entry(&open.owner).or_default().push((since, &open.connection));
            }
        }

        for stalled in by_owner.values_mut() {
            stalled.sort_unstable_by_key(|(since, _)| *since);
            for (_, connection) in stalled.iter().rev().skip(USER_STALLED_MAX) {
                connection.closed.cancel();
            }
        }
    }

    /// Closes the connections of a sandbox's exchanges that are silent or rely on an `ended` share.
    pub(super) fn close(&self, sandbox: SandboxId, ended: &[v1::Share], now: Instant) {
        let mut table = self.0.lock();
        for open in table.by_sandbox.get_mut(&sandbox).into_iter().flat_map(HashMap::values_mut) {
            if open.connection.take_traffic() {
                open.heard = now;
            }
            if ended.contains(&open.share) || now.duration_since(open.heard) >= SILENCE_TIMEOUT {
                open.connection.closed.cancel();
            }
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        let Some(of_sandbox) = table.by_sandbox.get_mut(&self.sandbox) else { return };
        let Some(open) = of_sandbox.remove(&self.id) else { return };
        if of_sandbox.is_empty() {
            table.by_sandbox.remove(&self.sandbox);
        }
        if let Some(count) = table.by_owner.remove(&open.owner).filter(|count| *count > 1) {
            table.by_owner.insert(open.owner, count - 1);
        }
        table.total -= 1;
        open.connection.exchanges.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::super::connections::{Admitted, Connections};
    use super::*;

    fn sandbox(number: u64) -> SandboxId {
        SandboxId::from_parts(number, [0; 10])
    }

    #[test]
    fn a_sandbox_or_an_owner_leaves_room_for_others() {
        let exchanges = Exchanges::default();
        let connections = Connections::new(1);
        let admitted = connections.admit().unwrap();
        let mut held = Vec::new();
        let mut fill = |number: u64, owner: &str| loop {
            let share = v1::Share::default();
            match exchanges.begin(sandbox(number), owner, &share, admitted.connection()) {
                Ok(exchange) => held.push(exchange),
                Err(_) => break held.len(),
            }
        };
        assert_eq!(fill(0, "a"), SANDBOX_EXCHANGES_MAX);
        assert_eq!((1..10).map(|number| fill(number, "a")).max(), Some(USER_EXCHANGES_MAX));
        let all = (10..30).map(|number| fill(number, &number.to_string())).max();
        assert_eq!(all, Some(EXCHANGES_MAX));
        drop(held);
        let table = exchanges.0.lock();
        assert!(table.total == 0 && table.by_owner.is_empty() && table.by_sandbox.is_empty());
    }

    #[test]
    fn only_stalled_exchanges_beyond_their_owners_limit_are_closed() {
        let exchanges = Exchanges::default();
        let connections = Connections::new(1000);
        let open = |owner: &str, is_accepted| {
            let admitted = connections.admit().unwrap();
            admitted.connection().note_write(is_accepted);
            let exchange =
                exchanges.begin(sandbox(0), owner, &v1::Share::default(), admitted.connection());
            (admitted, exchange)
        };
        let spared = [open("a", true), open("b", false)];
        let stalled: Vec<_> = (0..USER_STALLED_MAX + 3).map(|_| open("a", false)).collect();
        exchanges.close_stalled(Instant::now() + CHECK_INTERVAL);
        let closed = |all: &[(Admitted, _)]| {
            all.iter().filter(|(admitted, _)| admitted.connection().closed.is_cancelled()).count()
        };
        assert_eq!((closed(&spared), closed(&stalled)), (0, 3));
    }

    #[test]
    fn silence_and_ended_shares_close_only_their_connections() {
        let exchanges = Exchanges::default();
        let connections = Connections::new(3);
        let share = |id: u8| v1::Share { id: vec![id], ..Default::default() };
        let [silent, active, revoked] = [1, 1, 2].map(|id| {
            let admitted = connections.admit().unwrap();
            let exchange = exchanges.begin(sandbox(0), "a", &share(id), admitted.connection());
            (Arc::clone(admitted.connection()), admitted, exchange)
        });
        let closed = || [&silent, &active, &revoked].map(|open| open.0.closed.is_cancelled());
        exchanges.close(sandbox(0), &[share(2)], Instant::now());
        assert_eq!(closed(), [false, false, true]);
        active.0.note_traffic();
        exchanges.close(sandbox(0), &[], Instant::now() + SILENCE_TIMEOUT);
        assert_eq!(closed(), [true, false, true]);
    }
}
