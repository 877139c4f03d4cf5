//! Turns a server's response into the guest's.

use std::sync::Arc;

use http::header::{
    ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderName,
    SEC_WEBSOCKET_EXTENSIONS, TRANSFER_ENCODING,
};
use http::{HeaderMap, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::ext::ReasonPhrase;

use crate::body::{Filtered, GuestBody, Tracked};
use crate::exchange::Flight;
use crate::failure::Failure;
use crate::filter::Filter;
use crate::inflate::Inflater;
use crate::mask::Mask;
use crate::request::{add_upgrade, remove_hop_by_hop, tokens};

/// Builds a new response, which has only those parts of the server's that have been searched.
pub(crate) async fn convert(
    response: Response<Incoming>,
    mask: Option<Mask>,
    flight: Arc<Flight>,
) -> Result<Response<GuestBody>, Failure> {
    let (head, body) = response.into_parts();
    let status = head.status;
    let mut headers = head.headers;
    let body = Tracked::new(body, flight);
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }

    let reason = head.extensions.get::<ReasonPhrase>().and_then(|reason| match &mask {
        Some(mask) => ReasonPhrase::try_from(mask.bytes(reason.as_bytes())).ok(),
        None => Some(reason.clone()),
    });
    let body = match mask {
        Some(mask) => masked(status, &mut headers, body, mask).await?,
        None => body.boxed_unsync(),
    };

    remove_hop_by_hop(&mut headers);
    // The guest cannot use HTTP/3 or another host for this one.
    headers.remove("alt-svc");
    if status == StatusCode::SWITCHING_PROTOCOLS {
        add_upgrade(&mut headers);
    }

    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    if let Some(reason) = reason {
        response.extensions_mut().insert(reason);
    }
    Ok(response)
}

/// Returns the codings in a header, without the one that leaves the content as it is.
fn codings_except(headers: &HeaderMap, name: HeaderName, plain: &str) -> Vec<String> {
    let mut codings = tokens(headers, name);
    codings.retain(|coding| coding != plain && !coding.is_empty());
    codings
}

fn unsupported() -> Failure {
    Failure::Unmaskable("it is compressed, and not with HTTP's gzip or deflate")
}

async fn masked(
    status: StatusCode,
    headers: &mut HeaderMap,
    body: Tracked,
    mask: Mask,
) -> Result<GuestBody, Failure> {
    let content = codings_except(headers, CONTENT_ENCODING, "identity");
    let framed = !codings_except(headers, TRANSFER_ENCODING, "chunked").is_empty()
        || !codings_except(headers, HeaderName::from_static("grpc-encoding"), "identity")
            .is_empty();

    if status == StatusCode::PARTIAL_CONTENT {
        return Err(Failure::Unmaskable("it is a range; request the whole resource"));
    }
    if headers.contains_key(SEC_WEBSOCKET_EXTENSIONS) {
        return Err(Failure::Unmaskable("it enables a WebSocket extension"));
    }

    headers.remove(ACCEPT_RANGES);
    mask.headers(headers);
    if body.is_end_stream() {
        return Ok(body.boxed_unsync());
    }

    let inflater = match content.as_slice() {
        [] if !framed => None,
        [coding] if !framed => Some(Inflater::new(coding).ok_or_else(unsupported)?),
        _ => return Err(unsupported()),
    };
    let Some(inflater) = inflater else {
        return Ok(Filtered::new(body, Filter::masking(mask, None)).boxed_unsync());
    };

    // Server-sent events are never a stored file whose bytes must be preserved. They must neither
    // wait for a preview nor be cut off, so they are always decompressed.
    let kind = tokens(headers, CONTENT_TYPE);
    let is_events = kind.iter().any(|kind| kind.starts_with("text/event-stream"));
    let filter = if is_events {
        Filter::masking(mask, Some(inflater))
    } else {
        Filter::preserving(mask, inflater)
    };
    let mut body = Filtered::new(body, filter);
    if is_events || body.preview().await? {
        headers.remove(CONTENT_ENCODING);
        headers.remove(CONTENT_LENGTH);
    }
    Ok(body.boxed_unsync())
}
