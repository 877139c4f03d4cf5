//! A listener in the sandbox whose connections go to the caller, instead of to a local service.

use std::sync::Arc;

use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};
use towline_daemon::tcp::{self, ForwardTarget};
use towline_proto::frame::FrameKind;
use towline_proto::v1::forward_open::Listener;
use towline_proto::v1::{self, ForwardOpen};
use towline_sdk::ids;
use towline_streams::MemoryBudget;

use super::{BUFFERED_MAX, CONNECTIONS_MAX, ListenerStream, reopen_listener};
use crate::error::Result;
use crate::guest::Opener;

/// Creates a listener. Returns its socket path, if it has one, and its connections. Dropping the
/// receiver closes the listener, and leaves its connections open.
pub async fn listen(
    opener: Opener,
    listener: Listener,
) -> Result<(Vec<u8>, mpsc::Receiver<UnixStream>)> {
    let name = match &listener {
        Listener::SshAgent(_) => "the ssh agent".to_owned(),
        Listener::Port(listener) | Listener::UdpPort(listener) => {
            format!("the sandbox's port {}", listener.port)
        }
    };
    let open = ForwardOpen { forward_id: ids::random::<16>().to_vec(), listener: Some(listener) };
    let (mut stream, path) = super::listen(&opener, &open, &name).await?;

    let (accepted, connections) = mpsc::channel(1);
    tokio::spawn(async move {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let memory = MemoryBudget::new(BUFFERED_MAX);
        let serving = async {
            loop {
                accept(&opener, &mut stream, &slots, &memory, &accepted).await;
                stream = reopen_listener(&opener, &open, &name).await;
            }
        };
        tokio::select! {
            () = accepted.closed() => {}
            () = serving => {}
        }
    });
    Ok((path, connections))
}

/// Hands over the connections that a stream announces, until it breaks.
async fn accept(
    opener: &Opener,
    stream: &mut ListenerStream,
    slots: &Arc<Semaphore>,
    memory: &Arc<MemoryBudget>,
    accepted: &mpsc::Sender<UnixStream>,
) {
    while let Ok(Some(frame)) = stream.reader.next().await {
        if frame.is(FrameKind::ForwardAccepted)
            && let Ok(announced) = frame.decode::<v1::ForwardAccepted>()
            && let Ok(slot) = Arc::clone(slots).acquire_owned().await
            && let Ok((ours, theirs)) = UnixStream::pair()
            && accepted.send(theirs).await.is_ok()
        {
            let opener = opener.clone();
            let memory = Arc::clone(memory);
            tokio::spawn(async move {
                let target = ForwardTarget::Announced(announced.connection_id);
                tcp::forward(&opener, ids::random(), &target, ours, &memory).await;
                drop(slot);
            });
        }
    }
}
