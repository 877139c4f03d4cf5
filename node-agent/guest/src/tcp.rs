//! TCP connections forwarded from the client to a port in the sandbox. Each has an id that outlives
//! the link, so a reconnecting client resumes with no loss or duplication.
//!
//! Only the sandbox's loopback and its Unix sockets are reachable. A detached connection is reset
//! after a timeout. The number of connections and their total memory are limited.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::watch;
use towline_proto::frame::FrameKind;
use towline_proto::limits::{TCP_FIRST_BYTES_MAX, TCP_STREAMS_MAX};
use towline_proto::v1::{StreamErrorCode, TcpConnected, TcpOpen, tcp_open::How};
use towline_streams::{
    Attachment, DetachReason, FrameReader, FrameWriter, MemoryBudget, Pipe, Socket,
};

use crate::dial::{Dialler, dial_unix};
use crate::forward::{Forwards, Pending};
use crate::refusal::Refusal;

/// Time for which a detached connection is retained, long enough for a laptop suspended over lunch.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Total buffered bytes above which per-connection limits shrink, to keep the guest agent small.
const BUFFERED_MAX: usize = 16 << 20;

/// A connection's id, chosen by the client.
type Key = [u8; 16];

/// All forwarded connections.
#[derive(Debug)]
pub struct TcpTable {
    entries: Mutex<BTreeMap<Key, Arc<Entry>>>,
    memory: Arc<MemoryBudget>,
    forwards: Arc<Forwards>,
    dialler: Arc<Dialler>,
    /// The guest agent's path to the workload's root.
    root: PathBuf,
}

#[derive(Debug)]
struct Entry {
    pipe: Arc<Pipe>,
    /// The result of connecting the local socket; `None` while in progress.
    connected: watch::Sender<Option<Result<(), Refusal>>>,
    /// Sequence number of the client's newest stream. A server may be slow to accept, and a newer
    /// stream supersedes one that is still waiting.
    streams: Mutex<u64>,
}

impl Entry {
    fn streams(&self) -> MutexGuard<'_, u64> {
        self.streams.lock()
    }
}

impl TcpTable {
    /// Creates an empty table through which the connections announced by `forwards` can be claimed.
    pub fn new(forwards: Arc<Forwards>) -> Arc<Self> {
        Self::with_root(forwards, "/".into())
    }

    /// Like [`Self::new`], with the paths of Unix sockets resolved inside `root`.
    pub fn with_root(forwards: Arc<Forwards>, root: PathBuf) -> Arc<Self> {
        let memory = MemoryBudget::new(BUFFERED_MAX);
        let dialler = Arc::default();
        Arc::new(Self { entries: Mutex::default(), memory, forwards, dialler, root })
    }

    /// Returns the number of connections.
    pub fn len(&self) -> usize {
        self.lock().len()
    }

    /// Returns whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Arc<Entry>>> {
        self.entries.lock()
    }

    /// Returns the entry for an id, creating it if needed, and whether it is new.
    fn insert(&self, key: Key) -> Result<(Arc<Entry>, bool), Refusal> {
        let mut entries = self.lock();
        if let Some(entry) = entries.get(&key) {
            return Ok((Arc::clone(entry), false));
        }

        if entries.len() >= TCP_STREAMS_MAX {
            // Evict a detached connection, but not one that has never been attached.
            let lost =
                entries.iter().find(|(_, entry)| matches!(entry.pipe.attached(), (false, 1..)));
            let Some(lost) = lost.map(|(key, _)| *key) else {
                return Err(Refusal::new(
                    StreamErrorCode::Limit,
                    format!("the sandbox has {TCP_STREAMS_MAX} forwarded connections already"),
                ));
            };
            if let Some(lost) = entries.remove(&lost) {
                lost.pipe.abandon();
            }
        }

        let pipe = Pipe::new(&self.memory);
        let connected = watch::Sender::new(None);
        let entry = Arc::new(Entry { pipe, connected, streams: Mutex::new(0) });
        entries.insert(key, Arc::clone(&entry));
        Ok((entry, true))
    }

    fn find(&self, key: &Key) -> Result<Arc<Entry>, Refusal> {
        self.lock().get(key).cloned().ok_or_else(|| {
            Refusal::new(
                StreamErrorCode::UnknownExec,
                "unknown connection: it has closed, or the sandbox has restarted",
            )
        })
    }

    fn forget(&self, key: &Key, entry: &Arc<Entry>) {
        let mut entries = self.lock();
        if entries.get(key).is_some_and(|current| Arc::ptr_eq(current, entry)) {
            entries.remove(key);
        }
    }

    /// Connects and serves the local socket in a separate task, so that a client's disconnect
    /// cannot cancel it halfway.
    fn spawn_local<S: Socket + 'static>(
        self: &Arc<Self>,
        key: Key,
        entry: &Arc<Entry>,
        socket: impl Future<Output = Result<S, Refusal>> + Send + 'static,
    ) {
        let table = Arc::clone(self);
        let entry = Arc::clone(entry);
        tokio::spawn(async move {
            match socket.await {
                Ok(socket) => {
                    entry.connected.send_replace(Some(Ok(())));
                    entry.pipe.local(socket).await;
                }
                Err(refusal) => {
                    table.forget(&key, &entry);
                    entry.connected.send_replace(Some(Err(refusal)));
                }
            }
        });
    }

    /// Resets a detached connection unless it is resumed in time.
    fn expire(self: &Arc<Self>, key: Key, entry: &Arc<Entry>) {
        let table = Arc::clone(self);
        let entry = Arc::downgrade(entry);
        let Some(before) = entry.upgrade().map(|entry| entry.pipe.attached().1) else { return };
        tokio::spawn(async move {
            tokio::time::sleep(DETACHED_TIMEOUT).await;
            if let Some(entry) = entry.upgrade()
                && entry.pipe.attached() == (false, before)
            {
                table.forget(&key, &entry);
                entry.pipe.abandon();
            }
        });
    }
}

/// Serves one TCP stream after its OPEN frame.
pub async fn serve<R, W>(
    table: &Arc<TcpTable>,
    open: TcpOpen,
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    if let Err(refusal) = serve_or_refuse(table, open, &mut reader, &mut writer).await {
        // Best effort: the stream may already have failed.
        let _ = writer.send_message(FrameKind::Error, &refusal.to_message()).await;
    }
    let _ = writer.finish().await;
}

async fn serve_or_refuse<R, W>(
    table: &Arc<TcpTable>,
    open: TcpOpen,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> Result<(), Refusal>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let key = Key::try_from(&open.stream_id[..])
        .map_err(|_| Refusal::invalid("a connection's id must be 16 bytes"))?;
    let (entry, peer_received) = find_or_create(table, key, open.how)?;

    let stream = {
        let mut streams = entry.streams();
        *streams += 1;
        *streams
    };
    // Data that follows the OPEN frame stays in the stream until the socket is connected.
    connected(&entry).await?;

    // A newer stream of the client may have arrived during that wait, and must not be displaced.
    let attached = {
        let newest = entry.streams();
        if *newest != stream {
            return Err(taken_over());
        }
        entry.pipe.attach(peer_received)
    };
    let attachment = attached.map_err(|error| {
        table.forget(&key, &entry);
        entry.pipe.abandon();
        Refusal::invalid(error.to_string())
    })?;

    let reason = carry(&entry, attachment, reader, writer).await;
    match reason {
        DetachReason::Complete | DetachReason::Reset => table.forget(&key, &entry),
        DetachReason::TakenOver => {}
        DetachReason::Cut => table.expire(key, &entry),
        DetachReason::Refused(_) | DetachReason::Broken(_) => {
            table.forget(&key, &entry);
            entry.pipe.abandon();
        }
    }

    match reason {
        DetachReason::Broken(error) => Err(Refusal::invalid(error.to_string())),
        DetachReason::TakenOver => Err(taken_over()),
        DetachReason::Complete
        | DetachReason::Reset
        | DetachReason::Cut
        | DetachReason::Refused(_) => Ok(()),
    }
}

fn taken_over() -> Refusal {
    Refusal::new(StreamErrorCode::TakenOver, "the connection was taken over by another stream")
}

async fn carry<R, W>(
    entry: &Entry,
    attachment: Attachment,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> DetachReason
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let connected = TcpConnected { received_offset: entry.pipe.received_offset() };
    // Ignore a failure: `carry` detects a disconnected client.
    let _ = writer.send_message(FrameKind::TcpConnected, &connected).await;
    entry.pipe.carry(attachment, reader, writer).await
}

/// Returns the requested connection, creating it if needed, and the client's received offset.
fn find_or_create(
    table: &Arc<TcpTable>,
    key: Key,
    how: Option<How>,
) -> Result<(Arc<Entry>, u64), Refusal> {
    match how {
        Some(How::Resume(resume)) => Ok((table.find(&key)?, resume.received_offset)),
        Some(How::Connect(connect)) => {
            let port = u16::try_from(connect.port).ok().filter(|&port| port > 0);
            if port.is_none() && connect.unix_path.is_empty() {
                let text = format!("invalid port {}; expected 1 to 65535", connect.port);
                return Err(Refusal::invalid(text));
            }
            if connect.first.len() > TCP_FIRST_BYTES_MAX {
                return Err(Refusal::invalid("too many first bytes"));
            }

            // A client may repeat the request after a broken link. Only the first one dials.
            let (entry, is_new) = table.insert(key)?;
            if is_new {
                let first = entry.pipe.on_first(Bytes::from(connect.first));
                first.map_err(|error| Refusal::invalid(error.to_string()))?;
                let dialler = Arc::clone(&table.dialler);
                let path = connect.unix_path;
                if path.is_empty()
                    && let Some(port) = port
                {
                    table.spawn_local(key, &entry, async move { dialler.dial(port).await });
                } else {
                    table.spawn_local(key, &entry, dial_unix(table.root.clone(), path));
                }
            }
            Ok((entry, 0))
        }
        Some(How::Accept(accept)) => {
            let id = accept.connection_id;
            let (entry, is_new) = table.insert(key)?;
            if is_new {
                match table.forwards.take(&id) {
                    Ok(Pending::Socket(socket)) => {
                        table.spawn_local(key, &entry, async { Ok(socket) });
                    }
                    Ok(Pending::Port(socket)) => {
                        table.spawn_local(key, &entry, async { Ok(socket) });
                    }
                    // The refusal takes the path of a failed connect, which also removes the entry.
                    Err(refusal) => {
                        table.spawn_local::<UnixStream>(key, &entry, async { Err(refusal) });
                    }
                }
            }
            Ok((entry, 0))
        }
        None => Err(Refusal::invalid("a TCP stream must connect, accept or resume")),
    }
}

async fn connected(entry: &Entry) -> Result<(), Refusal> {
    let mut connected = entry.connected.subscribe();
    let connected = connected.wait_for(Option::is_some).await.map_err(|_| task_died())?;
    connected.clone().unwrap_or_else(|| Err(task_died()))
}

fn task_died() -> Refusal {
    Refusal::new(StreamErrorCode::Internal, "the connection's task died")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
    use tokio::sync::oneshot;
    use towline_proto::v1::TcpConnect;

    use super::*;

    #[tokio::test]
    async fn superseded_stream_does_not_take_over() {
        let table = TcpTable::new(Arc::default());
        let key = [7; 16];
        let (entry, _) = table.insert(key).unwrap();
        let (take, taken) = oneshot::channel::<UnixStream>();
        table.spawn_local(key, &entry, async {
            taken.await.map_err(|_| Refusal::invalid("not taken"))
        });
        let stream = || {
            let (client, guest) = duplex(1 << 16);
            let (reader, writer) = split(guest);
            let reader = FrameReader::new(reader);
            let writer = FrameWriter::new(writer);
            let connect = How::Connect(TcpConnect { port: 1, ..Default::default() });
            let open = TcpOpen { stream_id: key.to_vec(), how: Some(connect) };
            let table = Arc::clone(&table);
            let serving = Box::pin(async move { serve(&table, open, reader, writer).await });
            (FrameReader::new(client), serving)
        };
        let (mut left, mut old) = stream();
        // The old stream now waits for the server.
        assert!(tokio::time::timeout(Duration::ZERO, &mut old).await.is_err());
        let (mut client, new) = stream();
        tokio::spawn(new);
        tokio::task::yield_now().await;
        let (mut server, socket) = UnixStream::pair().unwrap();
        take.send(socket).unwrap();
        assert!(client.next().await.unwrap().unwrap().is(FrameKind::TcpConnected));
        old.await;
        assert!(left.next().await.unwrap().unwrap().is(FrameKind::Error));
        server.write_all(b"hello").await.unwrap();
        assert!(client.next().await.unwrap().unwrap().is(FrameKind::TcpData));
    }

    #[tokio::test]
    async fn data_sent_before_connect_is_delivered_once() {
        let table = TcpTable::new(Arc::default());
        let key = [7; 16];
        let (entry, _) = table.insert(key).unwrap();
        let (take, taken) = oneshot::channel::<UnixStream>();
        table.spawn_local(key, &entry, async {
            taken.await.map_err(|_| Refusal::invalid("not taken"))
        });
        let (client, guest) = duplex(1 << 16);
        let (reader, writer) = split(guest);
        let reader = FrameReader::new(reader);
        let writer = FrameWriter::new(writer);
        let connect = How::Connect(TcpConnect { port: 1, ..Default::default() });
        let open = TcpOpen { stream_id: key.to_vec(), how: Some(connect) };
        tokio::spawn(async move { serve(&table, open, reader, writer).await });
        let (read, write) = split(client);
        let mut answers = FrameReader::new(read);
        let mut client = FrameWriter::new(write);
        client.send_data(FrameKind::TcpData, 0, b"early").await.unwrap();
        let (mut server, socket) = UnixStream::pair().unwrap();
        take.send(socket).unwrap();
        assert!(answers.next().await.unwrap().unwrap().is(FrameKind::TcpConnected));
        // The client resends data that it has not seen acknowledged.
        client.send_data(FrameKind::TcpData, 0, b"early, and late").await.unwrap();
        let mut heard = [0; 15];
        server.read_exact(&mut heard).await.unwrap();
        assert_eq!(&heard, b"early, and late");
    }
}
