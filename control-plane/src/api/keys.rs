//! The key rotation API, and the response header that tells clients about new keys.

use std::sync::Arc;

use futures_util::future::join_all;
use tonic::Status;
use tonic::codegen::{BoxFuture, Context, Poll, http};
use tonic::server::NamedService;
use tonic::transport::Channel;
use towline_control_core::{Answer, Caller, Request, Role};
use towline_proto::v1::{self, NodeState};
use towline_rpc::grpc::{self, KEY_GENERATION_HEADER};

use super::Service;
use super::operator::internal;
use crate::keys::unix_ms;
use crate::rotation::Rotation;
use crate::rotation::key_set::KeySet;
use crate::rotation::plan;

impl Service {
    pub(super) async fn key_status(&self, caller: &Caller) -> Result<v1::KeyStatus, Status> {
        let keys = self.rotation.current();
        match caller.role {
            Role::Member => Ok(keys.status()),
            _ => self.with_pending(caller, &keys, true).await,
        }
    }

    pub(super) async fn rotate(
        &self,
        caller: Caller,
        request: v1::RotateKeysRequest,
    ) -> Result<v1::KeyStatus, Status> {
        let keys = self.rotation.current();
        let waits_for_silent = plan::waits_for_silent_nodes(keys.ring.phase(), request);
        let status = self.with_pending(&caller, &keys, waits_for_silent).await?;
        let next = plan::next_phase(&status, request, unix_ms())
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let Some(phase) = next else { return Ok(status) };

        // Commit the new generation to the log before this member starts to use it.
        let ring = keys.successor(phase, &self.keys).map_err(internal)?;
        self.core.request(caller.clone(), Request::SetKeyRing(ring.clone())).await?;
        self.rotation.install(ring, &self.core).await.map_err(internal)?;

        let waits_for_silent = plan::waits_for_silent_nodes(phase, request);
        self.with_pending(&caller, &self.rotation.current(), waits_for_silent).await
    }

    /// Returns the status of `keys`, with the members and nodes that have not confirmed them.
    async fn with_pending(
        &self,
        caller: &Caller,
        keys: &KeySet,
        includes_silent: bool,
    ) -> Result<v1::KeyStatus, Status> {
        // Only an operator can list tokens, and only the leader, to which nodes report, serves it.
        self.core.request(caller.clone(), Request::ListTokens).await?;

        let mut status = keys.status();
        let generation = status.generation;
        if generation == 0 {
            return Ok(status);
        }

        let Answer::Nodes(nodes) = self.core.request(caller.clone(), Request::ListNodes).await?
        else {
            return Err(Status::internal("the core did not return nodes"));
        };
        let pending_nodes = nodes.into_iter().filter(|node| {
            !node.declared_lost
                && (includes_silent || node.state() == NodeState::Ready)
                && self.rotation.node_generation(&node.name) < generation
        });
        status.pending_nodes = pending_nodes.map(|node| node.name).collect();

        // A member that does not answer counts as pending, because `None` is less than any `Some`.
        let pending = self.other_members().map(|member| async move {
            let confirmed = self.ask_member(&member, generation_at).await;
            (confirmed < Some(generation)).then_some(member.name)
        });
        status.pending_members = join_all(pending).await.into_iter().flatten().collect();
        Ok(status)
    }
}

async fn generation_at(channel: Channel) -> Option<u64> {
    let status = grpc::control_plane(channel).get_key_status(v1::GetKeyStatusRequest {}).await;
    Some(status.ok()?.into_inner().generation)
}

/// A service wrapper that adds this member's key generation to responses.
#[derive(Debug, Clone)]
pub(crate) struct WithKeyGeneration<S>(pub(crate) S, pub(crate) Arc<Rotation>);

impl<S: NamedService> NamedService for WithKeyGeneration<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, R, Body> tonic::codegen::Service<R> for WithKeyGeneration<S>
where
    S: tonic::codegen::Service<R, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let response = self.0.call(request);
        let rotation = Arc::clone(&self.1);
        Box::pin(async move {
            let mut response = response.await?;
            let generation = rotation.current().ring.generation;
            if generation != 0 {
                response.headers_mut().insert(KEY_GENERATION_HEADER, generation.into());
            }
            Ok(response)
        })
    }
}
