//! Enforces revocations: refuses the calls of revoked identities and ends their streams.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use tonic::service::Interceptor;
use tonic::{Request, Status};
use towline_control_core::state::scoped_tokens::ended;
use towline_proto::ids::TokenId;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_rpc::identity::{Identity, Role};
use towline_rpc::peer::Peer;

use super::status::{StatusExt as _, refused};
use crate::driver::Handle;

/// A response stream.
pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// An interceptor that refuses revoked callers, installed on every service.
#[derive(Debug, Clone)]
pub(crate) struct RevocationInterceptor(pub(crate) Handle);

impl Interceptor for RevocationInterceptor {
    fn call(&mut self, call: Request<()>) -> Result<Request<()>, Status> {
        if let Some(peer) = call.extensions().get::<Peer>() {
            check(&self.0, peer)?;
        }
        Ok(call)
    }
}

/// Refuses a revoked peer.
pub(crate) fn check(core: &Handle, peer: &Peer) -> Result<(), Status> {
    if core.is_revoked(peer) {
        let name = peer.identity.as_ref().map_or("", Identity::name);
        core.record_refused_login(name, "with a revoked certificate");
        return Err(refusal(peer));
    }
    Ok(())
}

/// Ends a response stream with an error as soon as its peer is revoked.
pub(super) fn until_revoked<T: Send + 'static>(
    core: Handle,
    peer: Peer,
    answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> ResponseStream<T> {
    let end = async move {
        core.wait_until_revoked(&peer).await;
        refusal(&peer)
    };
    let start = Some((Box::pin(answers), Box::pin(end)));
    Box::pin(futures_util::stream::unfold(start, |state| async move {
        let (mut answers, mut end) = state?;
        tokio::select! {
            refusal = &mut end => Some((Err(refusal), None)),
            answer = answers.next() => Some((answer?, Some((answers, end)))),
        }
    }))
}

/// Returns whether an identity is that of a scoped token's holder.
pub(super) fn is_holder(identity: &Identity) -> bool {
    identity.role() == Role::User && identity.name().parse::<TokenId>().is_ok()
}

fn refusal(peer: &Peer) -> Status {
    let Some(identity) = &peer.identity else {
        return Status::permission_denied("access revoked").with_reason(Reason::NotLoggedIn);
    };
    if is_holder(identity) {
        return refused(&ended());
    }

    let name = identity.name();
    let (text, remedy) = match identity.role() {
        Role::Node => (
            format!(
                "node `{name}` was revoked: to rejoin, remove `identity` from its data_dir and \
     give it a new join token for that node"
            ),
            Remedy::CreateNodeToken { node: name.to_owned() },
        ),
        _ => (
            format!(
                "`{name}` was revoked: ask an operator for a new join token and log in with it"
            ),
            Remedy::CreateUserToken { user: name.to_owned() },
        ),
    };
    Status::unauthenticated(text).with_remedy(Reason::NotLoggedIn, &remedy)
}
