//! Answers the SSH client's requests, and queues the jobs that they start.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use russh::server::{Auth, ChannelOpenHandle, Msg, Session};
use russh::{Channel, ChannelId, Pty, Sig};
use tokio::sync::{mpsc, oneshot, watch};
use towline_proto::v1;
use towline_sdk::exec::Control;
use towline_sdk::user::UserSpec;

use crate::config::DEFAULT_USER;
use crate::session::{self, Program};
use crate::{command, forward};

/// Maximum number of signals and window changes that wait for a command.
const CONTROLS_MAX: usize = 256;

type Result<T = ()> = std::result::Result<T, russh::Error>;

/// Work that outlasts a request. The limit on channels and the guest's on listeners bound it.
pub(crate) enum Job {
    Session(Box<session::Request>),
    Connect(forward::Connect),
    Listen(forward::Listen),
}

/// The open channels, by which a job learns that the client has closed its channel.
#[derive(Clone, Default)]
pub(crate) struct Channels(Arc<Mutex<BTreeMap<ChannelId, OpenChannel>>>);

struct OpenChannel {
    /// Dropped when the channel closes.
    alive: watch::Sender<()>,
    controls: Option<mpsc::Sender<Control>>,
}

impl Channels {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ChannelId, OpenChannel>> {
        self.0.lock()
    }

    fn open(&self, id: ChannelId, controls: Option<mpsc::Sender<Control>>) {
        self.lock().insert(id, OpenChannel { alive: watch::Sender::new(()), controls });
    }

    fn control(&self, id: ChannelId, control: Control) {
        if let Some(controls) = self.lock().get(&id).and_then(|open| open.controls.as_ref()) {
            let _ = controls.try_send(control);
        }
    }

    /// Completes once the channel is closed.
    pub(crate) async fn closed(&self, id: ChannelId) {
        let alive = self.lock().get(&id).map(|open| open.alive.subscribe());
        if let Some(mut alive) = alive {
            let _ = alive.changed().await;
        }
    }

    pub(crate) fn close(&self, id: ChannelId) {
        self.lock().remove(&id);
    }

    pub(crate) fn close_all(&self) {
        self.lock().clear();
    }
}

/// A session channel that has no command yet.
struct Unstarted {
    channel: Channel<Msg>,
    start: v1::ExecStart,
    forwards_agent: bool,
}

/// The state of one connection.
pub(crate) struct Handler {
    channels: Channels,
    jobs: mpsc::UnboundedSender<Job>,
    /// `None` for the sandbox's own user.
    user: Option<UserSpec>,
    unstarted: BTreeMap<ChannelId, Unstarted>,
    /// The remote forwards by port. Dropping a sender closes its listener.
    listeners: BTreeMap<u32, oneshot::Sender<()>>,
}

impl Handler {
    pub(crate) fn new(channels: Channels, jobs: mpsc::UnboundedSender<Job>) -> Self {
        Self { channels, jobs, user: None, unstarted: BTreeMap::new(), listeners: BTreeMap::new() }
    }

    /// Returns a command without arguments that runs as the connection's user.
    fn command(&self) -> v1::ExecStart {
        let mut start = v1::ExecStart { no_entrypoint: true, ..Default::default() };
        if let Some(user) = &self.user {
            user.apply(&mut start);
        }
        start
    }

    fn queue(&self, job: Job) -> Result {
        self.jobs.send(job).map_err(|_| russh::Error::SendError)
    }

    /// Changes the command of a session that has not started.
    fn prepare(
        &mut self,
        id: ChannelId,
        session: &mut Session,
        change: impl FnOnce(&mut v1::ExecStart),
    ) -> Result {
        let Some(unstarted) = self.unstarted.get_mut(&id) else {
            return session.channel_failure(id);
        };
        change(&mut unstarted.start);
        session.channel_success(id)
    }

    fn start(&mut self, id: ChannelId, program: Program, session: &mut Session) -> Result {
        let Some(Unstarted { channel, start, forwards_agent }) = self.unstarted.remove(&id) else {
            return session.channel_failure(id);
        };
        let controls = mpsc::channel(CONTROLS_MAX);
        self.channels.open(id, Some(controls.0.clone()));
        let request = session::Request { channel, program, start, forwards_agent, controls };
        self.queue(Job::Session(Box::new(request)))?;
        session.channel_success(id)
    }

    fn connect(&self, channel: Channel<Msg>, to: &[&str], reply: ChannelOpenHandle) -> Result {
        self.channels.open(channel.id(), None);
        let start = Box::new(command::builtin(self.command(), towline_proto::builtin::CONNECT, to));
        self.queue(Job::Connect(forward::Connect { channel, start, reply }))
    }
}

impl russh::server::Handler for Handler {
    type Error = russh::Error;

    async fn auth_none(&mut self, user: &str) -> Result<Auth> {
        let Ok(spec) = user.parse::<UserSpec>() else { return Ok(Auth::reject()) };
        self.user = (user != DEFAULT_USER).then_some(spec);
        Ok(Auth::Accept)
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result {
        let unstarted = Unstarted { channel, start: self.command(), forwards_agent: false };
        self.unstarted.insert(unstarted.channel.id(), unstarted);
        reply.accept().await;
        Ok(())
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result {
        self.connect(channel, &[host, &port.to_string()], reply)
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result {
        self.connect(channel, &[path], reply)
    }

    async fn channel_open_confirmation(
        &mut self,
        id: ChannelId,
        _: u32,
        _: u32,
        _: &mut Session,
    ) -> Result {
        self.channels.open(id, None);
        Ok(())
    }

    async fn channel_close(&mut self, id: ChannelId, _: &mut Session) -> Result {
        self.unstarted.remove(&id);
        self.channels.close(id);
        Ok(())
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        term: &str,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        _: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result {
        let terminal = v1::Terminal { rows, columns, term: term.to_owned() };
        self.prepare(id, session, |start| start.terminal = Some(terminal))
    }

    async fn env_request(
        &mut self,
        id: ChannelId,
        name: &str,
        value: &str,
        session: &mut Session,
    ) -> Result {
        // OpenSSH sends the locale by default. `Sandbox::before` sets it if the image has it.
        let is_locale = name == "LANG" || name.starts_with("LC_");
        if is_locale && std::env::var_os(name).is_some_and(|own| own == value) {
            return session.channel_success(id);
        }
        self.prepare(id, session, |start| start.env.push(format!("{name}={value}").into()))
    }

    async fn agent_request(&mut self, id: ChannelId, _: &mut Session) -> Result<bool> {
        let Some(unstarted) = self.unstarted.get_mut(&id) else { return Ok(false) };
        unstarted.forwards_agent = true;
        Ok(true)
    }

    async fn x11_request(
        &mut self,
        id: ChannelId,
        _: bool,
        _: &str,
        _: &str,
        _: u32,
        session: &mut Session,
    ) -> Result {
        session.channel_failure(id)
    }

    async fn shell_request(&mut self, id: ChannelId, session: &mut Session) -> Result {
        self.start(id, Program::Shell, session)
    }

    async fn exec_request(&mut self, id: ChannelId, line: &[u8], session: &mut Session) -> Result {
        self.start(id, Program::Command(line.to_vec()), session)
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result {
        match name {
            "sftp" => self.start(id, Program::Sftp, session),
            _ => session.channel_failure(id),
        }
    }

    async fn window_change_request(
        &mut self,
        id: ChannelId,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        session: &mut Session,
    ) -> Result {
        if let Some(terminal) =
            self.unstarted.get_mut(&id).and_then(|unstarted| unstarted.start.terminal.as_mut())
        {
            terminal.rows = rows;
            terminal.columns = columns;
        }
        self.channels.control(id, Control::Resize { rows, columns });
        session.channel_success(id)
    }

    async fn signal(&mut self, id: ChannelId, signal: Sig, session: &mut Session) -> Result {
        let Some(number) = session::signal_number(&signal) else {
            return session.channel_failure(id);
        };
        self.channels.control(id, Control::Signal(number));
        session.channel_success(id)
    }

    async fn tcpip_forward(
        &mut self,
        address: &str,
        port: &mut u32,
        _: &mut Session,
    ) -> Result<bool> {
        let (bound, listening) = oneshot::channel();
        let (keep, cancelled) = oneshot::channel();
        let address = address.to_owned();
        self.queue(Job::Listen(forward::Listen { address, port: *port, bound, cancelled }))?;
        let Ok(bound) = listening.await else { return Ok(false) };
        *port = bound;
        self.listeners.insert(bound, keep);
        Ok(true)
    }

    async fn cancel_tcpip_forward(&mut self, _: &str, port: u32, _: &mut Session) -> Result<bool> {
        Ok(self.listeners.remove(&port).is_some())
    }
}
