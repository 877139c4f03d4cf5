//! A listener for connections from within this process, so that a gateway for a sandbox opens no
//! port or socket that others on the machine could use.

use std::io;

use tokio::net::UnixStream;
use tokio::sync::mpsc;

/// The receiving end of [`connections`].
#[derive(Debug)]
pub struct Connections(mpsc::Receiver<UnixStream>);

/// Returns a listener for [`crate::transport::http`], and the sender of its connections.
pub fn connections() -> (Connections, mpsc::Sender<UnixStream>) {
    let (sender, receiver) = mpsc::channel(1);
    (Connections(receiver), sender)
}

impl axum::serve::Listener for Connections {
    type Io = UnixStream;
    type Addr = ();

    async fn accept(&mut self) -> (UnixStream, ()) {
        match self.0.recv().await {
            Some(stream) => (stream, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}
