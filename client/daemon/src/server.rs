//! The daemon's life: one per user, a task per connection, gone half an hour after its last use.
//!
//! Whoever holds the lock owns the socket's name. A daemon that leaves (another version was asked
//! for, a signal) first gives up name and lock, so that the next one can start while its last
//! streams end.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context;
use rustix::fs::{FlockOperation, flock};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::daemon_answer::Answer;
use towline_proto::v1::daemon_request::Request;
use towline_proto::v1::exec_open::How;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    DaemonAnswer, DaemonLeaving, DaemonRequest, DaemonStatus, LendSystem, PortMapping,
    PublishedPort, PublishedPorts, StreamOpened,
};
use towline_sdk::env_vars;
use towline_sdk::transport::TransportError;
use towline_streams::FrameReader;
use towline_telemetry::trace::Span;

use super::VERSION;
use super::client::{READY, TAKEN};
use super::clusters::Clusters;
use super::folders::Folders;
use super::host_image::Lent;
use super::ports::{Mapping, Ports, Scope};
use crate::runtime_dir::RuntimeDir;

/// Gone so long after the last use.
const IDLE_MAX: Duration = Duration::from_secs(30 * 60);
/// Bound on a client's first frame.
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// Connections at once.
const CONNECTIONS_MAX: usize = 4096;
/// How often a folder that somebody has leased is begun anew if it is not kept any more.
const KEEP_EVERY: Duration = Duration::from_secs(60);
/// The log begins anew when it is longer.
const LOG_MAX: u64 = 1 << 20;

/// Runs the daemon until it is of no more use; says on stdout when it can be reached. Inside a
/// multi-threaded runtime, in a process of its own.
pub async fn run() -> anyhow::Result<()> {
    let place = RuntimeDir::discover()?;
    // Not the terminal's any more: neither its signals nor its end.
    let _ = rustix::process::setsid();
    let lock = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(place.lock())
        .with_context(|| format!("opening {}", place.lock().display()))?;
    if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        return say(TAKEN);
    }
    let listener = bind(&place)?;
    let mut signals = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()]
        .map(signal)
        .into_iter()
        .collect::<io::Result<Vec<_>>>()
        .context("catching signals")?;
    say(READY)?;
    rustix::stdio::dup2_stdout(io::stderr()).context("leaving stdout")?;
    tracing::info!(version = VERSION, pid = std::process::id(), "daemon ready");
    let ended = serve(&place, listener, lock, &mut signals).await;
    tracing::info!("daemon left");
    ended
}

fn say(what: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(what).and_then(|()| stdout.flush()).context("telling that it is ready")
}

/// Takes the socket's name, which only the lock's holder may do.
fn bind(place: &RuntimeDir) -> anyhow::Result<UnixListener> {
    let socket = place.socket();
    match fs::remove_file(&socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("removing the old {}", socket.display()));
        }
        _ => {}
    }
    UnixListener::bind(&socket).with_context(|| format!("listening at {}", socket.display()))
}

/// What all connections share.
#[derive(Debug)]
struct Shared {
    clusters: Arc<Clusters>,
    ports: Arc<Ports>,
    folders: Folders,
    lent: Lent,
    streams: AtomicU32,
}

/// Why the daemon leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leave {
    /// Another version is wanted: streams end by themselves.
    WhenIdle,
    /// Asked to: streams end now.
    Now,
}

async fn serve(
    place: &RuntimeDir,
    listener: UnixListener,
    lock: fs::File,
    signals: &mut [Signal],
) -> anyhow::Result<()> {
    raise_files_limit();
    let clusters = Arc::<Clusters>::default();
    let ports = Ports::new(Arc::clone(&clusters), place.ports()?);
    ports.take_up().await;
    let folders = Folders::new(Arc::clone(&clusters));
    let lent = Lent::new(Arc::clone(&clusters));
    lent.take_up(&env_vars::state_dir()?.join("sync"));
    let shared = Arc::new(Shared { clusters, ports, folders, lent, streams: AtomicU32::new(0) });
    let (leave, mut leaving) = mpsc::channel(16);
    let mut connections = JoinSet::new();
    let mut idle_at = Instant::now() + IDLE_MAX;
    let why = loop {
        tokio::select! {
            accepted = listener.accept() => {
                idle_at = Instant::now() + IDLE_MAX;
                bound_log();
                match accepted {
                    Ok((stream, _)) if may_connect(&stream, connections.len()) => {
                        let (shared, leave) = (Arc::clone(&shared), leave.clone());
                        connections.spawn(async move { connection(stream, shared, leave).await });
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::warn!(%error, "accept failed");
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => {
                idle_at = Instant::now() + IDLE_MAX;
            }
            () = sleep_until(idle_at), if connections.is_empty() => {
                let is_in_use = shared.ports.are_in_use().await
                    || shared.folders.are_in_use().await
                    || shared.lent.is_in_use();
                if !is_in_use {
                    break Leave::WhenIdle;
                }
                idle_at = Instant::now() + IDLE_MAX;
            }
            Some(why) = leaving.recv() => break why,
            () = any(signals) => break Leave::Now,
        }
    };
    drop(listener);
    shared.ports.leave().await;
    shared.folders.leave().await;
    shared.lent.leave();
    let _ = fs::remove_file(place.socket());
    drop(lock);
    drop(leaving); // whoever waits to be told that name and lock are free
    tracing::info!(?why, streams = shared.streams.load(Ordering::Relaxed), "daemon leaves");
    if why == Leave::WhenIdle {
        let ended = async {
            while connections.join_next().await.is_some() {}
            shared.ports.drained().await;
        };
        tokio::select! {
            () = ended => {}
            () = any(signals) => {}
        }
    }
    connections.shutdown().await;
    shared.clusters.close().await;
    Ok(())
}

async fn any(signals: &mut [Signal]) {
    let mut waiting: Vec<_> = signals.iter_mut().map(|s| Box::pin(s.recv())).collect();
    std::future::poll_fn(|cx| {
        let ready = waiting.iter_mut().any(|s| s.as_mut().poll(cx).is_ready());
        if ready { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
}

/// Only this user's processes, and only so many.
fn may_connect(stream: &UnixStream, connections: usize) -> bool {
    let ours = rustix::process::geteuid().as_raw();
    match stream.peer_cred() {
        Ok(peer) if peer.uid() == ours && connections < CONNECTIONS_MAX => true,
        Ok(peer) => {
            tracing::warn!(uid = peer.uid(), connections, "connection refused");
            false
        }
        Err(error) => {
            tracing::warn!(%error, "connection refused");
            false
        }
    }
}

async fn connection(stream: UnixStream, shared: Arc<Shared>, leave: mpsc::Sender<Leave>) {
    let mut reader = FrameReader::new(stream);
    let request = match timeout(REQUEST_MAX, reader.next()).await {
        Ok(Ok(Some(frame))) if frame.is(FrameKind::DaemonRequest) => {
            frame.decode::<DaemonRequest>()
        }
        _ => return,
    };
    let (mut stream, early) = reader.into_parts();
    let Ok(DaemonRequest { version, context, config, traceparent, request: Some(request) }) =
        request
    else {
        let failure = TransportError::invalid("the request cannot be read");
        return answer(&mut stream, Answer::Error(failure.into())).await;
    };
    let goes_on = goes_on(&request);
    match request {
        Request::Status(_) => {
            let status = shared.status().await;
            answer(&mut stream, Answer::Status(status)).await;
        }
        Request::Shutdown(_) => {
            answer(&mut stream, Answer::Leaving(DaemonLeaving {})).await;
            let _ = leave.send(Leave::Now).await;
            // The client waits for the end of this connection, which comes with the daemon's.
            tokio::time::sleep(REQUEST_MAX).await;
        }
        _ if version != VERSION && !goes_on => {
            tracing::info!(wanted = version, "another version is wanted");
            let _ = leave.send(Leave::WhenIdle).await;
            leave.closed().await; // the name and the lock are given up
            answer(&mut stream, Answer::Leaving(DaemonLeaving {})).await;
        }
        Request::Publish(publish) => {
            let scope = shared.scope(config, &context, &publish.sandbox_id).await;
            let (name, leased) = (&publish.sandbox_name, publish.leased);
            self::publish(&shared, &mut stream, scope, name, &publish.ports, leased).await;
        }
        Request::Unpublish(unpublish) => {
            let ports = async {
                let scope = shared.scope(config, &context, &unpublish.sandbox_id).await?;
                shared.ports.unpublish(&scope, &mappings(&unpublish.ports)?).await
            };
            let ports = ports.await;
            answer_ports(&mut stream, ports).await;
        }
        Request::ListPorts(list) => {
            let ports = shared.list_ports(config, &context, &list.sandbox_id).await;
            answer_ports(&mut stream, ports).await;
        }
        Request::Sync(sync) => {
            let mut scope = shared.scope(config, &context, &sync.sandbox_id).await;
            if version != VERSION {
                scope = Box::pin(shared.folders.refuse_fork(scope)).await;
            }
            let leased = sync.keep.then(|| (scope.clone(), sync.clone()));
            let step = Span::with_remote_parent("daemon sync", &traceparent);
            step.instrument(shared.folders.serve(&mut stream, scope, sync)).await;
            drop(step);
            if let Some((scope, sync)) = leased {
                // The client says nothing more. It asks the next daemon as soon as that can have the folder.
                let mut nothing = [0];
                tokio::select! {
                    _ = tokio::io::AsyncReadExt::read(&mut stream, &mut nothing) => {}
                    () = leave.closed() => {}
                    () = shared.folders.keep(scope, sync, KEEP_EVERY) => {}
                }
            }
        }
        Request::Lend(LendSystem { sandbox_id, manifest }) => {
            let manifest = PathBuf::from(OsString::from_vec(manifest));
            let scope = shared.scope(config, &context, &sandbox_id).await;
            let said = match scope.and_then(|scope| shared.lent.lend(scope, manifest)) {
                Ok(()) => Answer::Opened(StreamOpened { sandbox_id }),
                Err(failure) => Answer::Error(failure.into()),
            };
            answer(&mut stream, said).await;
        }
        Request::Open(open) => {
            shared.streams.fetch_add(1, Ordering::Relaxed);
            let _count = Count(&shared.streams);
            let step = Span::with_remote_parent("daemon stream", &traceparent);
            let step = step
                .with_attribute("context", &context)
                .with_attribute("sandbox", &open.sandbox_name);
            let serve = async {
                let config = config_path(config)?;
                let cluster = shared.clusters.get(&config, &context).await?;
                let pending = cluster.open(open).await?;
                let sandbox_id = pending.sandbox_id().map(|id| id.to_vec()).unwrap_or_default();
                let opened = Answer::Opened(towline_proto::v1::StreamOpened { sandbox_id });
                answer(&mut stream, opened).await;
                cluster.forward(pending, &mut stream, early).await;
                Ok::<_, TransportError>(())
            };
            let opened = step.instrument(serve).await;
            if let Err(failure) = opened {
                step.set_error(&failure);
                tracing::info!(error = %failure, context, "stream not opened");
                answer(&mut stream, Answer::Error(failure.into())).await;
            }
        }
    }
}

/// Whether it is what the `tow` of a command that runs asks, again and again. That is served to any
/// version: two that both have commands running would replace each other for ever.
fn goes_on(request: &Request) -> bool {
    match request {
        Request::Open(open) => match open.open.as_ref().and_then(|open| open.kind.as_ref()) {
            Some(Kind::Exec(exec)) => matches!(exec.how, Some(How::Resume(_))),
            Some(Kind::PortList(_) | Kind::Forward(_) | Kind::Tcp(_) | Kind::Feed(_)) => true,
            _ => false,
        },
        Request::Publish(publish) => publish.leased,
        Request::ListPorts(_) => true,
        Request::Sync(sync) => sync.keep || sync.after,
        Request::Status(_) | Request::Shutdown(_) | Request::Unpublish(_) | Request::Lend(_) => {
            false
        }
    }
}

/// Publishes ports; a lease lasts as long as the client's connection.
async fn publish(
    shared: &Shared,
    stream: &mut UnixStream,
    scope: Result<Scope, TransportError>,
    name: &str,
    wire: &[PortMapping],
    leased: bool,
) {
    let published = async {
        let (scope, wanted) = (scope?, mappings(wire)?);
        let ports = shared.ports.publish(&scope, name, &wanted, leased).await?;
        Ok((scope, wanted, ports))
    };
    let (scope, wanted, ports) = match published.await {
        Ok(published) => published,
        Err(failure) => return answer_ports(stream, Err(failure)).await,
    };
    answer_ports(stream, Ok(ports)).await;
    if leased {
        // The client says nothing more: what can be read is its end.
        let mut nothing = [0];
        let _ = tokio::io::AsyncReadExt::read(stream, &mut nothing).await;
        shared.ports.release(&scope, &wanted).await;
    }
}

fn mappings(wire: &[PortMapping]) -> Result<Vec<Mapping>, TransportError> {
    wire.iter().map(Mapping::parse).collect()
}

async fn answer_ports(stream: &mut UnixStream, ports: Result<Vec<PublishedPort>, TransportError>) {
    let said = match ports {
        Ok(ports) => Answer::Ports(PublishedPorts { ports }),
        Err(failure) => Answer::Error(failure.into()),
    };
    answer(stream, said).await;
}

/// Each forwarded connection is a descriptor: as many as the system allows.
fn raise_files_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Counts a stream until it ends, however it ends.
struct Count<'a>(&'a AtomicU32);

impl Drop for Count<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) async fn answer(stream: &mut UnixStream, answer: Answer) {
    use tokio::io::AsyncWriteExt;
    let frame = Frame::message(FrameKind::DaemonAnswer, &DaemonAnswer { answer: Some(answer) });
    if let Err(error) = stream.write_all(&frame.to_bytes()).await {
        tracing::debug!(%error, "client left before its answer");
    }
}

impl Shared {
    /// Whose ports are meant.
    async fn scope(
        &self,
        config: Vec<u8>,
        context: &str,
        sandbox: &[u8],
    ) -> Result<Scope, TransportError> {
        let sandbox = SandboxId::try_from(sandbox)
            .map_err(|error| TransportError::invalid(error.to_string()))?;
        let config = config_path(config)?;
        // The current context may be another one tomorrow: its name counts.
        let cluster = self.clusters.get(&config, context).await?;
        Ok(Scope { config, context: cluster.session().name().to_owned(), sandbox })
    }

    async fn list_ports(
        &self,
        config: Vec<u8>,
        context: &str,
        sandbox: &[u8],
    ) -> Result<Vec<PublishedPort>, TransportError> {
        let sandbox = match sandbox.is_empty() {
            true => None,
            false => Some(
                SandboxId::try_from(sandbox)
                    .map_err(|error| TransportError::invalid(error.to_string()))?,
            ),
        };
        let config = config_path(config)?;
        let cluster = self.clusters.get(&config, context).await?;
        Ok(self.ports.list(&config, cluster.session().name(), sandbox).await)
    }

    async fn status(&self) -> DaemonStatus {
        let links = self.clusters.links().await;
        let ports = self.ports.count().await;
        DaemonStatus {
            pid: std::process::id(),
            version: VERSION.into(),
            links: u32::try_from(links).unwrap_or(u32::MAX),
            streams: self.streams.load(Ordering::Relaxed),
            ports: u32::try_from(ports).unwrap_or(u32::MAX),
        }
    }
}

/// Begins the log anew when it is long; stderr appends, so nothing else has to know.
fn bound_log() {
    let stderr = io::stderr();
    let Ok(meta) = rustix::fs::fstat(stderr.as_fd()) else { return };
    let regular = rustix::fs::FileType::from_raw_mode(meta.st_mode).is_file();
    if regular && u64::try_from(meta.st_size).unwrap_or(0) > LOG_MAX {
        let _ = rustix::fs::ftruncate(stderr.as_fd(), 0);
    }
}

/// The configuration file of a request.
fn config_path(bytes: Vec<u8>) -> Result<std::path::PathBuf, TransportError> {
    use std::os::unix::ffi::OsStringExt;
    let path = std::path::PathBuf::from(std::ffi::OsString::from_vec(bytes));
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(TransportError::invalid("the request names no configuration file"))
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1;

    use super::*;

    #[test]
    fn what_a_running_command_asks_for_is_served_to_any_version() {
        let exec = |how| Kind::Exec(v1::ExecOpen { exec_id: vec![1; 16], how: Some(how) });
        let open = |kind| {
            let open = Some(v1::StreamOpen { kind: Some(kind), ..Default::default() });
            Request::Open(v1::OpenSandboxStream { open, ..Default::default() })
        };
        let publish = |leased| Request::Publish(v1::PublishPorts { leased, ..Default::default() });
        let sync =
            |keep, after| Request::Sync(v1::SyncFolder { keep, after, ..Default::default() });
        let cases = [
            (open(exec(How::Resume(v1::ExecResume::default()))), true),
            (open(exec(How::Start(v1::ExecStart::default()))), false),
            (open(Kind::PortList(v1::PortListOpen { follow: true })), true),
            (open(Kind::Forward(v1::ForwardOpen::default())), true),
            (open(Kind::ExecList(v1::ExecListOpen {})), false),
            (Request::ListPorts(v1::ListPorts::default()), true),
            (publish(true), true),
            (publish(false), false),
            (sync(true, false), true),
            (sync(false, true), true),
            (sync(false, false), false),
        ];
        for (request, expected) in cases {
            assert_eq!(goes_on(&request), expected, "{request:?}");
        }
    }
}
