//! A fake hypervisor. Each VM is a `sleep` process plus sockets that a minimal guest in the test
//! process serves. Like QEMU, the process outlives the node agent that started it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use towline_node_agent::vm::{
    Accel, Capabilities, Hypervisor, HypervisorError, LINK_SOCKET, Vm, VmShape, VmSpec, Vmm,
};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    Frozen, GuestCommand, GuestConfigure, GuestConfigured, GuestEvent, GuestHello, Isolation,
    StreamOpen, guest_command, guest_event,
};
use towline_streams::{
    FrameReader, FrameWriter, GuestSession, Marker, MuxDriver, MuxHandle, MuxRecv, MuxSend,
    Priority,
};

/// The state of one guest across all its sessions.
#[derive(Debug)]
struct Guest {
    pid: i32,
    configured: Option<GuestConfigure>,
    sessions: u32,
    /// The handle of the latest session.
    handle: Option<MuxHandle>,
    halted: bool,
    /// While set, the VMM refuses every command; the value counts the refusals.
    busy: Option<u32>,
    /// Whether the VMM is still writing a snapshot, after which it would pause the guest.
    migrating: bool,
    frozen: bool,
}

/// The ways in which saving a VM can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SaveFault {
    /// The VMM refuses all commands until [`FakeHypervisor::finish_snapshot`].
    Busy,
    /// The VMM keeps writing until the migration is cancelled.
    Migrating,
    /// The snapshot would exceed the size limit.
    TooLarge,
}

#[derive(Debug)]
pub(crate) struct FakeHypervisor {
    capabilities: Capabilities,
    /// The test's runtime. Guests run on it so that they outlive the node agent's runtime.
    runtime: Handle,
    guests: Mutex<Vec<Arc<Mutex<Guest>>>>,
    pub(crate) refuse_boot: Mutex<Option<String>>,
    pub(crate) template: Mutex<Template>,
    pub(crate) save_fault: Mutex<SaveFault>,
    /// Shapes for which a template was requested.
    pub(crate) requested_templates: Mutex<Vec<VmShape>>,
}

/// The state of the template, shared by all shapes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Template {
    Missing,
    Good,
    /// The restored VM exits before its guest's hello.
    Broken,
}

impl FakeHypervisor {
    pub(crate) fn new() -> Self {
        let capabilities = Capabilities {
            driver: "double",
            isolation: Isolation::Vm,
            version: "1".into(),
            accel: Accel::Tcg,
            accel_reason: String::new(),
            snapshot: true,
            hotplug: false,
            gpu: false,
            landlock: false,
            own_kernel: true,
            disk_limit: true,
            memory_limit: true,
            memory_limit_ends_commands: true,
            process_limit: true,
            missing: Vec::new(),
        };
        Self {
            capabilities,
            runtime: Handle::current(),
            guests: Mutex::default(),
            refuse_boot: Mutex::default(),
            template: Mutex::new(Template::Missing),
            save_fault: Mutex::new(SaveFault::Busy),
            requested_templates: Mutex::default(),
        }
    }

    /// Returns the pids of all VMs, in start order.
    pub(crate) fn pids(&self) -> Vec<i32> {
        self.guests.lock().unwrap().iter().map(|guest| guest.lock().unwrap().pid).collect()
    }

    /// Returns the number of sessions that the VM's guest has had.
    pub(crate) fn sessions(&self, vm: usize) -> u32 {
        self.guests.lock().unwrap()[vm].lock().unwrap().sessions
    }

    /// Opens a stream from the VM's guest to the node.
    pub(crate) async fn open(
        &self,
        vm: usize,
        kind: Kind,
    ) -> (FrameReader<MuxRecv>, FrameWriter<MuxSend>) {
        let handle = self.guests.lock().unwrap()[vm].lock().unwrap().handle.clone().unwrap();
        let (send, recv) = handle.open(Priority::Interactive).unwrap();
        let reader = FrameReader::new(recv);
        let mut writer = FrameWriter::new(send);
        let open = StreamOpen { kind: Some(kind), ..StreamOpen::default() };
        writer.send_message(FrameKind::Open, &open).await.unwrap();
        (reader, writer)
    }

    pub(crate) fn configured(&self, vm: usize) -> GuestConfigure {
        self.try_configured(vm).unwrap()
    }

    pub(crate) fn try_configured(&self, vm: usize) -> Option<GuestConfigure> {
        self.guests.lock().unwrap()[vm].lock().unwrap().configured.clone()
    }

    /// Kills a VM and waits for it to exit.
    pub(crate) async fn end(&self, vm: usize) {
        kill(self.pids()[vm]);
        let ended = async {
            while self.is_running(vm) {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(super::WAIT_TIMEOUT, ended).await.expect("a killed process ends");
    }

    pub(crate) fn is_running(&self, vm: usize) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pids()[vm]));
        stat.is_ok_and(|stat| !stat.contains(") Z "))
    }

    pub(crate) fn is_halted(&self, vm: usize) -> bool {
        self.guests.lock().unwrap()[vm].lock().unwrap().halted
    }

    /// Returns whether the workload is running, with no pause, freeze or migration pending.
    pub(crate) fn is_working(&self, vm: usize) -> bool {
        let guest = Arc::clone(&self.guests.lock().unwrap()[vm]);
        let is_running = self.is_running(vm);
        let guest = guest.lock().unwrap();
        is_running && !guest.halted && !guest.frozen && !guest.migrating
    }

    /// Returns the number of commands that the busy VMM has refused.
    pub(crate) fn refused_commands(&self, vm: usize) -> u32 {
        self.guests.lock().unwrap()[vm].lock().unwrap().busy.unwrap_or(0)
    }

    pub(crate) fn finish_snapshot(&self, vm: usize) {
        self.guests.lock().unwrap()[vm].lock().unwrap().busy = None;
    }

    pub(crate) fn end_all(&self) {
        self.pids().into_iter().for_each(kill);
    }
}

fn kill(pid: i32) {
    // The process may have exited and its pid been reused.
    if std::fs::read_link(format!("/proc/{pid}/exe")).ok() != Some(program()) {
        return;
    }
    let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, Signal::KILL));
}

fn spawn(dir: &Path, seconds: &str) -> std::process::Child {
    let mut command = Command::new(program());
    command.arg(seconds).current_dir(dir).stdin(Stdio::null()).spawn().unwrap()
}

fn program() -> PathBuf {
    ["/usr/bin/sleep", "/bin/sleep"]
        .iter()
        .find_map(|path| std::fs::canonicalize(path).ok())
        .expect("`sleep` is installed")
}

impl Hypervisor for FakeHypervisor {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn boot<'a>(&'a self, spec: &'a VmSpec) -> BoxFuture<'a, Result<Vm, HypervisorError>> {
        Box::pin(async move {
            spec.check()?;
            if let Some(reason) = self.refuse_boot.lock().unwrap().clone() {
                return Err(HypervisorError::Spec(reason));
            }
            let child = spawn(&spec.dir, "600");
            let pid = i32::try_from(child.id()).unwrap();
            let guest = Guest {
                pid,
                configured: None,
                sessions: 0,
                handle: None,
                halted: false,
                busy: None,
                migrating: false,
                frozen: false,
            };
            let guest = Arc::new(Mutex::new(guest));
            self.guests.lock().unwrap().push(Arc::clone(&guest));
            let socket = spec.dir.join(LINK_SOCKET);
            let _ = std::fs::remove_file(&socket);
            let _runtime = self.runtime.enter();
            let listener = UnixListener::bind(&socket).unwrap();
            self.runtime.spawn(serve(listener, Arc::clone(&guest)));
            let socket = spec.dir.join("qmp.sock");
            let _ = std::fs::remove_file(&socket);
            self.runtime.spawn(serve_qmp(UnixListener::bind(&socket).unwrap(), guest));
            Vm::started(child, &spec.dir, Vmm::Qemu)
        })
    }

    fn restore<'a>(
        &'a self,
        spec: &'a VmSpec,
    ) -> BoxFuture<'a, Result<Option<Vm>, HypervisorError>> {
        Box::pin(async move {
            let template = *self.template.lock().unwrap();
            match template {
                Template::Missing => Ok(None),
                Template::Good => self.boot(spec).await.map(Some),
                Template::Broken => {
                    Vm::started(spawn(&spec.dir, "0.2"), &spec.dir, Vmm::Qemu).map(Some)
                }
            }
        })
    }

    fn make_template(&self, shape: VmShape) -> BoxFuture<'_, Result<(), HypervisorError>> {
        self.requested_templates.lock().unwrap().push(shape);
        Box::pin(async { Ok(()) })
    }

    fn save<'a>(&'a self, _: &'a Vm, _: &'a Path) -> BoxFuture<'a, std::io::Result<()>> {
        let source = Arc::clone(&self.guests.lock().unwrap()[0]);
        match *self.save_fault.lock().unwrap() {
            SaveFault::Busy => source.lock().unwrap().busy = Some(0),
            SaveFault::Migrating => source.lock().unwrap().migrating = true,
            SaveFault::TooLarge => {}
        }
        Box::pin(async { Err(std::io::Error::other("the snapshot took too long")) })
    }

    fn snapshot_bytes(&self, _: &Vm, _: u64) -> u64 {
        if *self.save_fault.lock().unwrap() == SaveFault::TooLarge { 1 << 60 } else { 0 }
    }

    fn fits(&self) -> Option<&str> {
        Some("fake hypervisor")
    }

    fn drop_template(&self, _: VmShape) {
        *self.template.lock().unwrap() = Template::Missing;
    }

    fn adopt(&self, dir: &Path) -> Result<Option<Vm>, HypervisorError> {
        Ok(Vm::find(dir, &program(), Vmm::Qemu))
    }
}

/// Serves the QMP commands for pause, resume and migration.
async fn serve_qmp(listener: UnixListener, guest: Arc<Mutex<Guest>>) {
    while let Ok((mut socket, _)) = listener.accept().await {
        let (read, mut write) = socket.split();
        let _ = write.write_all(b"{\"QMP\": {}}\n").await;
        let mut commands = BufReader::new(read).lines();
        while let Ok(Some(command)) = commands.next_line().await {
            let command: serde_json::Value = serde_json::from_str(&command).unwrap();
            let answer = execute(command["execute"].as_str().unwrap(), &mut guest.lock().unwrap());
            let _ = write.write_all(format!("{answer}\n").as_bytes()).await;
        }
    }
}

fn execute(command: &str, guest: &mut Guest) -> serde_json::Value {
    if let Some(refused) = &mut guest.busy {
        *refused += 1;
        return serde_json::json!({ "error": { "desc": "busy" } });
    }
    match command {
        "stop" => guest.halted = true,
        "cont" => guest.halted = false,
        "migrate_cancel" => guest.migrating = false,
        "query-migrate" if guest.migrating => {
            return serde_json::json!({ "return": { "status": "active" } });
        }
        _ => {}
    }
    serde_json::json!({ "return": { "running": !guest.halted } })
}

/// Serves one connection at a time, like a QEMU chardev.
async fn serve(listener: UnixListener, guest: Arc<Mutex<Guest>>) {
    while let Ok((socket, _)) = listener.accept().await {
        // A host that disconnects ends its session, which does not affect the next one.
        let _ = connection(socket, &guest).await;
    }
}

async fn connection(socket: UnixStream, guest: &Arc<Mutex<Guest>>) -> Option<()> {
    let marker = match &guest.lock().unwrap().configured {
        Some(configure) => Marker::new(configure.resync_marker.clone().try_into().unwrap()),
        None => Marker::BOOT,
    };
    let (near, far) = tokio::io::split(socket);
    // The guest's multiplexer treats an empty read as "no host connected"; on this socket it means
    // EOF.
    let (ended, end) = tokio::sync::oneshot::channel();
    let io = tokio::io::join(EofNotifier { inner: near, ended: Some(ended) }, far);
    let (mut sessions, driver) = MuxDriver::guest(io, marker);
    let work = async {
        while let Some(session) = sessions.next().await {
            serve_session(session, guest).await;
        }
    };
    tokio::select! {
        _ = driver => {}
        () = work => {}
        _ = end => {}
    }
    Some(())
}

/// A reader that signals when the peer has closed the connection.
struct EofNotifier<R> {
    inner: R,
    ended: Option<tokio::sync::oneshot::Sender<()>>,
}

impl<R: tokio::io::AsyncRead + Unpin> tokio::io::AsyncRead for EofNotifier<R> {
    fn poll_read(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
        into: &mut tokio::io::ReadBuf<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        if self.ended.is_none() {
            return std::task::Poll::Pending;
        }
        let before = into.filled().len();
        let read = std::pin::Pin::new(&mut self.inner).poll_read(cx, into);
        if let std::task::Poll::Ready(result) = &read
            && (result.is_err() || into.filled().len() == before)
        {
            let _ = self.ended.take().map(|ended| ended.send(()));
        }
        read
    }
}

async fn serve_session(session: GuestSession, guest: &Arc<Mutex<Guest>>) {
    let GuestSession { handle, mut incoming } = session;
    guest.lock().unwrap().sessions += 1;
    guest.lock().unwrap().handle = Some(handle.clone());
    let configured = guest.lock().unwrap().configured.is_some();
    let frozen = guest.lock().unwrap().frozen;
    let hello =
        GuestHello { protocol: GUEST_PROTOCOL, configured, frozen, ..GuestHello::default() };
    let open = StreamOpen { kind: Some(Kind::Control(hello)), ..StreamOpen::default() };
    let Ok((send, recv)) = handle.open(Priority::Control) else { return };
    let mut reader = FrameReader::new(recv);
    let mut writer = FrameWriter::new(send);
    if writer.send(&Frame::message(FrameKind::Open, &open)).await.is_err() {
        return;
    }
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            stream = incoming.next() => match stream {
                Some((send, recv)) => { streams.spawn(pong(send, recv)); }
                None => return,
            },
            frame = reader.next() => match frame {
                Ok(Some(frame)) => control(&frame, &mut writer, guest).await,
                Ok(None) | Err(_) => return,
            },
        }
    }
}

async fn control(frame: &Frame, writer: &mut FrameWriter<MuxSend>, guest: &Arc<Mutex<Guest>>) {
    if frame.is(FrameKind::Configure) {
        guest.lock().unwrap().configured = Some(frame.decode().unwrap());
        let answer = Frame::message(FrameKind::Configured, &GuestConfigured::default());
        let _ = writer.send(&answer).await;
    } else if frame.is(FrameKind::Command) {
        let command: GuestCommand = frame.decode().unwrap();
        match command.command {
            Some(guest_command::Command::Shutdown(_)) => kill(guest.lock().unwrap().pid),
            Some(guest_command::Command::Freeze(freeze)) => {
                guest.lock().unwrap().frozen = true;
                let frozen = Frozen { fork_id: freeze.fork_id, error: None };
                let event = GuestEvent { event: Some(guest_event::Event::Frozen(frozen)) };
                let _ = writer.send_message(FrameKind::Event, &event).await;
            }
            Some(guest_command::Command::Thaw(_)) => guest.lock().unwrap().frozen = false,
            _ => {}
        }
    }
}

/// Answers a ping, and checks that the node stripped the ticket.
async fn pong(send: MuxSend, recv: MuxRecv) {
    let mut reader = FrameReader::new(recv);
    let mut writer = FrameWriter::new(send);
    let Ok(Some(frame)) = reader.next().await else { return };
    let open: StreamOpen = frame.decode().unwrap();
    assert!(open.ticket.is_empty(), "the guest sees no ticket");
    // A removal would wait for events, unless the answer shows that the guest has none to offer.
    if matches!(open.kind, Some(Kind::Ping(_) | Kind::GuestEvents(_))) {
        let _ = writer.send(&Frame::raw(FrameKind::Pong, vec![])).await;
        let _ = writer.finish().await;
    } else {
        if matches!(open.kind, Some(Kind::ExecList(_))) {
            // Tests wait for this frame to know that the stream has reached the guest.
            let _ = writer.send(&Frame::raw(FrameKind::Pong, vec![])).await;
        }
        // Hold any other stream open until the node ends it.
        while let Ok(Some(_)) = reader.next().await {}
    }
}
