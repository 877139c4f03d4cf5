//! Running guests. Each has a supervisor task that holds its link, reconnects it, reads its events,
//! serves the streams that it opens and reports the exit of its VM.
//!
//! The guest is untrusted: its texts are truncated, its events rate-limited and its streams
//! counted. Nothing it sends affects another sandbox.

mod clock;
mod commands;
mod events;
mod halting;
pub(crate) mod hot_layers;
mod idle;
mod limits;
pub mod local_image;
pub(crate) mod log;
pub(crate) mod remote_image;
pub(crate) mod restarting;
mod settings;
pub(crate) mod siblings;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use towline_node_core::{GuestSettings, Input, Run};
use towline_proto::frame::{Frame, FrameError, FrameKind};
use towline_proto::ids::{ForkId, SandboxId};
use towline_proto::mux::GUEST_OPENED_MAX;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    Became, Become, ExitStatus, Freeze, Frozen, GuestCommand, GuestConfigure, GuestConfigured,
    GuestEvent, JobStatus, ServiceSpec, StreamErrorCode, StreamOpen, Thaw, guest_command,
    guest_event,
};
use towline_streams::{FrameReader, Incoming, MuxHandle, MuxRecv, MuxSend, Priority};

use crate::access::meter::Meter;
use crate::crashes;
use crate::directories::GuestDirectories;
use crate::egress::SandboxEgress;
use crate::error::chain;
use crate::feed::otlp;
use crate::gates::Refused;
use crate::streams;
use crate::usage::Usage;
use crate::vm::guest_link::{Control, GuestLink, GuestLinkError};
use crate::vm::{Vm, VmExit};
use local_image::LocalImage;
use siblings::Siblings;

/// Time allowed for a reconnect before the guest counts as lost.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// Minimum lifetime of a link that counts as successful.
const LINK_LIFE_MIN: Duration = Duration::from_secs(2);
/// Consecutive short-lived links after which the guest counts as lost.
const SHORT_LINKS_MAX: u32 = 20;
/// Delay before a reconnect.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Time that a client's stream waits for a reconnect.
const LINK_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum interval between a guest's events: each may cost the node a disk write.
const EVENT_INTERVAL: Duration = Duration::from_millis(100);
/// Length of a command's id.
const EXEC_ID_LEN: usize = 16;
/// Minimum interval between notices about a local image: the control plane commits each.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for freezing the workload. A process blocked on disk I/O freezes only when that
/// completes.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the command queue: a shutdown and a few clock updates.
const COMMANDS_MAX: usize = 8;
/// Maximum length of a text from or about a guest that is shown to users.
const TEXT_MAX: usize = 300;

/// The guest of one run of a sandbox.
#[derive(Debug)]
pub struct Guest {
    /// The sandbox.
    pub sandbox: SandboxId,
    /// The run.
    pub run: Run,
    /// The VM.
    pub vm: Arc<Vm>,
    /// Whether the VM is paused. Lock it while pausing or resuming the VM.
    pub orders: tokio::sync::Mutex<bool>,
    /// Locked while the VM is halted for a fork or a checkpoint. Take it before `orders`.
    pub(crate) saving: tokio::sync::Mutex<()>,
    /// Locked during a hibernation, whose outcome is reported before the VM's exit.
    pub(crate) hibernating: tokio::sync::Mutex<()>,
    idleness: idle::Idleness,
    /// The version of the sandbox's policy and secrets that its commands get.
    pub(crate) settings: Mutex<GuestSettings>,
    /// Whether the guest has been told to shut down.
    pub(crate) is_stopping: AtomicBool,
    is_saved: watch::Sender<bool>,
    /// Whether its restarting commands have changed since a checkpoint was last requested for that.
    has_new_commands: AtomicBool,
    link: watch::Sender<Option<MuxHandle>>,
    commands: mpsc::Sender<GuestCommand>,
    frozen: watch::Sender<Option<Frozen>>,
    /// Counts the bytes of clients' streams that show that the sandbox is in use.
    pub(crate) activity: Arc<Meter>,
    events: Arc<events::EventCollector>,
    /// The sandbox's rules and history.
    pub(crate) access: Arc<crate::access::Access>,
    /// Set if the sandbox is a service.
    service: Option<ServiceSpec>,
}

impl Guest {
    /// Opens a stream to the guest agent, waiting for a reconnect if necessary.
    pub async fn open(&self, priority: Priority) -> Result<(MuxSend, MuxRecv), Refused> {
        let mut link = self.link.subscribe();
        let waiting = link.wait_for(|link| link.as_ref().is_some_and(|link| !link.is_ended()));
        let handle = match timeout(LINK_TIMEOUT, waiting).await {
            Ok(Ok(handle)) => handle.clone(),
            Ok(Err(_)) => {
                return Err(Refused::new(
                    StreamErrorCode::NotRunning,
                    "the sandbox's VM has ended",
                ));
            }
            Err(_) => {
                let waited = LINK_TIMEOUT.as_secs();
                let message = format!("the guest could not be reached for {waited} s");
                return Err(Refused::new(StreamErrorCode::NotRunning, message));
            }
        };

        let handle = handle.expect("waited for one");
        handle.open(priority).map_err(|error| {
            let message = format!("could not open a stream to the guest: {error}");
            Refused::new(StreamErrorCode::Limit, message)
        })
    }

    /// Opens a stream and returns its first frame, or `None` if the stream failed.
    pub(crate) async fn request(&self, kind: Kind) -> Option<Frame> {
        let (send, recv) = self.open(Priority::Bulk).await.ok()?;
        let (mut reader, mut writer) = streams::framed(recv, send);
        let open = StreamOpen { kind: Some(kind), ..StreamOpen::default() };
        writer.send_message(FrameKind::Open, &open).await.ok()?;
        reader.next().await.ok()?
    }

    /// Freezes the guest's workload for a fork.
    pub async fn freeze(&self, fork: ForkId) -> Result<(), String> {
        self.frozen.send_replace(None);

        let mut frozen = self.frozen.subscribe();
        let command = guest_command::Command::Freeze(Freeze { fork_id: fork.to_vec() });
        if !self.command(GuestCommand { command: Some(command) }) {
            return Err("its guest agent does not accept commands".into());
        }

        let fork = fork.to_vec();

        // The answer must name this fork, because that of an earlier one may arrive late.
        let answered = frozen.wait_for(|event| event.as_ref().is_some_and(|it| it.fork_id == fork));
        match timeout(FREEZE_TIMEOUT, answered).await {
            Ok(Ok(event)) => match event.as_ref().and_then(|event| event.error.as_ref()) {
                None => Ok(()),
                Some(error) => Err(sanitize(&error.message)),
            },
            Ok(Err(_)) => Err("its VM has ended".into()),
            Err(_) => {
                Err(format!("its guest agent did not answer within {} s", FREEZE_TIMEOUT.as_secs()))
            }
        }
    }

    /// Waits until the guest is being saved. It is paused then and cannot respond.
    pub async fn until_saved(&self) {
        let mut is_saved = self.is_saved.subscribe();
        // `self` holds the sender, so this cannot fail.
        let _ = is_saved.wait_for(|is_saved| *is_saved).await;
    }

    /// Sets whether the guest is being saved. The caller must hold `saving`.
    pub(crate) fn set_saved(&self, is_saved: bool) {
        self.is_saved.send_replace(is_saved);
    }

    /// Queues a command, waiting up to `bound` for room. Returns false on timeout.
    pub async fn command_within(&self, command: GuestCommand, bound: Duration) -> bool {
        matches!(timeout(bound, self.commands.send(command)).await, Ok(Ok(())))
    }

    /// Queues a command for the link. Returns false if the queue is full.
    pub fn command(&self, command: GuestCommand) -> bool {
        self.commands.try_send(command).is_ok()
    }
}

/// The guests of this node, by sandbox.
#[derive(Debug, Default)]
pub struct Guests {
    guests: Mutex<BTreeMap<SandboxId, Arc<Guest>>>,
    /// The supervisor tasks, aborted when the table is dropped.
    supervisors: Mutex<JoinSet<()>>,
    /// Notified when a guest is added.
    pub(crate) added: tokio::sync::Notify,
    pub(crate) usage: Arc<Usage>,
}

impl Guests {
    pub(crate) fn all(&self) -> Vec<Arc<Guest>> {
        self.guests.lock().values().cloned().collect()
    }

    /// Returns the guest of a sandbox.
    pub fn get(&self, sandbox: SandboxId) -> Option<Arc<Guest>> {
        self.guests.lock().get(&sandbox).cloned()
    }

    fn put(&self, guest: Arc<Guest>) {
        let mut guests = self.guests.lock();
        guests.insert(guest.sandbox, guest);
        self.added.notify_one();
    }

    fn remove(&self, guest: &Arc<Guest>) {
        let mut guests = self.guests.lock();
        if guests.get(&guest.sandbox).is_some_and(|other| Arc::ptr_eq(other, guest)) {
            guests.remove(&guest.sandbox);
        }
    }
}

/// The state of the task that supervises one guest.
#[derive(Debug)]
pub struct GuestSupervisor {
    /// The sandbox.
    pub sandbox: SandboxId,
    /// The run.
    pub run: Run,
    /// The VM.
    pub vm: Arc<Vm>,
    /// The secret marker for later guest link sessions.
    pub secret: [u8; 32],
    /// The services that the guest may use.
    pub served: Arc<GuestServices>,
    /// Set if the sandbox is a service of another one.
    pub service: Option<ServiceSpec>,
    /// The file for the main command's log.
    pub log: PathBuf,
    /// The core's input queue.
    pub inputs: mpsc::Sender<Input>,
    /// The guest's latest response to a freeze.
    pub frozen: watch::Sender<Option<Frozen>>,
}

/// The services behind the streams that a guest opens.
#[derive(Debug)]
pub struct GuestServices {
    /// The guest's local image, if it has one.
    pub local: Option<Arc<LocalImage>>,
    /// The latest notice for the user about the local image or the GPU driver; empty once forwarded.
    pub notices: watch::Sender<String>,
    /// The guest's network access.
    pub egress: Arc<SandboxEgress>,
    /// The sandboxes that only this guest may connect to.
    pub(crate) siblings: Siblings,
    /// The receiver of the guest's own telemetry.
    pub(crate) telemetry: Arc<otlp::Receiver>,
    /// The directories of the node that the guest has mounted.
    pub(crate) directories: Arc<GuestDirectories>,
}

/// Supervises a guest from its first link until its VM exits. The guest is in the table, and
/// accepts streams, as soon as this returns.
pub fn supervise(
    guests: &Arc<Guests>,
    supervisor: GuestSupervisor,
    link: GuestLink,
    opened: JoinSet<()>,
) {
    let (commands, waiting) = mpsc::channel(COMMANDS_MAX);
    let guest = Arc::new(Guest {
        sandbox: supervisor.sandbox,
        run: supervisor.run,
        vm: Arc::clone(&supervisor.vm),
        orders: tokio::sync::Mutex::default(),
        saving: tokio::sync::Mutex::default(),
        hibernating: tokio::sync::Mutex::default(),
        idleness: idle::Idleness::default(),
        settings: Mutex::new(GuestSettings {
            changed_revision: 0,
            follows_changes: link.hello.follows_changes,
        }),
        is_stopping: AtomicBool::default(),
        is_saved: watch::Sender::default(),
        has_new_commands: AtomicBool::default(),
        link: watch::Sender::new(Some(link.handle.clone())),
        commands,
        frozen: supervisor.frozen.clone(),
        service: supervisor.service.clone(),
        access: Arc::clone(supervisor.served.egress.access()),
        events: events::EventCollector::new(
            Arc::clone(supervisor.served.egress.feed()),
            Arc::clone(&supervisor.served.egress.access().uses),
        ),
        activity: Arc::clone(&supervisor.served.egress.access().clients),
    });

    // The rules must be in force before the guest is in the table and produces events.
    let rules = supervisor.watch_events();
    guests.put(Arc::clone(&guest));

    // The table owns the task, so a strong reference would keep both alive forever.
    let table = Arc::downgrade(guests);
    let mut supervisors = guests.supervisors.lock();
    while supervisors.try_join_next().is_some() {}
    supervisors.spawn(crashes::scope(Some(guest.sandbox), async move {
        let exit = tokio::select! {
            exit = supervisor.until_exit(&guest, link, opened, waiting) => exit,
            never = supervisor.forward_notices() => never,
            never = supervisor.copy_log(&guest) => never,
            never = supervisor.enforce_limits() => never,
            never = guest.collect_events() => never,
            never = rules => never,
            never = supervisor.report_idleness(&guest) => never,
        };

        // A hibernation ends the VM too, and must report its outcome before the exit is reported.
        drop(guest.hibernating.lock().await);
        if let Some(guests) = table.upgrade() {
            guests.remove(&guest);
        }
        let sandbox = guest.sandbox;
        let run = guest.run;
        let reason = exit_reason(&exit);
        tracing::info!(%sandbox, run, reason, "vm ended");
        let _ = supervisor.inputs.send(Input::VmExited { sandbox, run, reason }).await;
    }));
}

/// Describes an exit for users.
pub fn exit_reason(exit: &VmExit) -> String {
    if exit.status == "exit status: 0" {
        return "the guest powered itself off, or its kernel crashed".into();
    }
    exit.to_string()
}

impl GuestSupervisor {
    /// Configures a guest and serves its streams meanwhile, since it reads its local image before
    /// it can respond. Returns the streams that are still open.
    pub async fn configure(
        &self,
        link: &mut GuestLink,
        configure: &GuestConfigure,
        bound: Duration,
    ) -> Result<JoinSet<()>, GuestLinkError> {
        let configure = Frame::message(FrameKind::Configure, configure);
        self.request(link, &configure, |frame| self.on_configured(&frame), bound).await
    }

    /// Checks the guest's response to CONFIGURE, and passes its warning on to the user.
    fn on_configured(&self, frame: &Frame) -> Result<Option<()>, GuestLinkError> {
        let warning = configured(Some(frame))?;
        if !warning.is_empty() {
            self.served.notices.send_replace(warning);
        }
        Ok(Some(()))
    }

    /// Gives a clone its new identity and waits for the confirmation. Otherwise like `configure`.
    pub async fn become_copy(
        &self,
        link: &mut GuestLink,
        request: Become,
        bound: Duration,
    ) -> Result<JoinSet<()>, GuestLinkError> {
        let fork_id = request.fork_id.clone();
        let command = Some(guest_command::Command::Become(request));
        let request = Frame::message(FrameKind::Command, &GuestCommand { command });
        self.request(link, &request, |frame| became(&frame, &fork_id), bound).await
    }

    /// Sends a request, then passes the guest's frames to `answer` until it returns `Some`.
    async fn request(
        &self,
        link: &mut GuestLink,
        request: &Frame,
        mut answer: impl FnMut(Frame) -> Result<Option<()>, GuestLinkError>,
        bound: Duration,
    ) -> Result<JoinSet<()>, GuestLinkError> {
        let mut opened = JoinSet::new();
        let Control { events, commands } = &mut link.control;
        let request = async {
            commands.send(request).await?;
            loop {
                let frame = events.next().await?;
                let frame = frame.ok_or_else(|| {
                    GuestLinkError::Protocol("it ended its control stream".to_owned())
                })?;
                if let Some(()) = answer(frame)? {
                    return Ok(());
                }
            }
        };

        // The guest's own streams are served meanwhile, because it may need them in order to answer.
        let result = tokio::select! {
            biased;
            result = timeout(bound, request) => result,
            () = self.serve_incoming(&mut link.incoming, &mut opened) => {
                Ok(Err(link.handle.ended().await.into()))
            }
            exit = self.vm.wait_exit() => Ok(Err(GuestLinkError::Exited(exit))),
        };
        let what = "the guest to set itself up (disks, mounts)";
        result.unwrap_or(Err(GuestLinkError::TimedOut { what, waited: bound }))?;
        Ok(opened)
    }

    async fn until_exit(
        &self,
        guest: &Guest,
        first: GuestLink,
        mut opened: JoinSet<()>,
        mut commands: mpsc::Receiver<GuestCommand>,
    ) -> VmExit {
        let mut link = first;
        let mut short_links = 0;
        loop {
            guest.link.send_replace(Some(link.handle.clone()));
            let since = Instant::now();
            tokio::select! {
                biased;
                exit = self.vm.wait_exit() => return exit,
                () = self.serve(guest, &mut link, &mut opened, &mut commands) => {}
            }

            // The session has ended, but the VM still runs. New streams wait for the next session.
            opened.shutdown().await;
            guest.link.send_replace(None);
            drop(link);

            short_links = if since.elapsed() < LINK_LIFE_MIN { short_links + 1 } else { 0 };
            link = match self.reconnect(guest, short_links).await {
                Ok(mut link) => {
                    // Unless a fork is in progress, the thaw command was lost with the session.
                    if link.hello.frozen && guest.orders.try_lock().is_ok() {
                        let command = Some(guest_command::Command::Thaw(Thaw {}));
                        let thaw = GuestCommand { command };
                        let commands = &mut link.control.commands;
                        // If this session fails too, the next one sends it again.
                        let _ = commands.send_message(FrameKind::Command, &thaw).await;
                    }
                    link
                }
                Err(GuestLinkError::Exited(exit)) => return exit,
                Err(error) => {
                    self.lost(chain(&error)).await;
                    return self.vm.wait_exit().await;
                }
            };
        }
    }

    async fn reconnect(
        &self,
        guest: &Guest,
        short_links: u32,
    ) -> Result<GuestLink, GuestLinkError> {
        tracing::debug!(sandbox = %self.sandbox, "guest link lost, reconnecting");
        if short_links > SHORT_LINKS_MAX {
            let problem = "it ends each session as soon as it begins".to_owned();
            return Err(GuestLinkError::Protocol(problem));
        }

        sleep(RECONNECT_DELAY).await;
        let link = loop {
            let saves = guest.is_saved.subscribe();
            let link = GuestLink::connect(&self.vm, self.secret, RECONNECT_TIMEOUT).await;
            // A guest that was paused in the meantime could not respond, so its silence proves nothing.
            let was_halted = saves.has_changed().unwrap_or(false)
                || *saves.borrow()
                || guest.orders.try_lock().is_err();
            if !(was_halted && matches!(link, Err(GuestLinkError::TimedOut { .. }))) {
                break link?;
            }
        };

        // A guest that has forgotten its configuration has rebooted, and its workload is gone.
        if !link.hello.configured {
            return Err(GuestLinkError::BeganAnew);
        }
        Ok(link)
    }

    async fn lost(&self, reason: String) {
        let sandbox = self.sandbox;
        let run = self.run;
        tracing::warn!(%sandbox, run, reason, "guest lost");
        let reason = format!("the guest agent is unreachable: {reason}");
        let _ = self.inputs.send(Input::GuestLost { sandbox, run, reason }).await;
    }

    /// Serves one session until it ends.
    async fn serve(
        &self,
        guest: &Guest,
        link: &mut GuestLink,
        opened: &mut JoinSet<()>,
        commands: &mut mpsc::Receiver<GuestCommand>,
    ) {
        let events = self.read_events(guest, &mut link.control.events);
        let orders = async {
            while let Some(command) = commands.recv().await {
                let sent = link.control.commands.send_message(FrameKind::Command, &command).await;
                if sent.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = events => {}
            () = orders => {}
            () = self.serve_incoming(&mut link.incoming, opened) => {}
            _ = link.handle.ended() => {}
        }
    }

    /// Serves the streams that the guest opens, until the session ends.
    async fn serve_incoming(&self, incoming: &mut Incoming, opened: &mut JoinSet<()>) {
        while let Some((send, recv)) = incoming.next().await {
            while opened.try_join_next().is_some() {}
            // A stream over the limit is dropped, which resets it.
            if opened.len() < GUEST_OPENED_MAX {
                let serve = serve_opened(Arc::clone(&self.served), send, recv);
                opened.spawn(crashes::scope(Some(self.sandbox), serve));
            }
        }
    }

    async fn copy_log(&self, guest: &Guest) -> ! {
        log::copy(guest, &self.log).await;
        std::future::pending().await
    }

    /// Forwards the latest notice to the core, at most once per [`NOTICE_INTERVAL`].
    async fn forward_notices(&self) -> ! {
        let sandbox = self.sandbox;
        let run = self.run;
        let mut notices = self.served.notices.subscribe();
        loop {
            let some = notices.wait_for(|notice| !notice.is_empty()).await;
            drop(some.expect("the supervisor holds the sender"));
            let text = sanitize(&self.served.notices.send_replace(String::new()));
            tracing::info!(%sandbox, run, text, "notice");
            let _ = self.inputs.send(Input::GuestNotice { sandbox, run, text }).await;
            sleep(NOTICE_INTERVAL).await;
        }
    }

    async fn read_events(&self, guest: &Guest, events: &mut FrameReader<MuxRecv>) {
        let sandbox = self.sandbox;
        let run = self.run;
        loop {
            let event = match events.next().await {
                Ok(Some(frame)) => {
                    commands::note_exit(&self.served.egress.access().history, &frame);
                    guest.note_restarting(&self.log, &frame).await;
                    parse_event(&frame)
                }
                Ok(None) | Err(_) => return,
            };

            let input = match event {
                Ok(ControlEvent::MainEnded(status)) => Input::MainExited { sandbox, run, status },
                Ok(ControlEvent::Detached(status)) => Input::Detached { sandbox, run, status },
                Ok(ControlEvent::Notice(text)) => Input::GuestNotice { sandbox, run, text },
                Ok(ControlEvent::Frozen(event)) => {
                    self.frozen.send_replace(Some(event));
                    continue;
                }
                Ok(ControlEvent::Became(_) | ControlEvent::Nothing) => continue,
                Err(error) => {
                    tracing::warn!(%sandbox, %error, "guest violated the protocol");
                    return;
                }
            };

            if self.inputs.send(input).await.is_err() {
                return;
            }
            sleep(EVENT_INTERVAL).await;
        }
    }
}

/// Checks the guest's response to CONFIGURE, and returns its warning.
pub(crate) fn configured(frame: Option<&Frame>) -> Result<String, GuestLinkError> {
    let frame = frame.filter(|frame| frame.is(FrameKind::Configured)).ok_or_else(|| {
        GuestLinkError::Protocol("it did not answer CONFIGURE with CONFIGURED".into())
    })?;
    let answer: GuestConfigured =
        frame.decode().map_err(|error| GuestLinkError::Protocol(error.to_string()))?;
    match &answer.error {
        None => Ok(sanitize(&answer.warning)),
        Some(error) => Err(GuestLinkError::refused(answer.disk_fault(), sanitize(&error.message))),
    }
}

/// Returns `Some` if the frame confirms the clone's new identity.
fn became(frame: &Frame, fork_id: &[u8]) -> Result<Option<()>, GuestLinkError> {
    match parse_event(frame).map_err(|error| GuestLinkError::Protocol(error.to_string()))? {
        ControlEvent::Became(event) if event.fork_id == fork_id => match event.error {
            None => Ok(Some(())),
            Some(error) => Err(GuestLinkError::Refused(sanitize(&error.message))),
        },
        // Other events belong to the source, or will be sent again.
        _ => Ok(None),
    }
}

/// A parsed frame of the control stream.
#[derive(Debug, Clone, PartialEq)]
pub enum ControlEvent {
    /// The latest main command exited.
    MainEnded(ExitStatus),
    /// The state of the newest detached main command.
    #[doc(hidden)] // internal
    Detached(JobStatus),
    /// A message for the user.
    Notice(String),
    /// The result of a freeze.
    Frozen(Frozen),
    /// The result of giving a clone its identity.
    Became(Became),
    /// An event that this node agent ignores or does not know.
    Nothing,
}

/// Parses a frame of a guest's control stream and sanitises its texts.
pub fn parse_event(frame: &Frame) -> Result<ControlEvent, FrameError> {
    if !frame.is(FrameKind::Event) {
        return Err(FrameError::Unexpected { got: frame.kind, wanted: "an EVENT" });
    }
    let event: GuestEvent = frame.decode()?;
    Ok(match event.event {
        Some(guest_event::Event::ExecEnded(ended)) if ended.main => {
            let mut status = ended.status.unwrap_or_default();
            status.reason = sanitize(&status.reason);
            ControlEvent::MainEnded(status)
        }
        Some(guest_event::Event::Detached(JobStatus { mut id, mut exit, interrupted: _ })) => {
            id.truncate(EXEC_ID_LEN);
            if let Some(exit) = &mut exit {
                exit.reason = sanitize(&exit.reason);
            }
            // Only the node knows whether it was stopping the sandbox.
            ControlEvent::Detached(JobStatus { id, exit, interrupted: false })
        }
        Some(guest_event::Event::OutOfMemory(out)) => ControlEvent::Notice(sanitize(&out.message)),
        Some(guest_event::Event::Frozen(frozen)) => ControlEvent::Frozen(frozen),
        Some(guest_event::Event::Became(became)) => ControlEvent::Became(became),
        Some(guest_event::Event::ExecEnded(_) | guest_event::Event::Restarting(_)) | None => {
            ControlEvent::Nothing
        }
    })
}

/// Truncates a text and strips control characters, so that it is safe to show and log.
fn sanitize(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(TEXT_MAX).collect()
}

async fn serve_opened(served: Arc<GuestServices>, send: MuxSend, recv: MuxRecv) {
    let (mut reader, mut writer) = streams::framed(recv, send);
    let open = streams::read_open(&mut reader).await;
    let refused = match open.map(|open| open.kind) {
        Ok(Some(Kind::Fuse(_))) => match served.local.clone() {
            Some(image) => {
                return local_image::serve(image, served.notices.clone(), reader, writer).await;
            }
            None => Refused::new(StreamErrorCode::Unsupported, "this sandbox has no local image"),
        },
        Ok(Some(Kind::Directory(open))) => {
            return served.directories.serve(open, reader, writer).await;
        }
        // The telemetry receiver and the sandbox's services are on this node, so no policy applies
        // to them.
        Ok(Some(Kind::Egress(open))) if otlp::is_target(&open) => {
            return served.telemetry.serve(&open, reader, writer).await;
        }
        Ok(Some(Kind::Egress(open))) => {
            return match served.siblings.target(&open) {
                Some(service) => {
                    served.siblings.connect(&service, &open, reader, writer).await;
                }
                None => served.egress.serve(open, reader, writer).await,
            };
        }
        Ok(Some(Kind::Lookup(open)))
            if otlp::is_host(&open.name) || served.siblings.find(&open.name).is_some() =>
        {
            return siblings::answer_lookup(writer).await;
        }
        Ok(Some(Kind::Lookup(open))) => return served.egress.serve_lookup(open, writer).await,
        Ok(_) => {
            Refused::new(StreamErrorCode::Unsupported, "guests cannot open this kind of stream")
        }
        Err(refused) => refused,
    };
    streams::refuse(&mut writer, &refused).await;
}

/// Fuzz entry point: processes arbitrary bytes as a guest's control stream.
pub fn fuzz_control(bytes: &[u8]) {
    let mut buffer = bytes::BytesMut::from(bytes);
    while let Ok(Some(frame)) = towline_proto::frame::decode(&mut buffer) {
        if let Ok(ControlEvent::Notice(text)) = parse_event(&frame) {
            assert!(text.chars().count() <= TEXT_MAX);
        }
        let _ = streams::open_of(&frame);
        let _ = configured(Some(&frame));
        let _ = became(&frame, b"");
        let _ = ExitStatus::decode(frame.body);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use towline_proto::v1::{ExecEnded, OutOfMemory};

    fn event(event: guest_event::Event) -> Frame {
        Frame::message(FrameKind::Event, &GuestEvent { event: Some(event) })
    }

    #[test]
    fn the_state_of_a_detached_command_is_bounded() {
        let exit = ExitStatus { reason: "\x1bx".repeat(100_000), ..ExitStatus::default() };
        let sent = JobStatus { id: vec![7; 100_000], exit: Some(exit), interrupted: true };

        let exit = ExitStatus { reason: "x".repeat(TEXT_MAX), ..ExitStatus::default() };
        let expected = JobStatus { id: vec![7; 16], exit: Some(exit), interrupted: false };
        let parsed = parse_event(&event(guest_event::Event::Detached(sent)));
        assert_eq!(parsed, Ok(ControlEvent::Detached(expected)));
    }

    #[test]
    fn only_main_exits_are_reported_and_texts_are_sanitized() {
        let ended = |main| {
            let status = ExitStatus { reason: "\x1b[2Jx".repeat(200), ..ExitStatus::default() };
            let status = Some(status);
            event(guest_event::Event::ExecEnded(ExecEnded { exec_id: vec![], main, status }))
        };
        assert_eq!(parse_event(&ended(false)), Ok(ControlEvent::Nothing));
        let Ok(ControlEvent::MainEnded(status)) = parse_event(&ended(true)) else {
            panic!("no event")
        };
        assert!(status.reason.chars().count() <= TEXT_MAX && !status.reason.contains('\x1b'));
        let message = "x".repeat(100_000);
        let out = event(guest_event::Event::OutOfMemory(OutOfMemory { message }));
        assert_eq!(parse_event(&out), Ok(ControlEvent::Notice("x".repeat(TEXT_MAX))));
        assert!(parse_event(&Frame::raw(FrameKind::Configure, vec![])).is_err());
        fuzz_control(&out.to_bytes());
        fuzz_control(&[32, 255, 0, 0, 0, 1]);
    }
}
