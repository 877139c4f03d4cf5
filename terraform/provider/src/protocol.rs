//! The plugin protocol: a handshake on standard output, then gRPC on a Unix socket.

mod handshake;
pub(crate) mod messages;
pub(crate) mod msgpack;
mod transport;

use std::os::unix::process::parent_id;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt as _, stream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::provider::Provider;
use handshake::Listener;
use transport::Call;

const PARENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of calls that are received but not yet started.
const QUEUE_CAPACITY: usize = 64;

/// Serves `provider` until Terraform shuts it down or exits.
pub(crate) async fn serve(provider: &Provider) -> anyhow::Result<()> {
    let parent = parent_id();
    handshake::check_environment()?;
    // Ctrl-C reaches the whole process group. Terraform reacts with `StopProvider`, and still needs
    // the results of the running calls for its state.
    let _interrupts = signal(SignalKind::interrupt()).context("could not ignore SIGINT")?;
    let listener = Listener::bind()?;
    listener.announce().context("could not write the handshake")?;

    let (queue, mut calls) = mpsc::channel(QUEUE_CAPACITY);
    let answering = stream::poll_fn(|cx| calls.poll_recv(cx)).for_each_concurrent(
        None,
        |call: Call| async move {
            let _ = call.reply.send(provider.call(&call.method, call.request).await);
        },
    );
    let orphaned = async {
        while parent_id() == parent {
            tokio::time::sleep(PARENT_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        served = transport::serve(&listener, queue) => served.context("could not accept a connection"),
        () = answering => Ok(()),
        () = orphaned => Ok(()),
    }
}
