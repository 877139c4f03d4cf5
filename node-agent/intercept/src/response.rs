//! Turns a server's response into the guest's.

use std::sync::Arc;

use http::header::{
    ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, HeaderName, SEC_WEBSOCKET_EXTENSIONS,
    TRANSFER_ENCODING,
};
use http::{HeaderMap, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};

use crate::body::{GuestBody, Masked, Tracked};
use crate::exchange::Flight;
use crate::failure::Failure;
use crate::inflate::Inflater;
use crate::mask::Mask;
use crate::request::{add_upgrade, remove_hop_by_hop, tokens};

/// Builds a new response, which leaves the server's reason phrase behind.
pub(crate) fn convert(
    response: Response<Incoming>,
    mask: Option<Mask>,
    flight: Arc<Flight>,
) -> Result<Response<GuestBody>, Failure> {
    let (head, body) = response.into_parts();
    let (status, mut headers) = (head.status, head.headers);
    let body = Tracked::new(body, flight);
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let body = match mask {
        Some(mask) => masked(status, &mut headers, body, mask)?,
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
    Ok(response)
}

fn masked(
    status: StatusCode,
    headers: &mut HeaderMap,
    body: Tracked,
    mask: Mask,
) -> Result<GuestBody, Failure> {
    let except = |name: HeaderName, plain: &str| {
        let mut codings = tokens(headers, name);
        codings.retain(|coding| coding != plain && !coding.is_empty());
        codings
    };
    let content = except(CONTENT_ENCODING, "identity");
    let framed = !except(TRANSFER_ENCODING, "chunked").is_empty()
        || !except(HeaderName::from_static("grpc-encoding"), "identity").is_empty();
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
    let unsupported =
        || Failure::Unmaskable("it is compressed, and not with HTTP's gzip or deflate");
    let inflater = match content.as_slice() {
        [] if !framed => None,
        [coding] if !framed => Some(Inflater::new(coding).ok_or_else(unsupported)?),
        _ => return Err(unsupported()),
    };
    if inflater.is_some() {
        headers.remove(CONTENT_ENCODING);
        headers.remove(CONTENT_LENGTH);
    }
    Ok(Masked::new(body, mask, inflater).boxed_unsync())
}
