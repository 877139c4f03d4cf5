//! A fake control plane. It sends the desired state that a test sets, acknowledges each report at
//! once, and records all of them.

use std::collections::BTreeMap;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Request, Response, Status, Streaming};
use towline_proto::ids::SandboxId;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::node_report::Report;
use towline_proto::v1::{
    Bookmark, DesiredSandbox, HeartbeatAnswer, NodeDirective, NodeRegistered, NodeReport, Observed,
    ObservedAck, Phase, RegisterNode, Revocation, Revoked, TicketKey, TokenRole,
};
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::grpc::{self, Listener, NodeUplink, Routes};
use towline_rpc::identity::Role;
use towline_rpc::ticket::TicketSigner;
use towline_rpc::tls::{self, ALPN_H2, ClientAuth};

use super::{WAIT_TIMEOUT, sandbox, store};

pub(crate) const CLUSTER: &str = "cluster_test";
pub(crate) const NODE: [u8; 16] = [7; 16];

type ObservedState = BTreeMap<SandboxId, Observed>;

#[derive(Debug)]
struct Shared {
    desired: watch::Sender<Vec<DesiredSandbox>>,
    observed: watch::Sender<ObservedState>,
    /// Every phase that was reported, in order.
    history: Mutex<Vec<(SandboxId, Phase)>>,
    registered: watch::Sender<Option<RegisterNode>>,
    keys: Vec<TicketKey>,
    /// The member endpoints that a node learns when it registers.
    members: watch::Sender<Vec<String>>,
    /// Incremented to end all current sessions.
    cuts: watch::Sender<u32>,
    revoked: watch::Sender<Vec<Revocation>>,
    /// The answer to every call outside the node's session.
    api_status: Mutex<Code>,
}

/// The `ControlPlane` service, which only refuses.
#[derive(Clone)]
struct Api(Arc<Shared>);

impl tonic::server::NamedService for Api {
    const NAME: &'static str = "towline.v1.ControlPlane";
}

impl tonic::codegen::Service<http::Request<Body>> for Api {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Ready<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        ready(Ok(Status::new(*self.0.api_status.lock().unwrap(), "refused").into_http()))
    }
}

pub(crate) struct ControlPlane {
    pub(crate) endpoint: String,
    pub(crate) signer: TicketSigner,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ControlPlane {
    pub(crate) async fn start(ca: &CertificateAuthority) -> Self {
        let signer = TicketSigner::generate().unwrap();
        let shared = Arc::new(Shared {
            desired: watch::Sender::new(Vec::new()),
            observed: watch::Sender::new(ObservedState::new()),
            history: Mutex::default(),
            registered: watch::Sender::new(None),
            keys: vec![signer.public_key()],
            members: watch::Sender::new(Vec::new()),
            cuts: watch::Sender::new(0),
            revoked: watch::Sender::new(Vec::new()),
            api_status: Mutex::new(Code::Unimplemented),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let member = store(ca, Role::Member, "m1");
        let auth = ClientAuth::Required;
        let tls = tls::server_config(&member, ca.certificate(), auth, &[ALPN_H2]).unwrap();
        let service = grpc::node_uplink_server(Service(Arc::clone(&shared)));
        let routes = Routes::new(service).add_service(Api(Arc::clone(&shared)));
        let task = tokio::spawn(async move {
            let listener = Listener::Tcp(listener, tls);
            grpc::serve(listener, routes, std::future::pending()).await.unwrap();
        });
        Self { endpoint, signer, shared, task }
    }

    pub(crate) fn set_members(&self, members: Vec<String>) {
        self.shared.members.send_replace(members);
    }

    /// Replaces the desired sandboxes.
    pub(crate) fn set_desired(&self, desired: Vec<DesiredSandbox>) {
        self.shared.desired.send_replace(desired);
    }

    /// Clears the observed state, so that waits see only new reports.
    pub(crate) fn forget(&self) {
        self.shared.observed.send_replace(ObservedState::new());
        self.shared.registered.send_replace(None);
    }

    /// Ends all sessions. The node can reconnect.
    pub(crate) fn cut(&self) {
        self.shared.cuts.send_modify(|cuts| *cuts += 1);
    }

    /// Sets the answer to calls about images. At first they are unimplemented, as in an older member.
    pub(crate) fn answer_calls_with(&self, code: Code) {
        *self.shared.api_status.lock().unwrap() = code;
    }

    /// Revokes a user.
    pub(crate) fn revoke(&self, name: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let revocation = Revocation {
            role: TokenRole::User.into(),
            name: name.into(),
            revoked_ms: u64::try_from(now.as_millis()).unwrap(),
            admitted_ms: 0,
        };
        self.shared.revoked.send_replace(vec![revocation]);
    }

    /// Waits until sandbox `n` is reported in `phase` at `generation`.
    pub(crate) async fn until(&self, n: u8, generation: u64, phase: Phase) -> Observed {
        let mut observed = self.shared.observed.subscribe();
        let is_match =
            |report: &Observed| report.generation == generation && report.phase() == phase;
        let wait = observed.wait_for(|known| known.get(&sandbox(n)).is_some_and(is_match));
        match timeout(WAIT_TIMEOUT, wait).await {
            Ok(known) => known.unwrap()[&sandbox(n)].clone(),
            Err(_) => panic!("never saw {phase:?} at {generation}, but {:?}", self.history(n)),
        }
    }

    pub(crate) fn history(&self, n: u8) -> Vec<Phase> {
        let history = self.shared.history.lock().unwrap();
        history.iter().filter(|(id, _)| *id == sandbox(n)).map(|(_, phase)| *phase).collect()
    }

    pub(crate) async fn registered(&self) -> RegisterNode {
        let mut registered = self.shared.registered.subscribe();
        let wait = registered.wait_for(Option::is_some);
        timeout(WAIT_TIMEOUT, wait).await.expect("the node registers").unwrap().clone().unwrap()
    }

    pub(crate) fn link_endpoint(&self) -> String {
        let registered = self.shared.registered.borrow();
        registered.as_ref().expect("the node is registered").link_endpoint.clone()
    }
}

struct Service(Arc<Shared>);

#[tonic::async_trait]
impl NodeUplink for Service {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<NodeDirective, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<NodeReport>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (down, stream) = mpsc::channel(64);
        let shared = Arc::clone(&self.0);
        let reports = request.into_inner();
        tokio::spawn(async move {
            let _ = session(shared, reports, down).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

type Down = mpsc::Sender<Result<NodeDirective, Status>>;

/// Runs one node session until either side ends it.
async fn session(shared: Arc<Shared>, mut up: Streaming<NodeReport>, down: Down) -> Option<()> {
    let Some(Report::Register(register)) = up.message().await.ok()??.report else { return None };
    let registered = NodeRegistered {
        wants_rights: false,
        wants_inventory: false,
        node_id: NODE.to_vec(),
        epoch: 1,
        cluster_id: CLUSTER.into(),
        ticket_keys: shared.keys.clone(),
        members: shared.members.borrow().clone(),
        forgotten: Vec::new(),
        key_generation: 0,
    };
    send(&down, Directive::Registered(registered)).await?;
    shared.registered.send_replace(Some(register));
    let mut desired = shared.desired.subscribe();
    let mut cuts = shared.cuts.subscribe();
    let mut revoked = shared.revoked.subscribe();
    send_desired(&down, &mut desired).await?;
    send(&down, Directive::Bookmark(Bookmark { revision: 1 })).await?;
    loop {
        tokio::select! {
            _ = cuts.changed() => return None,
            changed = desired.changed() => {
                changed.ok()?;
                send_desired(&down, &mut desired).await?;
            }
            changed = revoked.changed() => {
                changed.ok()?;
                let revocations = revoked.borrow_and_update().clone();
                send(&down, Directive::Revoked(Revoked { revocations })).await?;
            }
            report = up.message() => match report.ok()??.report? {
                Report::Register(_) | Report::OffersEnded(_) | Report::Forgotten(_) | Report::Rights(_) => return None,
                Report::Usage(_) | Report::Health(_) => {}
                Report::Heartbeat(beat) => {
                    let sent_boottime_ms = beat.sent_boottime_ms;
                    let answer = HeartbeatAnswer { sent_boottime_ms, lease_ms: 10_000 };
                    send(&down, Directive::Heartbeat(answer)).await?;
                }
                Report::Observed(batch) => {
                    batch.observed.into_iter().for_each(|report| record(&shared, report));
                    let ack = ObservedAck { sequence: batch.sequence };
                    send(&down, Directive::ObservedAck(ack)).await?;
                }
            }
        }
    }
}

async fn send_desired(
    down: &Down,
    desired: &mut watch::Receiver<Vec<DesiredSandbox>>,
) -> Option<()> {
    let records = desired.borrow_and_update().clone();
    for record in records {
        send(down, Directive::Desired(record)).await?;
    }
    Some(())
}

async fn send(down: &Down, directive: Directive) -> Option<()> {
    let directive = NodeDirective { directive: Some(directive), ..Default::default() };
    down.send(Ok(directive)).await.ok()
}

fn record(shared: &Shared, report: Observed) {
    let id = SandboxId::try_from(&report.sandbox_id[..]).unwrap();
    shared.history.lock().unwrap().push((id, report.phase()));
    shared.observed.send_modify(|known| {
        known.insert(id, report);
    });
}
