//! Admission of the files streams of a sandbox that is still starting.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::{Notify, oneshot};
use towline_proto::ids::SandboxId;

use super::Gates;

/// Time for which a stream waits for its sandbox to start. The client's timeout is longer.
const START_TIMEOUT: Duration = Duration::from_secs(45);
/// Bytes buffered between a client's stream and the writer of its upload.
const BUFFER_BYTES: usize = 1 << 20;

/// The reading and the writing end of a stream. They are separate pipes, so that dropping either
/// closes it.
type Ends = (DuplexStream, DuplexStream);

/// The starts that wait for an initial upload.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    offers: Mutex<BTreeMap<(SandboxId, u64), oneshot::Sender<Ends>>>,
    /// Notified of each new offer or gate.
    pub(super) changed: Notify,
}

impl Gates {
    /// Offers to take the initial upload of a sandbox, until the receiver is dropped.
    pub(crate) fn offer_upload(&self, sandbox: SandboxId, epoch: u64) -> oneshot::Receiver<Ends> {
        let (sender, receiver) = oneshot::channel();
        let mut offers = self.uploads.offers.lock();
        offers.retain(|_, offer| !offer.is_closed());
        offers.insert((sandbox, epoch), sender);
        self.uploads.changed.notify_waiters();
        receiver
    }

    /// Returns a stream to the writer of a sandbox's initial upload. Returns `None` once the sandbox
    /// has a gate, which then admits or refuses the client.
    pub(crate) async fn enter_upload(&self, sandbox: SandboxId, epoch: u64) -> Option<Ends> {
        let wait = async {
            loop {
                // Subscribe before looking, so that no change in between is missed.
                let changed = self.uploads.changed.notified();
                if let Some(stream) = self.take_offer(sandbox, epoch) {
                    return Some(stream);
                }
                if self.gates.lock().contains_key(&sandbox) {
                    return None;
                }
                changed.await;
            }
        };
        tokio::time::timeout(START_TIMEOUT, wait).await.ok()?
    }

    fn take_offer(&self, sandbox: SandboxId, epoch: u64) -> Option<Ends> {
        let offer = self.uploads.offers.lock().remove(&(sandbox, epoch))?;
        let [(to_writer, from_client), (to_client, from_writer)] =
            [BUFFER_BYTES; 2].map(tokio::io::duplex);
        offer.send((from_client, to_client)).ok()?;
        Some((from_writer, to_writer))
    }
}
