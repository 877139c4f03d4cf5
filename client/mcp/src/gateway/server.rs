//! One MCP server in a sandbox of its own, from its first use until it ends.
//!
//! The sandbox has a short timeout at which the cluster removes it, and the gateway renews that
//! timeout. A gateway that is killed or cut off therefore leaves nothing behind.

mod bearer;
mod disks;
mod features;
mod folders;
mod meter;
mod remote;
mod requests;
mod sandbox;
mod sse;
mod tls;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rmcp::model::{CallToolRequestParams, CallToolResponse, CallToolResult, JsonObject, Tool};
use rmcp::service::ClientInitializeError;
use rmcp::transport::IntoTransport;
use rmcp::transport::async_rw::AsyncRwTransport;
use rmcp::{ClientCacheConfig, Peer, RoleClient, ServiceError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use towline_proto::v1;
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::human;
use towline_workspace::sync::granted::Step;

use super::error::GatewayError;
use super::rights::Plan;
use super::{GatewayHost, Settings};
use crate::catalog::Definition;
use crate::host::HostError;
use crate::oauth::{SignIns, Tokens};
use crate::output::{Capture, Outputs};
use crate::transport::MESSAGE_MAX;
pub(super) use bearer::sign_in_failure;
pub(super) use features::{Feature, ITEMS_MAX, Item};
use meter::{Meter, OUTPUT_MAX};

/// Timeout for pulling the image and starting the sandbox.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the server to answer `initialize`, and to list its tools.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for a server to exit after it has closed its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of pages of a tool list.
const PAGES_MAX: usize = 16;
/// Maximum size of the quoted stderr of a server that exited.
const STDERR_MAX: usize = 2 << 10;
/// Timeout for the last sync of a server's folders. The sandbox's own timeout is no longer renewed.
const LAST_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
const PIPE_SIZE: usize = 64 << 10;

/// The reason why a server ended. Each message follows the server's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("was released")]
    Released,
    #[error("was stopped because its policy, catalog entry or sign-in changed; call it again")]
    RulesChanged,
    #[error("could not be started: {0}")]
    Start(HostError),
    #[error("did not start within {}", human::duration(START_TIMEOUT))]
    StartTimeout,
    #[error("does not speak MCP over stdio: {}", human::excerpt(&.0.to_string()))]
    Handshake(Box<ClientInitializeError>),
    #[error("could not be reached: {0}. Check its URL and its secrets")]
    Unreachable(String),
    #[error("cannot be used: {0}")]
    SignIn(String),
    #[error("did not answer within {0} s and was stopped; the next call restarts it")]
    Unanswered(u64),
    #[error(
        "printed more than {} and was stopped; the next call restarts it",
        human::bytes(OUTPUT_MAX as u64)
    )]
    Flooded,
    #[error("closed its output and was stopped; the next call restarts it")]
    Closed,
    #[error("exited with {}; the next call restarts it. Its stderr:\n{}", describe(*.0), .1)]
    Exited(ExitStatus, String),
    #[error("was lost: {0}; the next call restarts it")]
    Lost(towline_sdk::Error),
}

fn describe(status: ExitStatus) -> String {
    match status {
        ExitStatus::Code(code) => format!("code {code}"),
        ExitStatus::Signal(signal) => format!("signal {signal}"),
    }
}

#[derive(Clone)]
enum State {
    Starting,
    Ready(Peer<RoleClient>),
    Ended(Rc<Ended>),
}

impl State {
    /// Returns whether a server in this state contributes to the lists of resources and prompts.
    fn is_listed(&self) -> bool {
        matches!(self, Self::Ready(peer) if features::has_any(peer))
    }
}

/// A server that is starting, running or has ended. It never restarts.
pub(super) struct Server {
    pub(super) name: String,
    pub(super) plan: Plan,
    state: watch::Sender<State>,
    /// Signals that the server's resources or prompts have appeared, changed or gone.
    changes: watch::Sender<()>,
    /// The sandbox, once it exists.
    pub(super) sandbox: RefCell<Option<v1::Sandbox>>,
    /// The names of the tools that the server last listed.
    known_tools: RefCell<BTreeSet<String>>,
    /// The number of open calls, and the time at which one last began or ended.
    usage: Cell<(usize, Instant)>,
    /// The bytes that the server has printed since then.
    printed: Cell<usize>,
}

/// Keeps a server from being idle.
struct InUse<'a>(&'a Server);

impl<'a> InUse<'a> {
    fn new(server: &'a Server) -> Self {
        server.set_calls(server.usage.get().0 + 1);
        Self(server)
    }
}

impl Drop for InUse<'_> {
    fn drop(&mut self) {
        self.0.set_calls(self.0.usage.get().0 - 1);
    }
}

impl Server {
    pub(super) fn new(name: &str, plan: Plan, changes: watch::Sender<()>) -> Self {
        Self {
            name: name.to_owned(),
            plan,
            state: watch::Sender::new(State::Starting),
            changes,
            sandbox: RefCell::default(),
            known_tools: RefCell::default(),
            usage: Cell::new((0, Instant::now())),
            printed: Cell::new(0),
        }
    }

    pub(super) fn is_live(&self) -> bool {
        !matches!(*self.state.borrow(), State::Ended(_))
    }

    /// Ends the server, unless it has ended already.
    pub(super) fn stop(&self, reason: Ended) {
        self.enter(State::Ended(Rc::new(reason)));
    }

    fn enter(&self, state: State) {
        if !self.is_live() {
            return;
        }

        let before = self.state.send_replace(state.clone());
        if before.is_listed() || state.is_listed() {
            self.changes.send_replace(());
        }
    }

    /// Lists the server's tools.
    pub(super) async fn tools(&self) -> Result<Vec<Tool>, GatewayError> {
        let tools = self
            .request(HANDSHAKE_TIMEOUT, async |peer| {
                let lacks_tools =
                    peer.peer_info().is_some_and(|info| info.capabilities.tools.is_none());
                if lacks_tools && features::has_any(&peer) {
                    return Ok(Vec::new());
                }
                Ok(peer.list_all_tools_with_max_pages(PAGES_MAX).await?.items)
            })
            .await?;

        self.known_tools.replace(tools.iter().map(|tool| tool.name.to_string()).collect());
        Ok(tools)
    }

    /// Calls a tool. Dropping the future cancels the call.
    pub(super) async fn call(
        &self,
        tool: &str,
        arguments: JsonObject,
        limit: Duration,
    ) -> Result<CallToolResult, GatewayError> {
        // Only a listed name is passed on, so that no other spelling evades a `deny` rule.
        let is_known = self.known_tools.borrow().contains(tool);
        if !is_known && !self.tools().await?.iter().any(|listed| listed.name == tool) {
            return Err(GatewayError::NoTool(self.name.clone(), tool.to_owned()));
        }

        let params = CallToolRequestParams::new(tool.to_owned()).with_arguments(arguments);
        match self.request(limit, async |peer| peer.call_tool_once(params).await).await? {
            CallToolResponse::Complete(result) => Ok(result),
            _ => Err(GatewayError::Interactive),
        }
    }

    /// Waits until the server is ready, and makes a request. Stops a server that does not answer.
    async fn request<T>(
        &self,
        limit: Duration,
        request: impl AsyncFnOnce(Peer<RoleClient>) -> Result<T, ServiceError>,
    ) -> Result<T, GatewayError> {
        let _in_use = InUse::new(self);
        let answering = async {
            let peer = self.until(|state| match state {
                State::Ready(peer) => Some(peer.clone()),
                State::Starting | State::Ended(_) => None,
            });
            match timeout(limit, request(peer.await)).await {
                // A remote server stays usable after one of its requests has failed.
                Ok(Err(ServiceError::TransportSend(error))) if self.plan.entry.url.is_some() => {
                    return Err(ServiceError::TransportSend(error));
                }
                // The server has gone. `run` is about to learn why, which ends the wait below.
                Ok(Err(ServiceError::TransportClosed | ServiceError::TransportSend(_))) => {}
                Ok(answer) => return answer,
                Err(_) => self.stop(Ended::Unanswered(limit.as_secs())),
            }
            std::future::pending().await
        };

        tokio::select! {
            biased;
            answer = answering => Ok(answer?),
            reason = self.ended() => Err(GatewayError::Ended(self.name.clone(), reason)),
        }
    }

    /// Starts the server, serves it until it ends for any reason, and removes its sandbox.
    pub(super) async fn run(
        &self,
        host: &impl GatewayHost,
        settings: &Settings,
        outputs: &Outputs,
    ) {
        // The name is chosen in advance, so that the sandbox can be removed even if its creation is
        // cut short.
        let name = sandbox::new_name(&self.name);
        let tokens = self.tokens(settings);
        let serving = async {
            let starting = Box::pin(sandbox::start(host, &name, self, settings));
            match timeout(START_TIMEOUT, starting).await {
                Ok(Ok((transport, entry))) if entry.url.is_some() => {
                    let serving =
                        Box::pin(self.serve_remote(&transport, &entry, tokens.clone(), outputs));
                    serving.await.unwrap_or_else(Ended::Start)
                }
                Ok(Ok((transport, entry))) => self.serve(&transport, &entry, outputs).await,
                Ok(Err(error)) => Ended::Start(error),
                Err(_) => Ended::StartTimeout,
            }
        };

        tokio::select! {
            reason = serving => self.stop(reason),
            () = self.idle(settings.idle) => self.stop(Ended::Released),
            () = sandbox::renew(host, self, settings) => {}
            _ = self.ended() => {}
        }

        // A call that was cancelled or failed may have changed files that have not arrived yet.
        if let Ok(Err(error)) = timeout(LAST_SYNC_TIMEOUT, self.sync_folders(host, Step::End)).await
        {
            tracing::debug!(%error, name, "the last sync of a server's folders failed");
        }

        if let Err(error) = sandbox::remove(host, &name).await {
            tracing::debug!(%error, name, "could not remove a server's sandbox before its timeout");
        }

        // The gateway may exit now, and an unfinished refresh would cost the user their sign-in.
        if let Some(tokens) = &tokens {
            tokens.settle().await;
        }
    }

    /// Returns the source of a remote server's tokens, if the user has signed in to it.
    fn tokens(&self, settings: &Settings) -> Option<Tokens> {
        let url = self.plan.entry.url.as_ref()?;
        Some(Tokens::new(SignIns::of(&settings.catalog), &self.name, url, self.plan.signed_in_ms?))
    }

    /// Runs the server's process and an MCP client of it.
    async fn serve(
        &self,
        transport: &impl towline_sdk::transport::Transport,
        entry: &Definition,
        outputs: &Outputs,
    ) -> Ended {
        let (requests, stdin) = tokio::io::duplex(PIPE_SIZE);
        let (stdout, answers) = tokio::io::duplex(PIPE_SIZE);
        let stderr = Capture::default();
        let process = exec::run(
            transport,
            sandbox::command(entry),
            stdin,
            Meter::new(stdout, &self.printed),
            Meter::new(stderr.clone(), &self.printed),
        );

        // The process and the MCP session run side by side, and whichever ends first gives the
        // reason.
        let session = async {
            let pipes = AsyncRwTransport::new_client(answers, requests);
            let reason = self.converse(pipes.with_max_line_length(MESSAGE_MAX)).await;

            // Give the process time to exit, because its status and stderr explain more than this.
            sleep(EXIT_TIMEOUT).await;
            reason
        };

        tokio::select! {
            exited = process => match exited {
                Ok(status) => Ended::Exited(status, outputs.cap_capture(&stderr, STDERR_MAX).text),
                Err(_) if self.printed.get() > OUTPUT_MAX => Ended::Flooded,
                Err(error) => Ended::Lost(error),
            },
            reason = session => reason,
        }
    }

    /// Runs an MCP client of the server until the session ends.
    async fn converse<E, A>(&self, transport: impl IntoTransport<RoleClient, E, A>) -> Ended
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        let listener = features::Listener(self.changes.clone());
        match timeout(HANDSHAKE_TIMEOUT, rmcp::serve_client(listener, transport)).await {
            Ok(Ok(session)) => {
                // A server could fill the cache with answers of the maximum size.
                session.peer().set_response_cache_config(ClientCacheConfig::disabled()).await;
                self.enter(State::Ready(session.peer().clone()));
                let _ = session.waiting().await;
                Ended::Closed
            }
            Ok(Err(error)) => Ended::Handshake(Box::new(error)),
            Err(_) => Ended::Unanswered(HANDSHAKE_TIMEOUT.as_secs()),
        }
    }

    fn set_calls(&self, calls: usize) {
        self.usage.set((calls, Instant::now()));
        self.printed.set(0);
    }

    /// Returns once the server has been ready and without calls for `limit`.
    async fn idle(&self, limit: Duration) {
        self.until(|state| matches!(state, State::Ready(_)).then_some(())).await;
        self.set_calls(self.usage.get().0);
        loop {
            match self.usage.get() {
                (0, since) if since.elapsed() >= limit => return,
                (0, since) => sleep(limit.saturating_sub(since.elapsed())).await,
                _ => sleep(limit).await,
            }
        }
    }

    async fn ended(&self) -> Rc<Ended> {
        self.until(|state| match state {
            State::Ended(reason) => Some(Rc::clone(reason)),
            State::Starting | State::Ready(_) => None,
        })
        .await
    }

    async fn until<T>(&self, extract: impl Fn(&State) -> Option<T>) -> T {
        let mut changes = self.state.subscribe();
        loop {
            if let Some(value) = extract(&changes.borrow_and_update()) {
                return value;
            }
            // The sender is a field of `self`, so it outlives this call.
            let _ = changes.changed().await;
        }
    }
}
