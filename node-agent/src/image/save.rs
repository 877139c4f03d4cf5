//! Serves the saving of a sandbox as an image: one SaveOpen, answered by progress and finally SAVED
//! or an ERROR.
//!
//! The guest streams its changes, and a blocking thread writes them, through a short queue. If the
//! client or the guest disconnects, no image is created. The sandbox keeps running in every case.

mod folder;

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncRead;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinError;
use tokio::time::{Instant, timeout};
use towline_images::save::{
    Allowed, Compression, Save, SaveError, SaveRequest, SavedImage, ScanTerms, Settings, Times,
};
use towline_images::secrets::Finding;
use towline_images::{Digest, Store};
use towline_link::stream::{LinkSend, LinkStream};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    AllowedSecret, ImageImportProgress, ImageSettings, LayerCompression, LayerDone, LayerOpen,
    LayerPart, SaveOpen, SaveSecrets, Saved, SecretFinding, StreamError, StreamErrorCode,
    StreamOpen,
};
use towline_streams::{FrameReader, FrameWriter, MuxRecv, MuxSend};

use crate::error::chain;
use crate::gates::{Pass, Refused};
use crate::guest::Guest;
use crate::image::access::ImageAccess;
use crate::image::attestations;
use crate::image::provenance::{self, SandboxFacts};
use crate::image::pull::image_code;
use crate::streams;

/// Maximum concurrent saves, each using one CPU; further ones wait.
const SAVES_MAX: usize = 2;
/// The same for jobs' folders. They mostly wait for their clients, and must not delay saves.
const FOLDERS_MAX: usize = 4;
/// Capacity of the writer's queue, in frames of up to 1 MiB.
const QUEUE_CAPACITY: usize = 4;
/// Timeout for the guest's next frame. It sends one at least every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Minimum interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Limits on the number and size of an image's settings, far above those of real images.
const TEXTS_MAX: usize = 1000;
const TEXT_MAX: usize = 64 << 10;

/// The save service.
#[derive(Debug)]
pub(crate) struct Saves {
    store: Store,
    slots: Semaphore,
    folder_slots: Semaphore,
}

/// The sandbox to save.
pub(crate) struct SaveSource {
    /// The digest of its base image.
    pub(crate) base: Digest,
    /// The name of its base image.
    pub(crate) base_name: String,
    /// A stream to its guest.
    pub(crate) guest: (MuxSend, MuxRecv),
    pub(crate) sandbox: towline_proto::ids::SandboxId,
    pub(crate) project: String,
    /// Its policy, its secrets and its history, for the provenance.
    pub(crate) rules: Arc<crate::access::Access>,
    /// Unless it is stopped: the permission for its streams, which a stop revokes, and its own guest.
    pub(crate) running: Option<(Pass, Arc<Guest>)>,
}

impl Saves {
    pub(crate) fn new(store: Store) -> Self {
        Self { store, slots: Semaphore::new(SAVES_MAX), folder_slots: Semaphore::new(FOLDERS_MAX) }
    }

    /// Serves one save.
    pub(crate) async fn serve(
        &self,
        open: SaveOpen,
        source: SaveSource,
        access: &ImageAccess,
        stream: LinkStream,
    ) {
        let LinkStream { mut reader, mut writer } = stream;
        let SaveSource { base, base_name, guest, sandbox, project, rules, running } = source;
        let (pass, running) = running.unzip();

        // The lease protects the new image from garbage collection until the control plane knows it.
        let store = self.store.leased();

        let work = async {
            let layer = LayerOpen {
                whole: open.squash,
                with_folder: open.with_folder,
                with_temporary: open.with_temporary,
            };
            let request = request(open.clone(), base, base_name.clone())?;
            let _permit = self.slots.acquire().await;
            let managed = rules.current().secret_values();
            let terms = ScanTerms { accepts_findings: open.accept_findings, managed };
            let parts = (request, terms, open.drop_replaced);
            let outcome = Self::save(store.clone(), parts, layer, guest, &mut writer).await?;

            // An unchanged sandbox yields its base image, which keeps its own provenance.
            if let SaveOutcome::Saved(saved) = &outcome
                && saved.digest != base.to_string()
            {
                // The history is read last, so it has every command that the image can reflect.
                let sandbox = sandbox.to_string();
                let history = match &running {
                    Some(running) => running.history().await,
                    None => rules.history.entries(),
                };
                let rules = rules.current().directive();
                let origin = SandboxFacts { sandbox, base, base_name, access: rules, history };

                // An operator attests in a project of their own, which need not be the sandbox's.
                // The provenance is therefore also stored under the empty name.
                let mut owners = vec![project];
                if access.actor.operator {
                    owners.push(String::new());
                }
                self.record_origin(origin, open, saved.clone(), owners).await?;
            }
            Ok::<_, Refused>(outcome)
        };

        let result = tokio::select! {
            result = work => result,
            // The client sends nothing after OPEN, so any read result means that it left.
            _ = reader.next() => {
                tracing::info!(%base, "save cancelled: the client disconnected");
                return;
            }
            Some(()) = futures_util::future::OptionFuture::from(pass.map(Pass::revoked)) => {
                let why = "the sandbox was stopped while it was saved";
                Err(Refused::new(StreamErrorCode::NotRunning, why))
            }
        };

        let result = match result {
            Ok(SaveOutcome::Saved(saved)) => {
                let recorded = access.record_upload(&store, &saved.digest, saved.bytes).await;
                recorded.map(|()| SaveOutcome::Saved(saved))
            }
            other => other,
        };

        let frame = match result {
            Ok(SaveOutcome::Saved(saved)) => {
                tracing::info!(digest = saved.digest, entries = saved.entries, "sandbox saved");
                Frame::message(FrameKind::Saved, &saved)
            }
            Ok(SaveOutcome::Secrets(secrets)) => {
                tracing::info!(secrets = secrets.findings.len(), "a save was refused");
                Frame::message(FrameKind::SaveSecrets, &secrets)
            }
            Err(refused) => {
                tracing::info!(reason = refused.message, "a save failed");
                return streams::refuse(&mut writer, &refused).await;
            }
        };
        if writer.send(&frame).await.is_err() || writer.finish().await.is_err() {
            streams::cancel(LinkStream { reader, writer });
        }
    }

    /// Stores the image's provenance, which a later request may have signed.
    async fn record_origin(
        &self,
        origin: SandboxFacts,
        open: SaveOpen,
        saved: Saved,
        owners: Vec<String>,
    ) -> Result<(), Refused> {
        let image = attestations::digest(&saved.digest)?;
        attestations::blocking(&self.store, move |store| {
            let now = jiff::Timestamp::now();
            let json = provenance::predicate(&origin, &open, &saved, now).to_string();
            owners.iter().try_for_each(|owner| store.set_origin(&image, owner, json.as_bytes()))
        })
        .await
    }

    async fn save(
        store: Store,
        (request, terms, drops_replaced): (SaveRequest, ScanTerms, bool),
        layer: LayerOpen,
        (send, recv): (MuxSend, MuxRecv),
        laptop: &mut FrameWriter<LinkSend>,
    ) -> Result<SaveOutcome, Refused> {
        let (mut reader, mut writer) = streams::framed(recv, send);
        let (frames, waiting) = mpsc::channel(QUEUE_CAPACITY);
        let writing = tokio::task::spawn_blocking(move || {
            let mut save = Save::begin_with(&store, request, &terms)?;
            if drops_replaced {
                save.drop_replaced_files();
            }
            write(save, waiting)
        });

        let open = StreamOpen { kind: Some(Kind::Layer(layer)), ..Default::default() };
        let sent = writer.send_message(FrameKind::Open, &open).await;
        let done = match sent {
            Ok(()) => forward(&mut reader, frames, laptop).await,
            Err(error) => Err(ForwardError::Refused(guest_lost(&error.to_string()))),
        };

        conclude(done, writing.await)
    }
}

/// Combines the results of the forwarding and of the writer.
fn conclude(
    done: Result<LayerDone, ForwardError>,
    written: Result<Result<Option<SavedImage>, SaveError>, JoinError>,
) -> Result<SaveOutcome, Refused> {
    // A failure of the sender explains more than the writer's result, so it is reported first.
    let image = written.map_err(|error| {
        Refused::new(StreamErrorCode::Internal, format!("the image's writer died: {error}"))
    })?;
    match (done, image) {
        (Err(ForwardError::Refused(refused)), _) => Err(refused),
        (_, Err(SaveError::Secrets { found, more })) => {
            let findings = found.iter().map(finding).collect();
            Ok(SaveOutcome::Secrets(SaveSecrets { findings, more }))
        }
        (_, Err(error)) => Err(Refused::new(code(&error), chain(&error))),
        (Ok(done), Ok(Some(image))) => Ok(SaveOutcome::Saved(saved(&image, &done))),
        (Ok(_) | Err(ForwardError::WriterStopped), Ok(_)) => {
            Err(Refused::new(StreamErrorCode::Internal, "the image was not completed"))
        }
    }
}

/// The result for the client.
enum SaveOutcome {
    Saved(Saved),
    Secrets(SaveSecrets),
}

/// The reason why forwarding the guest's frames stopped early.
enum ForwardError {
    Refused(Refused),
    /// The writer stopped and will return its own error.
    WriterStopped,
}

/// An item in the writer's queue.
enum Item {
    Frame(Frame),
    /// The guest has sent everything.
    End,
}

/// Forwards the guest's frames to the writer until LAYER_DONE.
async fn forward(
    guest: &mut FrameReader<impl AsyncRead + Unpin>,
    frames: mpsc::Sender<Item>,
    laptop: &mut FrameWriter<LinkSend>,
) -> Result<LayerDone, ForwardError> {
    let mut progress = ImageImportProgress { stage: "looking".into(), ..Default::default() };
    let mut last_report = Instant::now();
    loop {
        let frame = match timeout(IDLE_TIMEOUT, guest.next()).await {
            Ok(Ok(Some(frame))) => frame,
            Ok(Ok(None)) => return Err(ForwardError::Refused(guest_lost("it ended"))),
            Ok(Err(error)) => return Err(ForwardError::Refused(guest_lost(&error.to_string()))),
            Err(_) => {
                let why = format!("the guest sent nothing for {} s", IDLE_TIMEOUT.as_secs());
                return Err(forward_refused(StreamErrorCode::TimedOut, why));
            }
        };

        if frame.is(FrameKind::LayerDone) {
            let done = frame.decode::<LayerDone>();
            let done =
                done.map_err(|e| forward_refused(StreamErrorCode::Invalid, e.to_string()))?;
            frames.send(Item::End).await.map_err(|_| ForwardError::WriterStopped)?;
            return Ok(done);
        }
        if frame.is(FrameKind::Error) {
            let error: StreamError = frame.decode().unwrap_or_default();
            let message = error.message.chars().take(4 * 1024).collect::<String>();
            return Err(forward_refused(error.code(), message));
        }

        progress.done = progress.done.saturating_add(frame.body.len() as u64);
        frames.send(Item::Frame(frame)).await.map_err(|_| ForwardError::WriterStopped)?;
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            progress.stage = "saving".into();
            // A disconnected client is detected by the caller.
            let _ = laptop.send_message(FrameKind::ImportProgress, &progress).await;
        }
    }
}

fn forward_refused(code: StreamErrorCode, why: String) -> ForwardError {
    ForwardError::Refused(Refused::new(code, why))
}

fn invalid(why: &str) -> Refused {
    Refused::new(StreamErrorCode::Invalid, why)
}

fn guest_lost(why: &str) -> Refused {
    let text = format!("the guest disconnected while its files were read: {why}");
    Refused::new(StreamErrorCode::NotRunning, text)
}

/// Writes the queued frames to a new image. Returns `None` if the queue closes early.
fn write(mut save: Save, mut items: mpsc::Receiver<Item>) -> Result<Option<SavedImage>, SaveError> {
    while let Some(item) = items.blocking_recv() {
        match item {
            Item::Frame(frame) => take(&mut save, &frame)?,
            Item::End => return save.finish().map(Some),
        }
    }
    Ok(None)
}

/// Applies one of the guest's frames to the image.
fn take(save: &mut Save, frame: &Frame) -> Result<(), SaveError> {
    if frame.is(FrameKind::LayerPart) {
        let part: LayerPart =
            frame.decode().map_err(|error| SaveError::Guest(error.to_string()))?;
        part.entries.iter().try_for_each(|entry| save.entry(entry))
    } else if frame.is(FrameKind::LayerData) {
        save.data(&frame.body)
    } else if frame.is(FrameKind::LayerHole) {
        let zeros = frame.body[..].try_into();
        let zeros = zeros.map_err(|_| SaveError::Guest("a hole without a length".into()))?;
        save.hole(u64::from_le_bytes(zeros))
    } else {
        Err(SaveError::Guest(format!("a frame of kind {} was not expected", frame.kind)))
    }
}

/// Validates a client's request.
fn request(open: SaveOpen, base: Digest, base_name: String) -> Result<SaveRequest, Refused> {
    let times = match (open.keep_times, open.timestamp_s) {
        (true, None) => Times::Keep,
        (true, Some(_)) => return Err(invalid("times cannot both be kept and clamped")),
        (false, None) => Times::Base,
        (false, Some(seconds)) => Times::Clamp(
            i64::try_from(seconds).map_err(|_| invalid("the timestamp is out of range"))?,
        ),
    };

    let compression = match open.compression() {
        LayerCompression::Unspecified | LayerCompression::Zstd => Compression::Zstd,
        LayerCompression::ZstdFrames => Compression::ZstdFrames,
        LayerCompression::Gzip => Compression::Gzip,
    };

    let settings = settings(open.settings.unwrap_or_default())?;
    if open.allowed_secrets.len() > TEXTS_MAX {
        let why = format!("more than {TEXTS_MAX} paths with allowed secrets");
        return Err(Refused::new(StreamErrorCode::Limit, why));
    }

    let allowed = open.allowed_secrets.into_iter().map(|AllowedSecret { path, reason }| {
        let path = path
            .strip_prefix(b"/")
            .ok_or_else(|| invalid("the path of an allowed secret must be absolute"))?;
        if reason.is_empty() || reason.len() > TEXT_MAX || path.len() > TEXT_MAX {
            return Err(invalid("an allowed secret needs a reason"));
        }
        let path = path.strip_suffix(b"/").unwrap_or(path).to_vec();
        Ok(Allowed { path, reason })
    });
    let allowed = allowed.collect::<Result<_, _>>()?;
    let squash = open.squash;
    Ok(SaveRequest { base, base_name, squash, times, compression, settings, allowed })
}

fn settings(sent: ImageSettings) -> Result<Settings, Refused> {
    let ImageSettings {
        cmd,
        entrypoint,
        env,
        workdir,
        user,
        labels,
        message,
        exposed_ports,
        volumes,
        stop_signal,
    } = sent;
    let lists = [cmd.as_ref(), entrypoint.as_ref()];
    let arguments = lists.iter().flatten().flat_map(|list| &list.arguments);
    let texts: Vec<&String> = arguments
        .chain(&env)
        .chain(&labels)
        .chain(workdir.iter().chain(&user))
        .chain([&message])
        .chain(exposed_ports.iter().chain(&volumes).chain(&stop_signal))
        .collect();

    if texts.len() > TEXTS_MAX || texts.iter().any(|text| text.len() > TEXT_MAX) {
        let why = format!(
            "an image's settings are limited to {TEXTS_MAX} strings of {} KiB each",
            TEXT_MAX >> 10
        );
        return Err(Refused::new(StreamErrorCode::Limit, why));
    }

    if texts.iter().any(|text| text.contains('\0')) {
        return Err(invalid("an image's settings cannot contain a NUL"));
    }
    if workdir.as_ref().is_some_and(|workdir| !workdir.is_empty() && !workdir.starts_with('/')) {
        return Err(invalid("an image's working directory must be absolute"));
    }
    if volumes.iter().any(|volume| !volume.starts_with('/')) {
        return Err(invalid("the path of an image's volume must be absolute"));
    }

    Ok(Settings {
        cmd: cmd.map(|list| list.arguments),
        entrypoint: entrypoint.map(|list| list.arguments),
        env: parse_pairs(env)?,
        workdir,
        user,
        labels: parse_pairs(labels)?,
        message,
        exposed_ports,
        volumes,
        stop_signal,
    })
}

fn parse_pairs(list: Vec<String>) -> Result<Vec<(String, String)>, Refused> {
    list.into_iter()
        .map(|pair| match pair.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
            _ => Err(invalid("environment variables and labels must have the form NAME=VALUE")),
        })
        .collect()
}

fn saved(image: &SavedImage, done: &LayerDone) -> Saved {
    Saved {
        digest: image.image.digest.to_string(),
        bytes: image.image.bytes,
        layers: image.image.layers,
        entries: image.entries,
        layer_bytes: image.layer_bytes,
        layer_unpacked_bytes: image.layer_unpacked_bytes,
        sockets: done.sockets,
        volatile: done.volatile,
        one_instant: done.one_instant,
        with_temporary: done.with_temporary,
        allowed: image.allowed.iter().map(finding).collect(),
    }
}

fn finding(secret: &Finding) -> SecretFinding {
    SecretFinding { place: secret.path.clone(), line: secret.line, rule: secret.rule.into() }
}

fn code(error: &SaveError) -> StreamErrorCode {
    match error {
        SaveError::Entry { .. } | SaveError::Guest(_) => StreamErrorCode::Invalid,
        SaveError::Limit(_) => StreamErrorCode::Limit,
        SaveError::NoBase { .. } => StreamErrorCode::NotFound,
        SaveError::Secrets { .. } => StreamErrorCode::Blocked,
        SaveError::Image(error) => image_code(error),
    }
}
