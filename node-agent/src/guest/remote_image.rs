//! Remote images: clients that export their own system as the image of a sandbox on this node. The
//! client's daemon opens one stream per sandbox, over which the node requests the blocks that it
//! lacks.
//!
//! Requests are pipelined, and concurrent requests for one block are merged. Requests lost with a
//! broken stream are repeated on the next one, and a disconnected client is awaited for a limited
//! time. `towline-images` validates the responses.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use towline_images::Digest;
use towline_images::local::{Prefetcher, Server};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{LocalContent, LocalContentWanted, LocalImageOpen, StreamErrorCode};
use towline_streams::{FrameReader, FrameWriter};

use crate::gates::Refused;
use crate::store::SandboxDir;
use crate::streams;

/// Time after a disconnect during which reads wait for the client. Later reads fail at once:
/// otherwise a command that reads a hundred files would wait a hundred times.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the client's first connection. It scans all of its files first.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(150);
/// Time for which a boot waits for the client to offer a newer manifest.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one block, across reconnects. It is shorter than the guest's own timeout, which
/// would give no reason.
const FETCH_TIMEOUT: Duration = Duration::from_secs(100);
/// Maximum requests in flight: the prefetches, and the guest's own reads.
const IN_FLIGHT_MAX: usize = 512 + 64;
/// Interval for closing image streams of stopped sandboxes.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// No client exports the image. The message follows the name of the file that was read.
#[derive(Debug, thiserror::Error)]
#[error(
    "is not on the node yet, and the laptop that has it is away: run `tow start` with the \
     sandbox's name on that laptop to reconnect it"
)]
pub(crate) struct ExportUnavailable;

/// The exports of all sandboxes.
#[derive(Debug, Default)]
pub(crate) struct HostImageExports(Mutex<BTreeMap<SandboxId, Weak<HostImageExport>>>);

/// The export that backs one sandbox's image, whether or not its client is connected.
#[derive(Debug)]
pub(crate) struct HostImageExport {
    streams: watch::Sender<Streams>,
}

/// The streams of one export. Several daemons of one client may export the same manifest, and
/// another client a different one.
#[derive(Debug)]
struct Streams {
    /// The open streams, newest last.
    open: Vec<ExportStream>,
    /// The time at which a stream last ended.
    disconnected_at: Instant,
    /// The manifest that each waiting read needs.
    awaited: Vec<Digest>,
}

impl Streams {
    /// Returns the newest open stream with this manifest.
    fn with_manifest(&self, manifest: Digest) -> Option<&ExportStream> {
        self.open.iter().rfind(|stream| stream.manifest == manifest)
    }

    /// Returns the manifest of the newest stream that was opened at this generation or later.
    fn manifest_since(&self, generation: u64) -> Option<Digest> {
        let newest = self.open.iter().rfind(|stream| stream.generation >= generation);
        newest.map(|stream| stream.manifest)
    }
}

#[derive(Debug)]
struct ExportStream {
    manifest: Digest,
    /// The sandbox's generation when the stream was opened.
    generation: u64,
    ahead: Mutex<Prefetcher>,
    requests: mpsc::Sender<BlockRequest>,
}

#[derive(Debug)]
struct BlockRequest {
    wanted: LocalContentWanted,
    answer: oneshot::Sender<LocalContent>,
}

impl HostImageExports {
    /// Returns a sandbox's export, and creates it if necessary.
    pub(crate) fn of(&self, sandbox: SandboxId) -> Arc<HostImageExport> {
        let mut all = self.0.lock();
        all.retain(|_, export| export.strong_count() > 0);
        if let Some(export) = all.get(&sandbox).and_then(Weak::upgrade) {
            return export;
        }
        let export = Arc::new(HostImageExport::disconnected_at(Instant::now()));
        all.insert(sandbox, Arc::downgrade(&export));
        export
    }

    /// Fetches blocks over a stream that a client has opened, for as long as the sandbox should run
    /// on this node.
    pub(crate) async fn serve(
        &self,
        sandbox: SandboxId,
        epoch: u64,
        open: &LocalImageOpen,
        dir: &SandboxDir,
        mut stream: LinkStream,
    ) {
        let refused = match check(dir, epoch, open) {
            Err(refused) => refused,
            Ok(manifest) => {
                tracing::info!(%sandbox, %manifest, "a client exports its system");
                let export = self.of(sandbox);
                let generation = dir.record().map_or(0, |record| record.assignment.generation);
                let LinkStream { reader, writer } = &mut stream;
                tokio::select! {
                    () = export.fetch_over(manifest, generation, &open.profile, reader, writer) => return,
                    refused = until_refused(dir, epoch, open) => refused,
                    () = export.until_another_is_needed(manifest) => another_image(),
                }
            }
        };
        streams::refuse(&mut stream.writer, &refused).await;
    }
}

/// Checks that the sandbox should run on this node, at this epoch and with this image.
fn check(dir: &SandboxDir, epoch: u64, open: &LocalImageOpen) -> Result<Digest, Refused> {
    let Some(record) = dir.record() else {
        let why = "the node does not have this sandbox (yet)";
        return Err(Refused::new(StreamErrorCode::NotRunning, why));
    };
    if record.assignment.epoch != epoch {
        let why = "the ticket's epoch differs from the sandbox's";
        return Err(Refused::new(StreamErrorCode::Ticket, why));
    }

    // A sandbox that is going to sleep needs its image too: a workload that waits for a file cannot be
    // frozen for the hibernation.
    let is_needed = record.assignment.desired.is_up() || record.assignment.sleep.memory_id != 0;
    if record.rest.is_some() || !is_needed {
        return Err(Refused::new(StreamErrorCode::NotRunning, "the sandbox is not running"));
    }

    // Until a guest is up, the node may still take a newer manifest.
    if record.came_up && !record.image_digest.is_empty() && record.image_digest != open.manifest {
        return Err(another_image());
    }
    open.manifest.parse().map_err(|_| {
        Refused::new(StreamErrorCode::Invalid, "the stream names no valid manifest digest")
    })
}

fn another_image() -> Refused {
    Refused::new(StreamErrorCode::Invalid, "the sandbox has another image")
}

async fn until_refused(dir: &SandboxDir, epoch: u64, open: &LocalImageOpen) -> Refused {
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(refused) = check(dir, epoch, open) {
            return refused;
        }
    }
}

impl HostImageExport {
    fn disconnected_at(disconnected_at: Instant) -> Self {
        Self {
            streams: watch::Sender::new(Streams {
                open: Vec::new(),
                disconnected_at,
                awaited: Vec::new(),
            }),
        }
    }

    /// Returns the manifest that a client soon offers for the boot at this generation. An earlier stream
    /// does not count: that of a killed daemon stays open until its link times out.
    pub(crate) async fn manifest_for_boot(&self, generation: u64) -> Option<Digest> {
        let mut streams = self.streams.subscribe();
        let offered = streams.wait_for(|streams| streams.manifest_since(generation).is_some());
        timeout(RENEWAL_TIMEOUT, offered).await.ok()?.ok()?.manifest_since(generation)
    }

    /// Waits until a read needs another manifest. The client offers that one when it is refused.
    async fn until_another_is_needed(&self, manifest: Digest) {
        let mut streams = self.streams.subscribe();
        // The sender lives as long as `self`.
        let _ = streams
            .wait_for(|streams| streams.awaited.iter().any(|other| *other != manifest))
            .await;
    }

    /// Waits for a client to connect and returns the digest of its manifest.
    pub(crate) async fn manifest(&self) -> Option<Digest> {
        let mut streams = self.streams.subscribe();
        let connected = streams.wait_for(|streams| !streams.open.is_empty());
        let streams = timeout(FIRST_CONNECT_TIMEOUT, connected).await.ok()?.ok()?;
        streams.open.last().map(|stream| stream.manifest)
    }

    /// Returns the blocks that the client's access profile predicts after this read. Empty while
    /// the client is disconnected.
    pub(crate) fn prefetch_after(
        &self,
        server: &Server,
        read: LocalContentWanted,
    ) -> Vec<LocalContentWanted> {
        let streams = self.streams.borrow();
        let manifest = server.manifest().digest();
        let Some(stream) = streams.with_manifest(manifest) else { return Vec::new() };
        let mut ahead = stream.ahead.lock();
        ahead.next_blocks(read, |wanted| server.block_len(wanted))
    }

    /// Fetches a block of this manifest.
    pub(crate) async fn fetch(
        &self,
        manifest: Digest,
        wanted: LocalContentWanted,
    ) -> Result<LocalContent, ExportUnavailable> {
        let pending = async {
            loop {
                let requests = self.requests(manifest).await?;
                let (answer, answered) = oneshot::channel();
                // A request that is lost with its stream is repeated.
                if requests.send(BlockRequest { wanted, answer }).await.is_ok()
                    && let Ok(content) = answered.await
                {
                    return Some(content);
                }
            }
        };
        let content = timeout(FETCH_TIMEOUT, pending).await.ok().flatten();
        content.ok_or(ExportUnavailable)
    }

    /// Returns the request queue of a stream with this manifest, or `None` if none connects in
    /// time.
    async fn requests(&self, manifest: Digest) -> Option<mpsc::Sender<BlockRequest>> {
        let mut streams = self.streams.subscribe();
        let until = streams.borrow().disconnected_at + RECONNECT_TIMEOUT;

        // While the manifest is listed as awaited, a client that exports another one is refused, and
        // then offers this one.
        let is_missing = streams.borrow().with_manifest(manifest).is_none();
        let _awaited = if is_missing { Some(Awaited::new(self, manifest)) } else { None };

        let connected = streams.wait_for(|streams| streams.with_manifest(manifest).is_some());
        let streams = timeout_at(until, connected).await.ok()?.ok()?;
        let requests = streams.with_manifest(manifest).map(|stream| stream.requests.clone());
        drop(streams);
        requests
    }

    /// Sends requests over a stream and dispatches the responses, until the stream ends.
    async fn fetch_over<R, W>(
        &self,
        manifest: Digest,
        generation: u64,
        profile: &[LocalContentWanted],
        reader: &mut FrameReader<R>,
        writer: &mut FrameWriter<W>,
    ) where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let (requests, mut waiting) = mpsc::channel(IN_FLIGHT_MAX);
        let ahead = Mutex::new(Prefetcher::new(profile));
        self.streams.send_modify(|streams| {
            streams.open.push(ExportStream {
                manifest,
                generation,
                ahead,
                requests: requests.clone(),
            });
        });
        // Dropped before the pending requests, so that their retries do not pick this stream.
        let _open = StreamGuard { export: self, requests };

        let mut pending: BTreeMap<_, Vec<oneshot::Sender<LocalContent>>> = BTreeMap::new();
        loop {
            tokio::select! {
                request = waiting.recv(), if pending.len() < IN_FLIGHT_MAX => {
                    // The guard holds a sender, so the queue never closes.
                    let Some(BlockRequest { wanted, answer }) = request else { return };
                    let waiters = pending.entry((wanted.entry, wanted.block)).or_default();
                    waiters.push(answer);
                    // Requests are small, so all in flight fit the send buffer.
                    let request = Frame::message(FrameKind::LocalContentWanted, &wanted);
                    if waiters.len() == 1 && writer.send(&request).await.is_err() {
                        return;
                    }
                }
                frame = reader.next() => {
                    let Ok(Some(frame)) = frame else { return };
                    if !frame.is(FrameKind::LocalContent) {
                        return;
                    }
                    let Ok(content) = frame.decode::<LocalContent>() else { return };
                    let wanted = content.wanted.unwrap_or_default();
                    let waiters = pending.remove(&(wanted.entry, wanted.block)).unwrap_or_default();
                    for answer in waiters {
                        let _ = answer.send(content.clone());
                    }
                }
            }
        }
    }
}

/// Lists a manifest as awaited until it is dropped.
struct Awaited<'a> {
    export: &'a HostImageExport,
    manifest: Digest,
}

impl<'a> Awaited<'a> {
    fn new(export: &'a HostImageExport, manifest: Digest) -> Self {
        export.streams.send_modify(|streams| streams.awaited.push(manifest));
        Self { export, manifest }
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.export.streams.send_modify(|streams| {
            if let Some(at) = streams.awaited.iter().position(|other| *other == self.manifest) {
                streams.awaited.swap_remove(at);
            }
        });
    }
}

/// Unregisters an open stream on drop.
struct StreamGuard<'a> {
    export: &'a HostImageExport,
    requests: mpsc::Sender<BlockRequest>,
}

impl Drop for StreamGuard<'_> {
    fn drop(&mut self) {
        self.export.streams.send_modify(|streams| {
            streams.open.retain(|stream| !stream.requests.same_channel(&self.requests));
            streams.disconnected_at = Instant::now();
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use towline_images::local::{self, BLOCK, unpack};
    use towline_node_core::{Assignment, Record, Rest};
    use towline_proto::v1::{Desired, DesiredSandbox};

    use super::*;

    fn machine(content: &[u8]) -> (tempfile::TempDir, Arc<Server>) {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("cache");
        let root = dir.path().join("root");
        std::fs::create_dir_all(root.join("usr/bin")).unwrap();
        std::fs::write(root.join("usr/bin/tool"), content).unwrap();
        for path in ["usr", "usr/bin", "usr/bin/tool"] {
            let everybody = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(root.join(path), everybody).unwrap();
        }
        let built = local::build(&cache, &root, Path::new("/home/u"), &mut |_| {}).unwrap();
        let server = Arc::new(local::serve(built.manifest, &root).unwrap());
        (dir, server)
    }

    /// Exports a machine's files over one stream, which breaks after `times` responses.
    async fn lend(export: &HostImageExport, server: &Server, times: u32, pending: &Cell<u32>) {
        let (near, far) = tokio::io::duplex(BLOCK);
        let (read, write) = tokio::io::split(near);
        let mut reader = FrameReader::new(read);
        let mut writer = FrameWriter::new(write);
        let manifest = server.manifest().digest();
        let node = export.fetch_over(manifest, 1, &[], &mut reader, &mut writer);
        let (read, write) = tokio::io::split(far);
        let mut reader = FrameReader::new(read);
        let mut writer = FrameWriter::new(write);
        let daemon = async {
            for request in 0.. {
                let frame = reader.next().await.unwrap().unwrap();
                pending.set(pending.get() + 1);
                if request == times {
                    return;
                }
                let content = server.export_block(frame.decode().unwrap());
                writer.send_message(FrameKind::LocalContent, &content).await.unwrap();
            }
        };
        tokio::select! {
            () = node => panic!("the node has ended the stream"),
            () = daemon => {}
        }
    }

    #[tokio::test]
    async fn requests_are_merged_and_repeated_after_a_broken_stream() {
        let (_dir, server) = machine(b"tool");
        let exports = HostImageExports::default();
        let id = SandboxId::from_bytes([1; 16]);
        let export = exports.of(id);
        assert!(Arc::ptr_eq(&export, &exports.of(id)));
        let manifest = server.manifest().digest();
        let entry = server.manifest().find(b"usr/bin/tool").unwrap();
        let tool = LocalContentWanted { entry, block: 0 };
        let fetch = |wanted| export.fetch(manifest, wanted);
        let requests = Cell::new(0);
        let lending = async {
            lend(&export, &server, 1, &requests).await;
            lend(&export, &server, u32::MAX, &requests).await;
        };
        let asking = async {
            for answer in <[_; 2]>::from(tokio::join!(fetch(tool), fetch(tool))) {
                assert_eq!(unpack(&answer.unwrap(), None).unwrap(), b"tool");
            }
            let whole = fetch(LocalContentWanted::default()).await.unwrap();
            assert_eq!(unpack(&whole, None).unwrap(), server.manifest().bytes());
            // A different manifest belongs to another machine, or to this one after a change.
            tokio::select! {
                answer = export.fetch(Digest::of(b"another"), tool) => panic!("{answer:?}"),
                answer = fetch(tool) => assert!(answer.is_ok()),
            }
        };
        tokio::select! {
            () = lending => panic!("the export never ends"),
            () = asking => {}
        }
        assert_eq!(requests.get(), 4, "two requests were merged, and one was repeated");
    }

    #[tokio::test]
    async fn a_manifest_is_refused_only_when_a_read_needs_another() {
        let export = HostImageExport::disconnected_at(Instant::now());
        let old = Digest::of(b"old");
        tokio::select! {
            biased;
            answer = export.fetch(old, LocalContentWanted::default()) => panic!("{answer:?}"),
            () = export.until_another_is_needed(old) => panic!("it is the one that is needed"),
            () = export.until_another_is_needed(Digest::of(b"new")) => {}
        }
        assert!(export.streams.borrow().awaited.is_empty());
    }

    #[tokio::test]
    async fn a_long_disconnected_client_is_not_awaited() {
        let long_ago = Instant::now().checked_sub(RECONNECT_TIMEOUT).unwrap();
        let export = HostImageExport::disconnected_at(long_ago);
        let pending = export.fetch(Digest::of(b"it"), LocalContentWanted::default());
        let answer = timeout(RECONNECT_TIMEOUT / 2, pending).await.expect("an answer at once");
        assert!(matches!(answer, Err(ExportUnavailable)));
    }

    #[test]
    fn an_export_needs_a_running_sandbox_with_its_image() {
        let data = tempfile::tempdir().unwrap();
        let store = crate::store::Store::open(data.path()).unwrap();
        let dir = store.sandbox(SandboxId::from_bytes([1; 16]));
        let open = LocalImageOpen { manifest: Digest::of(b"it").to_string(), profile: Vec::new() };
        let code = |epoch| check(&dir, epoch, &open).unwrap_err().code;
        assert_eq!(code(2), StreamErrorCode::NotRunning);
        let desired = DesiredSandbox {
            sandbox_id: vec![1; 16],
            epoch: 2,
            desired: Desired::Running.into(),
            ..DesiredSandbox::default()
        };
        let mut record = Record {
            assignment: Assignment::try_from(desired).unwrap(),
            came_up: false,
            held: None,
            suspended: false,
            job: None,
            rest: None,
            main_exit: None,
            image_digest: String::new(),
        };
        dir.set_record(&record).unwrap();
        assert!(check(&dir, 2, &open).is_ok());
        assert_eq!(code(1), StreamErrorCode::Ticket);
        record.image_digest = Digest::of(b"another").to_string();
        dir.set_record(&record).unwrap();
        assert!(check(&dir, 2, &open).is_ok(), "a boot may take a newer manifest");
        record.came_up = true;
        dir.set_record(&record).unwrap();
        assert_eq!(code(2), StreamErrorCode::Invalid);
        record.rest = Some(Rest::Stopped { reason: String::new() });
        dir.set_record(&record).unwrap();
        assert_eq!(code(2), StreamErrorCode::NotRunning);
    }
}
