//! Admission control for streams: which sandboxes accept new streams, and when open streams must
//! end.
//!
//! A sandbox's output passes through a [`Pass`]. A sandbox that may be rescheduled to another node
//! can send only while the node holds a lease. The lease is checked on every write, so this holds
//! even if the process has been stalled for an hour.
//!
//! The core sets the gates and the tunnel queries them. The table is locked only for lookups.

mod uploads;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio::sync::watch;
use towline_node_core::Gate;
use towline_proto::ids::SandboxId;
use towline_proto::v1::StreamErrorCode;

use crate::host::boottime;

/// The reason why a stream is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    /// The machine-readable code.
    pub code: StreamErrorCode,
    /// The human-readable message.
    pub message: String,
}

impl Refused {
    /// Creates a refusal.
    pub fn new(code: StreamErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// The gates of all sandboxes.
#[derive(Debug, Default)]
pub struct Gates {
    gates: Mutex<BTreeMap<SandboxId, GateEntry>>,
    lease: Arc<Lease>,
    uploads: uploads::Uploads,
}

/// The node's lease from the control plane.
#[derive(Debug, Default)]
struct Lease {
    /// Expiry time on the boot clock, in milliseconds.
    until: AtomicU64,
}

impl Lease {
    fn holds(&self) -> bool {
        boottime().as_millis() < u128::from(self.until.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct GateEntry {
    gate: Gate,
    /// Dropped to revoke the admitted streams.
    open: Option<watch::Sender<()>>,
    /// The node's lease, if this sandbox's streams need it.
    lease: Option<Arc<Lease>>,
}

/// The permission of an open stream.
#[derive(Debug, Clone)]
pub struct Pass {
    open: watch::Receiver<()>,
    lease: Option<Arc<Lease>>,
}

impl Pass {
    /// Waits until the pass is revoked.
    pub async fn revoked(mut self) {
        while self.open.changed().await.is_ok() {}
    }

    /// Returns whether the sandbox's output may be sent now.
    pub fn holds(&self) -> bool {
        let has_lease = self.lease.as_ref().is_none_or(|lease| lease.holds());
        has_lease && self.open.has_changed().is_ok()
    }

    /// Wraps a writer so that writes fail once the pass no longer holds.
    pub fn guard<W>(&self, out: W) -> Guarded<W> {
        Guarded { out, pass: self.clone() }
    }
}

/// The writer returned by [`Pass::guard`].
#[derive(Debug)]
pub struct Guarded<W> {
    out: W,
    pass: Pass,
}

impl<W: AsyncWrite + Unpin> AsyncWrite for Guarded<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.pass.holds() {
            let why = "the sandbox has stopped, or this node's lease has expired";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        }
        Pin::new(&mut self.out).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.out).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.out).poll_shutdown(cx)
    }
}

impl Gates {
    /// Sets the lease's expiry time, on the boot clock.
    pub fn renew(&self, until: Duration) {
        let until = u64::try_from(until.as_millis()).unwrap_or(u64::MAX);
        self.lease.until.store(until, Ordering::Relaxed);
    }

    /// Sets a sandbox's gate, and whether its streams need the lease.
    pub fn set(&self, sandbox: SandboxId, gate: Gate, needs_lease: bool) {
        let lease = needs_lease.then(|| Arc::clone(&self.lease));
        let mut gates = self.gates.lock();
        let old = gates.remove(&sandbox).and_then(|entry| entry.open);
        let open = match &gate {
            // Streams admitted before a pause continue after it.
            Gate::Open { .. } => Some(old.unwrap_or_default()),
            Gate::Closing { .. } => old,
            Gate::Shut { .. } => None,
        };
        gates.insert(sandbox, GateEntry { gate, open, lease });
        self.uploads.changed.notify_waiters();
    }

    /// Shuts a sandbox's gate if `is_unused` holds, and returns whether it does. No stream is admitted
    /// in between.
    pub(crate) fn shut_if(&self, sandbox: SandboxId, is_unused: impl FnOnce() -> bool) -> bool {
        let mut gates = self.gates.lock();
        let Some(entry) = gates.get_mut(&sandbox) else { return false };
        if !is_unused() {
            return false;
        }

        entry.gate = Gate::Shut { reason: "it is asleep".into() };
        entry.open = None;
        true
    }

    /// Removes the gate of a destroyed sandbox.
    pub fn forget(&self, sandbox: SandboxId) {
        self.gates.lock().remove(&sandbox);
    }

    /// Admits a client's stream whose ticket has this epoch.
    pub fn enter(&self, sandbox: SandboxId, epoch: u64) -> Result<Pass, Refused> {
        self.admit(sandbox, Some(epoch))
    }

    /// Admits a stream that the sandbox's own guest opened.
    pub fn enter_running(&self, sandbox: SandboxId) -> Result<Pass, Refused> {
        self.admit(sandbox, None)
    }

    fn admit(&self, sandbox: SandboxId, epoch: Option<u64>) -> Result<Pass, Refused> {
        let gates = self.gates.lock();
        let Some(GateEntry { gate, open, lease }) = gates.get(&sandbox) else {
            return Err(not_running("it is not ready, or not here"));
        };
        let current = match gate {
            Gate::Open { epoch } => *epoch,
            Gate::Closing { reason } | Gate::Shut { reason } => return Err(not_running(reason)),
        };

        if lease.as_ref().is_some_and(|lease| !lease.holds()) {
            return Err(not_running("this node has lost touch with the control plane"));
        }
        if let Some(epoch) = epoch
            && epoch != current
        {
            let message =
                format!("the ticket is for epoch {epoch}, but the sandbox is at epoch {current}");
            return Err(Refused::new(StreamErrorCode::Ticket, message));
        }

        let open = open.as_ref().ok_or_else(|| not_running("it is shutting down"))?;
        Ok(Pass { open: open.subscribe(), lease: lease.clone() })
    }
}

fn not_running(reason: &str) -> Refused {
    let message = format!("the sandbox is not running on this node: {reason}");
    Refused::new(StreamErrorCode::NotRunning, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn streams_survive_closing_and_end_when_shut() {
        let gates = Gates::default();
        let id = SandboxId::from_bytes([1; 16]);
        assert_eq!(gates.enter(id, 1).unwrap_err().code, StreamErrorCode::NotRunning);
        gates.set(id, Gate::Open { epoch: 2 }, false);
        assert_eq!(gates.enter(id, 1).unwrap_err().code, StreamErrorCode::Ticket);
        let pass = gates.enter(id, 2).unwrap();
        let mut revoked = tokio::spawn(pass.revoked());
        gates.set(id, Gate::Closing { reason: "being stopped".into() }, false);
        assert!(gates.enter(id, 2).unwrap_err().message.contains("being stopped"));
        tokio::task::yield_now().await;
        assert!(!revoked.is_finished());
        gates.set(id, Gate::Open { epoch: 2 }, false);
        tokio::task::yield_now().await;
        assert!(!revoked.is_finished(), "the stream survives a pause");
        gates.set(id, Gate::Shut { reason: "stopped".into() }, false);
        (&mut revoked).await.unwrap();
    }

    #[tokio::test]
    async fn leased_output_stops_when_the_lease_expires() {
        use tokio::io::AsyncWriteExt as _;

        let gates = Gates::default();
        let free = SandboxId::from_bytes([1; 16]);
        let leased = SandboxId::from_bytes([2; 16]);
        gates.set(free, Gate::Open { epoch: 1 }, false);
        gates.set(leased, Gate::Open { epoch: 1 }, true);
        assert!(gates.enter(leased, 1).unwrap_err().message.contains("lost touch"));
        gates.renew(boottime() + Duration::from_secs(60));
        let passes = [gates.enter(free, 1).unwrap(), gates.enter(leased, 1).unwrap()];
        let mut out = passes.each_ref().map(|pass| pass.guard(Vec::new()));
        for out in &mut out {
            out.write_all(b"heard").await.unwrap();
        }
        // Simulate a long stall of this process.
        gates.renew(boottime());
        out[0].write_all(b" too").await.unwrap();
        assert_eq!(
            out[1].write(b" too").await.unwrap_err().kind(),
            io::ErrorKind::ConnectionAborted
        );
        assert_eq!(out.map(|out| out.out), [b"heard too".to_vec(), b"heard".to_vec()]);
        gates.set(free, Gate::Shut { reason: "removed".into() }, false);
        assert!(!passes[0].holds());
    }
}
