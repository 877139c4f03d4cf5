//! Lets members work behind one address: a follower forwards calls to the leader, without decoding them.
//!
//! A client that has dialled the follower's advertised address can dial the leader's too, so it is
//! redirected instead, which saves a hop in each later call.
//!
//! A forwarded call has a path of its own. A leader of an older release therefore refuses it, instead
//! of running it with the follower's rights.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Context, Poll, http};
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;
use towline_proto::reason::Reason;
use towline_rpc::generated::control_plane_server::SERVICE_NAME;
use towline_rpc::grpc::{self, Routes};
use towline_rpc::identity::Role;
use towline_rpc::peer::Peer;
use towline_rpc::status::RpcError;

use super::Service;
use super::operator::internal;
use super::status::{StatusExt as _, permission_denied};

/// The service name in the path of a forwarded call.
const FORWARDED_NAME: &str = "towline.v1.ForwardedControlPlane";
/// The request header with the [`Origin`]. In a response, it shows that the leader has understood that.
const ORIGIN_HEADER: &str = "towline-origin";
/// Number of connections to the leader that are kept for later calls.
const UPSTREAMS_MAX: usize = 128;

type Request = http::Request<Body>;
type Response = http::Response<Body>;

/// The client's connection, as the follower has authenticated it.
#[derive(Serialize, Deserialize)]
struct Origin {
    identity: Option<String>,
    spki_sha256: Option<[u8; 32]>,
    not_before: Option<SystemTime>,
    not_after: Option<SystemTime>,
    address: Option<SocketAddr>,
}

impl Origin {
    fn encode(peer: Peer) -> anyhow::Result<http::HeaderValue> {
        let Peer { identity, spki_sha256, not_before, not_after, address, uid: _ } = peer;
        let identity = identity.map(|identity| identity.to_string());
        let origin = Self { identity, spki_sha256, not_before, not_after, address };
        Ok(serde_json::to_string(&origin)?.try_into()?)
    }

    fn decode(header: &http::HeaderValue) -> Option<Peer> {
        let Self { identity, spki_sha256, not_before, not_after, address } =
            serde_json::from_slice(header.as_bytes()).ok()?;
        let identity = identity.map(|identity| identity.parse()).transpose().ok()?;
        Some(Peer { identity, spki_sha256, not_before, not_after, address, uid: None })
    }
}

/// A client's connection and a leader. Each pair has its own connection to the leader, so that no
/// client can use up the streams or the window of another.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Route {
    client: SocketAddr,
    leader: String,
}

/// The client API, which serves a call or forwards it.
#[derive(Debug, Clone)]
pub(crate) struct ToLeader {
    local: Routes,
    service: Arc<Service>,
    advertise: Arc<str>,
    /// The most recently opened come first.
    upstreams: Arc<Mutex<VecDeque<(Route, Channel)>>>,
}

impl ToLeader {
    pub(crate) fn new(local: Routes, service: &Service, advertise: &str) -> Self {
        let service = Arc::new(service.clone());
        Self { local, service, advertise: advertise.into(), upstreams: Arc::default() }
    }

    /// Returns the route of a call that is to be forwarded, and its caller.
    fn route(&self, request: &Request) -> Option<(Route, Peer)> {
        let leader = self.service.core.leader_address()?;
        let peer = request.extensions().get::<Peer>()?;

        // Calls from another member or on the admin socket, which has no address, are meant for this
        // member itself.
        if is_member(peer) {
            return None;
        }
        let client = peer.address?;

        // A client that has dialled the advertised address is redirected instead.
        if *request.uri().authority()? == *self.advertise {
            return None;
        }
        Some((Route { client, leader }, peer.clone()))
    }

    async fn upstream(&self, route: &Route) -> anyhow::Result<Channel> {
        if let Some((_, channel)) = self.upstreams.lock().iter().find(|(known, _)| known == route) {
            return Ok(channel.clone());
        }

        let tls = self.service.rotation.client_config()?;
        let channel = grpc::connect_with_fast_keepalive(&route.leader, tls).await?;
        let mut upstreams = self.upstreams.lock();
        upstreams.push_front((route.clone(), channel.clone()));
        // A call in progress keeps its connection open.
        upstreams.truncate(UPSTREAMS_MAX);
        Ok(channel)
    }

    async fn forward(
        self,
        route: Route,
        peer: Peer,
        mut request: Request,
    ) -> Result<Response, Status> {
        let channel = self.upstream(&route).await.map_err(|error| {
            tracing::debug!(%error, "cannot forward a call");
            not_forwarded("this member cannot reach the leader: try again".to_owned(), None)
        })?;

        rename(&mut request, SERVICE_NAME, FORWARDED_NAME)?;
        request.headers_mut().insert(ORIGIN_HEADER, Origin::encode(peer).map_err(internal)?);
        let mut response = channel.oneshot(request).await.map_err(|_| {
            self.upstreams.lock().retain(|(known, _)| *known != route);
            Status::unavailable("the connection to the leader broke: try again")
        })?;

        // A leader that knows forwarding always sets the header. Without it, `Unimplemented` means that
        // the leader does not know the forwarded path, so the client has to call it directly.
        let is_understood = response.headers_mut().remove(ORIGIN_HEADER).is_some();
        match Status::from_header_map(response.headers()) {
            Some(status) if status.code() == Code::Unimplemented && !is_understood => {
                let reason = format!("the leader runs an older release: retry at {}", route.leader);
                Err(not_forwarded(reason, Some(route.leader)))
            }
            _ => Ok(response),
        }
    }
}

impl NamedService for ToLeader {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<Request> for ToLeader {
    type Response = Response;
    type Error = !;
    type Future = BoxFuture<Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let Some((route, peer)) = self.route(&request) else {
            return Box::pin(self.local.clone().oneshot(request));
        };
        let forwarded = self.clone().forward(route, peer, request);
        Box::pin(async { Ok(forwarded.await.unwrap_or_else(Status::into_http)) })
    }
}

/// The client API for the calls that other members have forwarded. It never forwards them again.
#[derive(Debug, Clone)]
pub(crate) struct FromFollowers(pub(crate) Routes);

impl NamedService for FromFollowers {
    const NAME: &'static str = FORWARDED_NAME;
}

impl tower::Service<Request> for FromFollowers {
    type Response = Response;
    type Error = !;
    type Future = BoxFuture<Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let local = self.0.clone();
        Box::pin(async move {
            let mut response = match original(request) {
                Ok(request) => local.oneshot(request).await?,
                Err(status) => status.into_http(),
            };
            response.headers_mut().insert(ORIGIN_HEADER, http::HeaderValue::from_static("1"));
            Ok(response)
        })
    }
}

/// Returns a forwarded call as its client has made it.
fn original(mut request: Request) -> Result<Request, Status> {
    let sender = request.extensions_mut().remove::<Peer>().unwrap_or_default();
    if !is_member(&sender) {
        return Err(permission_denied(
            sender.identity.is_some(),
            "only a member may forward a call",
        ));
    }

    let origin = request.headers().get(ORIGIN_HEADER).and_then(Origin::decode);
    let origin =
        origin.ok_or_else(|| Status::invalid_argument("the forwarded call has no origin"))?;
    request.extensions_mut().insert(origin);
    rename(&mut request, FORWARDED_NAME, SERVICE_NAME)?;
    Ok(request)
}

fn is_member(peer: &Peer) -> bool {
    peer.identity.as_ref().is_some_and(|identity| identity.role() == Role::Member)
}

/// Replaces the service in a call's path.
fn rename(request: &mut Request, from: &str, to: &str) -> Result<(), Status> {
    *request.uri_mut() = request.uri().path().replacen(from, to, 1).parse().map_err(internal)?;
    Ok(())
}

/// Returns the status of a call that no member has run.
fn not_forwarded(reason: String, ask: Option<String>) -> Status {
    Status::from(RpcError::Elsewhere { reason, ask }).with_reason(Reason::NotLeader)
}
