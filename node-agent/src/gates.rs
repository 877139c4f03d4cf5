//! Who may open streams to which sandbox now, and how the open ones are ended. What a sandbox writes
//! goes out through a [`Pass`]: one that may be placed anew elsewhere is heard only under a lease, also
//! when this process has just stood still for an hour.
//!
//! The core decides, the tunnel asks. A lock is held only to look something up.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::sync::watch;
use towline_node_core::Gate;
use towline_proto::ids::SandboxId;
use towline_proto::v1::StreamErrorCode;

use crate::host::boottime;

/// A stream that may not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    /// For programs.
    pub code: StreamErrorCode,
    /// For people.
    pub message: String,
}

impl Refused {
    /// A refusal.
    pub fn new(code: StreamErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// All sandboxes' gates.
#[derive(Debug, Default)]
pub struct Gates {
    gates: Mutex<BTreeMap<SandboxId, Entry>>,
    lease: Arc<Lease>,
}

/// This node's right to let out what needs one.
#[derive(Debug, Default)]
struct Lease {
    /// On the machine's own clock, in milliseconds.
    until: AtomicU64,
}

impl Lease {
    fn holds(&self) -> bool {
        boottime().as_millis() < u128::from(self.until.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct Entry {
    gate: Gate,
    /// Dropped to end the streams that were let in.
    open: Option<watch::Sender<()>>,
    /// Whether its streams need one.
    lease: Option<Arc<Lease>>,
}

/// Held by an open stream.
#[derive(Debug, Clone)]
pub struct Pass {
    open: watch::Receiver<()>,
    lease: Option<Arc<Lease>>,
}

impl Pass {
    /// Waits until the stream must end.
    pub async fn revoked(mut self) {
        while self.open.changed().await.is_ok() {}
    }

    /// Whether what the sandbox writes may go out now.
    pub fn holds(&self) -> bool {
        let has_lease = self.lease.as_ref().is_none_or(|lease| lease.holds());
        has_lease && self.open.has_changed().is_ok()
    }

    /// Lets bytes out only while the pass holds; the stream breaks with the first that may not.
    pub fn guard<W>(&self, out: W) -> Guarded<W> {
        Guarded { out, pass: self.clone() }
    }
}

/// What [`Pass::guard`] gives.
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
            let why = "this node may not speak for the sandbox now";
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
    /// Lets out until then what needs a lease.
    pub fn renew(&self, until: Duration) {
        let until = u64::try_from(until.as_millis()).unwrap_or(u64::MAX);
        self.lease.until.store(until, Ordering::Relaxed);
    }

    /// Does what the core decided; `needs_lease` is of the sandbox.
    pub fn set(&self, sandbox: SandboxId, gate: Gate, needs_lease: bool) {
        let lease = needs_lease.then(|| Arc::clone(&self.lease));
        let mut gates = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
        let old = gates.remove(&sandbox).and_then(|entry| entry.open);
        let open = match &gate {
            // Streams that were let in before a pause go on after it.
            Gate::Open { .. } => Some(old.unwrap_or_default()),
            Gate::Closing { .. } => old,
            Gate::Shut { .. } => None,
        };
        gates.insert(sandbox, Entry { gate, open, lease });
    }

    /// Forgets a sandbox that is gone.
    pub fn forget(&self, sandbox: SandboxId) {
        self.gates.lock().unwrap_or_else(PoisonError::into_inner).remove(&sandbox);
    }

    /// Lets a stream in that shows a ticket of this epoch.
    pub fn enter(&self, sandbox: SandboxId, epoch: u64) -> Result<Pass, Refused> {
        self.admit(sandbox, Some(epoch))
    }

    /// Lets a stream in that the sandbox's own guest opened.
    pub fn enter_running(&self, sandbox: SandboxId) -> Result<Pass, Refused> {
        self.admit(sandbox, None)
    }

    fn admit(&self, sandbox: SandboxId, epoch: Option<u64>) -> Result<Pass, Refused> {
        let gates = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
        let not_running = |reason: &str| {
            let message = format!("the sandbox is not running on this node: {reason}");
            Err(Refused::new(StreamErrorCode::NotRunning, message))
        };
        match gates.get(&sandbox) {
            None => not_running("it is not ready, or not here"),
            Some(Entry { gate: Gate::Closing { reason } | Gate::Shut { reason }, .. }) => {
                not_running(reason)
            }
            Some(Entry { lease: Some(lease), .. }) if !lease.holds() => {
                not_running("this node has lost touch with the control plane")
            }
            Some(Entry { gate: Gate::Open { epoch: current }, open, lease }) => match (epoch, open)
            {
                (Some(epoch), _) if *current != epoch => {
                    let message =
                        format!("the ticket is of epoch {epoch}, the sandbox of {current}");
                    Err(Refused::new(StreamErrorCode::Ticket, message))
                }
                (_, Some(open)) => Ok(Pass { open: open.subscribe(), lease: lease.clone() }),
                (_, None) => not_running("it is being shut"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn streams_live_through_closing_and_end_when_shut() {
        let (gates, id) = (Gates::default(), SandboxId::from_bytes([1; 16]));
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
        assert!(!revoked.is_finished(), "it was paused and goes on");
        gates.set(id, Gate::Shut { reason: "stopped".into() }, false);
        (&mut revoked).await.unwrap();
    }

    #[tokio::test]
    async fn what_needs_a_lease_is_let_out_only_under_one() {
        use tokio::io::AsyncWriteExt as _;

        let (gates, free, leased) =
            (Gates::default(), SandboxId::from_bytes([1; 16]), SandboxId::from_bytes([2; 16]));
        gates.set(free, Gate::Open { epoch: 1 }, false);
        gates.set(leased, Gate::Open { epoch: 1 }, true);
        assert!(gates.enter(leased, 1).unwrap_err().message.contains("lost touch"));
        gates.renew(boottime() + Duration::from_secs(60));
        let passes = [gates.enter(free, 1).unwrap(), gates.enter(leased, 1).unwrap()];
        let mut out = passes.each_ref().map(|pass| pass.guard(Vec::new()));
        for out in &mut out {
            out.write_all(b"heard").await.unwrap();
        }
        // As after a long sleep of this process.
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
