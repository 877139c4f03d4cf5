//! Forwards a request to a sandbox's port or to its guest agent, and streams the response back.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, StatusCode, header};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use towline_proto::v1;

use super::connections::Connection;
use super::exchanges::Exchange;
use super::headers::HostName;
use super::limits::{BODY_MAX, BODY_TIMEOUT, IDLE_TIMEOUT, SILENCE_TIMEOUT};
use super::proofs::{Grant, Proof, Proofs};
use super::refusal::{Refusal, add_own_headers, wants_page};
use super::sibling::Sibling;
use super::target::IngressTarget;
use super::upstream::{Pool, PoolKey, Upstream};
use super::{Ingress, MASKED_HOST_KEY, body, headers};

/// Time for which an idle connection is used for requests that cannot be repeated. It is too short
/// for the sandbox to have fallen asleep, or for its server to have timed the connection out.
const FRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of a WebSocket's buffer in each direction.
const WEBSOCKET_BUFFER_LEN: usize = 32 << 10;

pub(super) async fn serve(
    ingress: &Ingress,
    connection: &Arc<Connection>,
    target: &IngressTarget,
    mut parts: Parts,
    body: Incoming,
) -> Result<Response, Refusal> {
    let proofs = Proofs::take(&mut parts, target)?;
    let sibling = Sibling::of(&parts.headers, target);
    let (sandbox, grant) = match ingress.authorise(target, &proofs).await {
        Err(Refusal::Unauthorised) => {
            let preflight = sibling.and_then(|sibling| sibling.answer_preflight(&parts));
            return preflight.ok_or(Refusal::Unauthorised);
        }
        authorised => authorised?,
    };
    grant.conceal(&mut parts.headers);

    if let Some(response) = exchange_link(&parts, target, &proofs, &grant) {
        return Ok(response);
    }
    // Answer the health check from the record, because any request that reached the guest would wake it
    // or keep it awake.
    if target.is_envd() && parts.uri.path() == "/health" {
        return health(ingress, target).await;
    }
    if body.size_hint().lower() > BODY_MAX {
        return Err(Refusal::TooLarge);
    }

    let exchange =
        ingress.exchanges.begin(target.sandbox, &sandbox.owner, &grant.share, connection)?;
    ingress.exchange_began.notify_one();

    let upgrade = parts.extensions.remove::<OnUpgrade>();
    let upgrade = if headers::is_websocket(&parts.headers) { upgrade } else { None };
    let host_name = host_name(&sandbox, &grant.share);
    headers::to_sandbox(&mut parts, target, host_name, upgrade.is_some());

    // With a public preview or a token in the URL, the server gets the preflights too, and so has
    // been told to allow the page's real origin.
    let is_local = host_name == HostName::Localhost && grant.by == Proof::Token;
    let sibling = if is_local { sibling } else { None };
    if let Some(sibling) = &sibling {
        sibling.rewrite_request(&mut parts.headers);
    }

    // A command's input is one body, with pauses of any length.
    let timeout = if target.is_envd() { SILENCE_TIMEOUT } else { BODY_TIMEOUT };
    let request = Request::from_parts(parts, body::bounded(Body::new(body), timeout));

    let key = PoolKey {
        share: grant.share.id.clone(),
        port: target.port,
        generation: sandbox.generation,
    };
    let sent = send(ingress, target, &grant.share, &key, request).await;
    // The public must not learn why a sandbox cannot be reached.
    let (response, upstream) = sent.map_err(|refusal| match refusal {
        Refusal::Unavailable(_) if grant.by == Proof::None => Refusal::unavailable(),
        refusal => refusal,
    })?;

    let (mut parts, inner) = response.into_parts();
    if parts.status == StatusCode::SWITCHING_PROTOCOLS {
        // Only a WebSocket that the client has asked for may take over the connection.
        let (Some(client_end), Some(sandbox_end)) =
            (upgrade, parts.extensions.remove::<OnUpgrade>())
        else {
            return Err(Refusal::BadAnswer);
        };
        if !headers::is_websocket(&parts.headers) {
            return Err(Refusal::BadAnswer);
        }

        headers::to_client(&mut parts, target, true);
        let closed = connection.closed.clone();
        tokio::spawn(async move {
            let _guards = (exchange, upstream);
            closed.run_until_cancelled(splice(client_end, sandbox_end)).await
        });
        return Ok(Response::from_parts(parts, Body::empty()));
    }

    headers::to_client(&mut parts, target, false);
    if let Some(sibling) = &sibling {
        sibling.rewrite_response(&mut parts.headers);
    }

    let lent = Some((key, upstream));
    let pool = Arc::clone(&ingress.pool);
    let body = ResponseBody { inner, has_ended: false, pool, lent, _exchange: exchange };
    Ok(Response::from_parts(parts, Body::new(body)))
}

/// The E2B API keeps the public host name unless the sandbox's creator has masked it.
fn host_name(sandbox: &v1::Sandbox, share: &v1::Share) -> HostName {
    let is_masked = sandbox.spec.iter().any(|spec| spec.metadata.contains_key(MASKED_HOST_KEY));
    if share.keep_host || (share.port == 0 && !is_masked) {
        HostName::Public
    } else {
        HostName::Localhost
    }
}

/// Answers E2B's question whether a sandbox runs, which often follows a pause at another member.
async fn health(ingress: &Ingress, target: &IngressTarget) -> Result<Response, Refusal> {
    let sandbox = ingress.read(target.sandbox, true).await?;
    if !sandbox.lifecycle().is_running() {
        return Err(Refusal::NotRunning);
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Sends a browser that has opened a link to the same URL without the token, and gives it a cookie.
fn exchange_link(
    parts: &Parts,
    target: &IngressTarget,
    proofs: &Proofs,
    grant: &Grant,
) -> Option<Response> {
    let token = proofs.link.as_ref()?;
    let origin = target.origin.as_ref()?;
    if parts.method != Method::GET || !wants_page(&parts.headers) {
        return None;
    }

    // A relative URL would lead elsewhere if the path starts with two slashes.
    let location = [(header::LOCATION, format!("{origin}{}", parts.uri))];
    let cookie = if grant.by == Proof::Link {
        Some([(header::SET_COOKIE, grant.cookie(token, origin))])
    } else {
        None
    };
    let mut response = (StatusCode::SEE_OTHER, location, cookie, ()).into_response();
    add_own_headers(response.headers_mut());
    Some(response)
}

/// Sends a request on an idle connection, or else on a new one. If the idle one fails, the request
/// is sent again only if it was not written, or if repeating it is harmless.
async fn send(
    ingress: &Ingress,
    target: &IngressTarget,
    share: &v1::Share,
    key: &PoolKey,
    mut request: Request<Body>,
) -> Result<(Response<Incoming>, Upstream), Refusal> {
    let is_repeatable = request.method().is_safe() && request.body().is_end_stream();
    let age_max = if is_repeatable { IDLE_TIMEOUT } else { FRESH_TIMEOUT };
    if let Some(mut upstream) = ingress.pool.take(key, age_max) {
        let (parts, body) = request.into_parts();
        let copy = if is_repeatable {
            Some(Request::from_parts(parts.clone(), Body::empty()))
        } else {
            None
        };
        request = match upstream.sender.try_send_request(Request::from_parts(parts, body)).await {
            Ok(response) => return Ok((response, upstream)),
            Err(mut error) => error.take_message().or(copy).ok_or(Refusal::BadAnswer)?,
        };
    }

    let mut upstream = connect(ingress, target, share).await?;
    let response = upstream.sender.send_request(request).await.map_err(bad_answer)?;
    Ok((response, upstream))
}

async fn connect(
    ingress: &Ingress,
    target: &IngressTarget,
    share: &v1::Share,
) -> Result<Upstream, Refusal> {
    let client = ingress.client(share).map_err(|error| {
        tracing::warn!(%error, "cannot act for the creator of a share");
        Refusal::unavailable()
    })?;

    let tunnel = if target.is_envd() {
        client.open_envd(target.sandbox).await
    } else {
        client.open_port(target.sandbox, target.port).await
    };
    match tunnel {
        Ok(tunnel) => Upstream::new(tunnel).await.map_err(bad_answer),
        // The sandbox may have been removed since the request was authorised.
        Err(error) => Err(match ingress.read(target.sandbox, false).await {
            Err(Refusal::Missing) => Refusal::Missing,
            _ => error.into(),
        }),
    }
}

fn bad_answer(error: hyper::Error) -> Refusal {
    tracing::debug!(?error, "no response from a sandbox");
    if error.is_user() {
        Refusal::Invalid("the request's body is incomplete, too long, or paused for too long")
    } else {
        Refusal::BadAnswer
    }
}

/// Copies a WebSocket's bytes in both directions, until either end closes.
async fn splice(client: OnUpgrade, sandbox: OnUpgrade) -> Option<u64> {
    let (client, sandbox) = tokio::try_join!(client, sandbox).ok()?;
    let (from_client, mut to_client) = tokio::io::split(TokioIo::new(client));
    let (from_sandbox, mut to_sandbox) = tokio::io::split(TokioIo::new(sandbox));
    let mut from_client = tokio::io::BufReader::with_capacity(WEBSOCKET_BUFFER_LEN, from_client);
    let mut from_sandbox = tokio::io::BufReader::with_capacity(WEBSOCKET_BUFFER_LEN, from_sandbox);
    tokio::select! {
        copied = tokio::io::copy_buf(&mut from_client, &mut to_sandbox) => copied.ok(),
        copied = tokio::io::copy_buf(&mut from_sandbox, &mut to_client) => copied.ok(),
    }
}

/// The body of a sandbox's response. Once it has ended, its connection becomes idle.
struct ResponseBody {
    inner: Incoming,
    has_ended: bool,
    pool: Arc<Pool>,
    lent: Option<(PoolKey, Upstream)>,
    _exchange: Exchange,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        self.has_ended = frame.is_none();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some((key, upstream)) = self.lent.take()
            && self.is_end_stream()
        {
            self.pool.put(key, upstream);
        }
    }
}
