//! The session with the control plane: sends the registration, heartbeats and reports, and receives
//! desired records. It makes no decisions.
//!
//! The session is level-triggered: after a failure it reconnects with jittered backoff, and both
//! sides resend their full state. A session whose heartbeats go unanswered for half a lease counts
//! as failed, whatever the TCP state. That leaves time to find the leader before the lease expires.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use towline_node_core::{Assignment, Input, Session};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::limits::{HEARTBEAT_INTERVAL, NODE_LEASE};
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::node_report::Report;
use towline_proto::v1::{
    Desired, Heartbeat, NodeDirective, NodeHealth, NodeRegistered, NodeReport, RegisterNode,
    UsageReport,
};
use towline_rpc::grpc;
use towline_rpc::identity::Role;
use towline_rpc::members::Members;
use towline_rpc::retry::{RetryPolicy, RetrySchedule};
use towline_rpc::revoked::Revoked;
use towline_rpc::status::RpcError;
use towline_rpc::tls::{self, ALPN_H2, Trust};

use crate::access::Accesses;
use crate::cluster::membership::Membership;
use crate::cluster::rights::StoredRights;
use crate::error::chain;
use crate::host::boottime;
use crate::traces::Traces;

/// Capacity of the driver's report queue: one report, plus sandboxes that the control plane has
/// forgotten.
const REPORTS_MAX: usize = 4096;
/// Capacity of a connection's send queue.
const SEND_QUEUE_CAPACITY: usize = 16;
/// Timeout for connecting, and for the first response.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a heartbeat response after which the session is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(NODE_LEASE.as_secs() / 2);
/// Maximum number of different reasons that are logged while the node cannot connect.
const REASONS_LOGGED_MAX: usize = 32;
/// Longest interval between health reports.
const HEALTH_INTERVAL: Duration = Duration::from_secs(60);
/// Backoff between sessions. It has no effective deadline: a node waits for its control plane
/// indefinitely.
const RECONNECT_POLICY: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(3),
    deadline: Duration::from_secs(10 * 365 * 24 * 3600),
};

/// A report for one session.
#[derive(Debug)]
pub struct Outgoing {
    /// The session that the report belongs to. Any other session drops it.
    pub session: Session,
    /// The report.
    pub report: Report,
}

/// The client of the control plane's node API.
#[derive(Debug)]
pub struct Uplink {
    /// The node's identity.
    pub membership: Membership,
    /// The control plane's members. Only the leader accepts sessions.
    pub members: Members,
    /// The registration request. Each session sends the latest value.
    pub register: watch::Receiver<RegisterNode>,
    /// The core's input queue, which receives the directives.
    pub inputs: mpsc::Sender<Input>,
    /// Publishes the images that this node must replicate.
    pub held_images: watch::Sender<Vec<String>>,
    /// Publishes the names of those images.
    pub image_names: watch::Sender<Option<Vec<towline_proto::v1::ImageName>>>,
    /// Publishes the images that this node must scan, and the attestations that it must replicate.
    pub image_duties: watch::Sender<towline_proto::v1::ImageDuties>,
    /// Publishes the checkpoints that this node must take and keep.
    pub checkpoint_duties: watch::Sender<Option<towline_proto::v1::CheckpointDuties>>,
    /// Publishes the registration response, before the core receives its input.
    pub registered: watch::Sender<Option<NodeRegistered>>,
    /// Publishes the revoked identities.
    pub revoked: watch::Sender<Revoked>,
    /// Receives a sandbox's trace context, before the core receives its input.
    pub traces: Arc<Traces>,
    /// Receives a sandbox's rules and secrets, before the core receives its input.
    pub access: Arc<Accesses>,
    /// Stores the cluster's rights, and returns them to a recovered control plane.
    pub(crate) rights: Arc<StoredRights>,
    /// Receives the events of the sandboxes' images.
    pub feeds: Arc<crate::feed::Feeds>,
    /// The usage of the running sandboxes. Each change is reported.
    pub usage: watch::Receiver<UsageReport>,
    /// The node's disk space. The uplink adds the certificate's expiry, and reports each change.
    pub health: watch::Sender<NodeHealth>,
    /// Publishes the registration response, for as long as its session lasts.
    pub session: watch::Sender<Option<NodeRegistered>>,
}

/// Returns whether one of the node's file systems is under pressure.
pub(crate) fn has_pressure(health: &NodeHealth) -> bool {
    health.file_systems.iter().any(|system| system.pressure)
}

/// Creates the report queue from the driver to the uplink.
pub fn channel() -> (mpsc::Sender<Outgoing>, mpsc::Receiver<Outgoing>) {
    mpsc::channel(REPORTS_MAX)
}

#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Tls(#[from] tls::TlsError),
    #[error(transparent)]
    Transport(#[from] grpc::RpcTransportError),
    #[error("{0}")]
    Status(#[from] tonic::Status),
    #[error("no answer within {} s", REGISTER_TIMEOUT.as_secs())]
    Silent,
    #[error("the control plane did not answer heartbeats for {} s", IDLE_TIMEOUT.as_secs())]
    Unanswered,
    #[error("the control plane ended the session")]
    Ended,
    #[error("the control plane wants a new session: {0}")]
    Reset(String),
    #[error("the control plane violated the protocol: {0}")]
    Protocol(String),
    #[error("the node's GPUs have changed, so it registers again")]
    Outdated,
    #[error("this node agent is stopping")]
    Stopping,
}

impl SessionError {
    /// Converts the error to the form that decides whether to try another member.
    fn to_rpc_error(&self) -> RpcError {
        match self {
            Self::Status(status) => status.clone().into(),
            Self::Reset(reason) => RpcError::refused(reason.clone()),
            other => RpcError::Unreachable(other.to_string()),
        }
    }
}

impl Uplink {
    /// Maintains a session, reconnecting as needed. Runs until it is dropped or the driver is gone.
    pub async fn run(mut self, mut reports: mpsc::Receiver<Outgoing>) {
        let mut backoff = RetrySchedule::new(RECONNECT_POLICY);
        let mut session = 0;
        // Each reason is logged once for each member, until the node has had a session.
        let mut logged = BTreeSet::new();

        loop {
            session += 1;
            self.publish_expiry();
            let mut registered = false;
            let endpoint = self.members.current().to_owned();
            let result = self.session(session, &endpoint, &mut reports, &mut registered).await;
            let Err(error) = result;
            self.session.send_replace(None);

            // Choose the member for the next attempt. An outdated registration is no fault of this one.
            if !matches!(error, SessionError::Outdated) {
                self.members.failed(&error.to_rpc_error());
            }
            let known = self.registered.borrow().as_ref().map(|known| known.members.clone());
            self.members.learn(known.unwrap_or_default());
            if matches!(error, SessionError::Stopping) {
                return;
            }

            let reason = chain(&error);

            // The core knows only of sessions that were registered. After one, the backoff starts
            // anew.
            if registered {
                tracing::warn!(endpoint, reason, "session with the control plane ended");
                if self.inputs.send(Input::Disconnected { session }).await.is_err() {
                    return;
                }
                backoff = RetrySchedule::new(RECONNECT_POLICY);
                logged.clear();
            } else if logged.len() < REASONS_LOGGED_MAX
                && logged.insert((endpoint.clone(), reason.clone()))
            {
                tracing::warn!(endpoint, reason, "could not connect to the control plane");
            } else {
                tracing::debug!(endpoint, reason, "no session with the control plane");
            }

            let wait = backoff.next(Duration::ZERO).unwrap_or(RECONNECT_POLICY.longest);
            tokio::time::sleep(wait).await;
        }
    }

    async fn session(
        &self,
        session: Session,
        endpoint: &str,
        reports: &mut mpsc::Receiver<Outgoing>,
        is_registered: &mut bool,
    ) -> Result<!, SessionError> {
        // The registration that `open` sends is the latest, so only a later change outdates it.
        let mut register = self.register.clone();
        register.mark_unchanged();

        let (up, mut down) = timeout(REGISTER_TIMEOUT, self.open(endpoint))
            .await
            .map_err(|_| SessionError::Silent)??;

        let first =
            timeout(REGISTER_TIMEOUT, down.message()).await.map_err(|_| SessionError::Silent)?;
        match first?.and_then(|message| message.directive) {
            Some(Directive::Registered(answer)) => {
                // The rights go first, so that they are in force when a sandbox is adopted.
                if answer.wants_rights {
                    let report = Some(Report::Rights(self.rights.record()));
                    up.send(NodeReport { report }).await.map_err(|_| SessionError::Ended)?;
                }
                self.registered(session, answer).await?;
            }
            Some(Directive::MustReset(reset)) => return Err(SessionError::Reset(reset.reason)),
            _ => {
                return Err(SessionError::Protocol(
                    "its first message was not `registered`".into(),
                ));
            }
        }
        *is_registered = true;
        tracing::info!(endpoint, session, "registered with the control plane");

        // Rotated keys are fetched beside the session, so that heartbeats continue meanwhile.
        let generation = self.registered.borrow().as_ref().map_or(0, |it| it.key_generation);
        let mut rotation = Box::pin(self.membership.follow_rotation(endpoint, generation).fuse());

        let mut usage = self.usage.clone();
        let mut health = self.health.subscribe();
        let mut health_due = interval(HEALTH_INTERVAL);
        health_due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut disk_pressure = has_pressure(&health.borrow());
        let mut beat = interval(HEARTBEAT_INTERVAL);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The send time of the latest acknowledged heartbeat.
        let mut answered = boottime();

        loop {
            tokio::select! {
                directive = down.message() => {
                    let directive = directive?.ok_or(SessionError::Ended)?;
                    if let Some(Directive::Heartbeat(answer)) = &directive.directive {
                        answered = Duration::from_millis(answer.sent_boottime_ms).min(boottime());
                    }
                    self.directive(session, directive).await?;
                }
                () = &mut rotation => {}
                Ok(()) = register.changed() => return Err(SessionError::Outdated),
                Ok(()) = usage.changed() => {
                    let report = Report::Usage(usage.borrow_and_update().clone());
                    // Drop the report if the queue is full: the next one replaces it.
                    let _ = up.try_send(NodeReport { report: Some(report) });
                }
                _ = health_due.tick() => self.publish_expiry(),
                Ok(()) = health.changed() => {
                    let report = health.borrow_and_update().clone();
                    // The heartbeat carries the pressure, so send one at once when that changes.
                    if disk_pressure != has_pressure(&report) {
                        disk_pressure = !disk_pressure;
                        beat.reset_immediately();
                    }
                    // Drop the report if the queue is full: the next one replaces it.
                    let _ = up.try_send(NodeReport { report: Some(Report::Health(report)) });
                }
                _ = beat.tick() => {
                    if boottime().saturating_sub(answered) > IDLE_TIMEOUT {
                        return Err(SessionError::Unanswered);
                    }
                    let sent_boottime_ms = u64::try_from(boottime().as_millis()).unwrap_or(u64::MAX);
                    let key_generation = self.membership.ca.generation();
                    let heartbeat = Heartbeat { sent_boottime_ms, key_generation, disk_pressure };
                    let report = Report::Heartbeat(heartbeat);
                    // Drop the heartbeat if the queue is full: the next one follows soon.
                    let _ = up.try_send(NodeReport { report: Some(report) });
                }
                outgoing = reports.recv() => {
                    let outgoing = outgoing.ok_or(SessionError::Stopping)?;

                    // A report for an earlier session is obsolete: each session sends
                    // the full state.
                    if outgoing.session == session {
                        let report = Some(self.with_access(outgoing.report));
                        timeout(IDLE_TIMEOUT, up.send(NodeReport { report }))
                            .await
                            .map_err(|_| SessionError::Unanswered)?
                            .map_err(|_| SessionError::Ended)?;
                    }
                }
            }
        }
    }

    /// Adds to the offer of a sandbox the owner and the network that this node enforces.
    fn with_access(&self, mut report: Report) -> Report {
        if let Report::Forgotten(offer) = &mut report
            && let Some(desired) = &offer.desired
            && let Ok(sandbox) = SandboxId::try_from(&desired.sandbox_id[..])
        {
            offer.access = self.access.of(sandbox).offered();
        }
        report
    }

    fn publish_expiry(&self) {
        let expiry = self.membership.store.info().not_after.duration_since(UNIX_EPOCH);
        let expires_ms = expiry.unwrap_or_default().as_secs() * 1000;
        self.health.send_modify(|health| health.certificate_expires_ms = expires_ms);
    }

    async fn open(
        &self,
        endpoint: &str,
    ) -> Result<(mpsc::Sender<NodeReport>, Streaming<NodeDirective>), SessionError> {
        let trust = Trust::Ca(self.membership.ca.clone());
        let store = Some(&self.membership.store);
        let tls = tls::client_config(store, trust, Role::Member, &[ALPN_H2])?;
        let channel = grpc::connect(endpoint, tls).await?;
        let (up, outgoing) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let register = Report::Register(self.register.borrow().clone());
        up.try_send(NodeReport { report: Some(register) }).map_err(|_| SessionError::Ended)?;
        let stream = ReceiverStream::new(outgoing);
        let down = grpc::node_uplink(channel).session(stream).await?.into_inner();
        Ok((up, down))
    }

    async fn registered(
        &self,
        session: Session,
        answer: NodeRegistered,
    ) -> Result<(), SessionError> {
        let node = NodeId::try_from(&answer.node_id[..])
            .map_err(|error| SessionError::Protocol(error.to_string()))?;
        let forgotten = answer.forgotten.clone();
        // The control plane sends no list of images until there is one.
        self.held_images.send_replace(Vec::new());

        self.session.send_replace(Some(answer.clone()));
        self.registered.send_replace(Some(answer));
        self.input(Input::Registered { session, node, forgotten }).await
    }

    async fn directive(
        &self,
        session: Session,
        directive: NodeDirective,
    ) -> Result<(), SessionError> {
        match directive.directive {
            Some(Directive::Desired(desired)) => match Assignment::try_from(desired) {
                Ok(assignment) => {
                    if assignment.desired == Desired::Running {
                        self.traces.set_parent(assignment.sandbox, directive.traceparent);
                    }

                    // The sandbox's rules and trace context must be in place before the core can
                    // start it.
                    self.access.desired(&assignment);
                    let assignment = Box::new(assignment);
                    self.input(Input::Desired { session, assignment }).await
                }
                Err(error) => {
                    tracing::error!(%error, "desired record ignored");
                    Ok(())
                }
            },
            Some(Directive::Access(access)) => {
                self.access.receive(access).await;
                Ok(())
            }
            Some(Directive::Bookmark(bookmark)) => {
                self.input(Input::Bookmark { session, revision: bookmark.revision }).await
            }
            Some(Directive::ObservedAck(ack)) => {
                self.input(Input::Acknowledged { session, sequence: ack.sequence }).await
            }
            Some(Directive::MustReset(reset)) => Err(SessionError::Reset(reset.reason)),
            Some(Directive::Registered(_)) => {
                Err(SessionError::Protocol("it sent `registered` twice".into()))
            }
            Some(Directive::Heartbeat(answer)) => {
                // The lease counts from when the heartbeat was sent, however late the response is.
                let sent = Duration::from_millis(answer.sent_boottime_ms).min(boottime());
                let until = sent + Duration::from_millis(answer.lease_ms).min(NODE_LEASE);
                self.input(Input::Lease { session, until }).await
            }
            Some(Directive::HeldImages(held)) => {
                self.held_images.send_replace(held.digests);
                self.image_names.send_replace(Some(held.names));
                Ok(())
            }
            Some(Directive::ImageDuties(duties)) => {
                self.image_duties.send_replace(duties);
                Ok(())
            }
            Some(Directive::CheckpointDuties(duties)) => {
                self.checkpoint_duties.send_replace(Some(duties));
                Ok(())
            }
            Some(Directive::ImageEvent(event)) => {
                super::image_events::record(&self.feeds, &event);
                Ok(())
            }
            Some(Directive::Revoked(revoked)) => {
                self.revoked.send_replace(Revoked::new(&revoked.revocations));
                Ok(())
            }
            Some(Directive::Rights(rights)) => {
                self.rights.receive(rights);
                Ok(())
            }
            // A newer control plane may send directives that this node agent does not know.
            None => Ok(()),
        }
    }

    async fn input(&self, input: Input) -> Result<(), SessionError> {
        self.inputs.send(input).await.map_err(|_| SessionError::Stopping)
    }
}
