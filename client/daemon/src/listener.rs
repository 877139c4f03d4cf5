//! The daemon's two sockets: one in the runtime directory, and one that outlasts a logout.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use tokio::net::{UnixListener, UnixStream};
use towline_sdk::config::ensure_private_dir;

use crate::runtime_dir::RuntimeDir;

/// Accepts connections at both sockets. Dropping it removes them.
#[derive(Debug)]
pub(crate) struct Listener {
    main: Socket,
    lasting: Option<Socket>,
}

#[derive(Debug)]
struct Socket {
    path: PathBuf,
    listener: UnixListener,
}

impl Listener {
    /// Binds the sockets, replacing stale ones. The caller must have the daemon's lock.
    pub(crate) fn bind(runtime_dir: &RuntimeDir) -> anyhow::Result<Self> {
        let path = runtime_dir.socket();
        let main =
            Socket::bind(&path).with_context(|| format!("listening at {}", path.display()))?;

        let lasting = runtime_dir.lasting_socket().and_then(|path| {
            let parent = path.parent().map_or(Ok(()), ensure_private_dir);
            // Some file systems for home directories have no sockets.
            parent
                .and_then(|()| Socket::bind(path))
                .inspect_err(|error| tracing::warn!(%error, "a logout will cut off this daemon"))
                .ok()
        });
        Ok(Self { main, lasting })
    }

    /// Waits for a connection. Cancel-safe.
    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        let accepted = match &self.lasting {
            Some(lasting) => tokio::select! {
                accepted = self.main.listener.accept() => accepted,
                accepted = lasting.listener.accept() => accepted,
            },
            None => self.main.listener.accept().await,
        };
        accepted.map(|(stream, _)| stream)
    }
}

impl Socket {
    fn bind(path: &Path) -> io::Result<Self> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(Self { path: path.to_owned(), listener: UnixListener::bind(path)? })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // No successor can have bound the path while this socket still accepts connections.
        let _ = fs::remove_file(&self.path);
    }
}
