//! The Connect protocol with uncompressed JSON, which is all that E2B's SDKs use.

use std::time::Duration;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::envelope::{self, CHUNK, Decoder, END, MESSAGE, Reserved, reserve};
use super::error::{Error, Result};

/// Maximum size of a request's message.
const MESSAGE_MAX: usize = 8 << 20;
/// Time allowed for the only message of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval of keepalives, unless the client chooses one.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(90);
/// The largest number in a header, as Connect limits a timeout to ten digits.
const NUMBER_MAX: u64 = 9_999_999_999;
const UNARY: &str = "application/json";
const STREAMING: &str = "application/connect+json";

pub(super) type Request = http::Request<Incoming>;
pub(super) type Response = http::Response<UnsyncBoxBody<Bytes, Error>>;
/// The messages of a stream, or the pieces of a body.
pub(super) type Pieces = BoxStream<'static, Result<Bytes>>;

/// The result of a method.
pub(super) enum Reply {
    /// The pieces of a unary method's message.
    Message(Pieces),
    /// The messages of a stream, and the one that keeps it alive.
    Stream(Pieces, &'static str),
}

impl Reply {
    pub(super) fn of(message: impl Into<Bytes>) -> Self {
        Self::Message(stream::iter([Ok(message.into())]).boxed())
    }

    pub(super) fn empty() -> Self {
        Self::of("{}")
    }
}

/// The options in a call's headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Options {
    /// Empty: the sandbox's user.
    pub(super) user: String,
    pub(super) deadline: Option<Instant>,
    keepalive: Duration,
}

impl Options {
    pub(super) fn parse(headers: &HeaderMap, streams: bool) -> Result<Self> {
        let expected = if streams { STREAMING } else { UNARY };
        if !media_type(headers)?.eq_ignore_ascii_case(expected) {
            let message = format!("this method takes only the content type `{expected}`");
            return Err(Error::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        }
        for name in ["content-encoding", "connect-content-encoding"] {
            if !matches!(header(headers, name)?, None | Some("" | "identity")) {
                return Err(Error::unsupported("compressed messages"));
            }
        }

        let limit = number(headers, "connect-timeout-ms")?.map(Duration::from_millis);
        let keepalive = number(headers, "keepalive-ping-interval")?.map(Duration::from_secs);
        Ok(Self {
            user: user(headers)?,
            deadline: limit.and_then(|limit| Instant::now().checked_add(limit)),
            keepalive: keepalive.unwrap_or(KEEPALIVE_INTERVAL),
        })
    }
}

/// One call of a method.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) options: Options,
    body: Incoming,
    /// `None` for a unary method.
    decoder: Option<Decoder>,
    reserved: Option<Reserved>,
}

impl Call {
    /// Reads the only message of the request.
    pub(super) async fn request<T: DeserializeOwned>(&mut self) -> Result<T> {
        let message = timeout(REQUEST_TIMEOUT, self.only_message()).await;
        parse(&message.map_err(|_| Error::invalid("timed out waiting for the request's body"))??)
    }

    /// Reads the next message of a client's stream.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        self.next_message().await?.map(|message| parse(&message)).transpose()
    }

    async fn only_message(&mut self) -> Result<Bytes> {
        if self.decoder.is_some() {
            let message = self.next_message().await?;
            let message = message.ok_or_else(|| Error::invalid("the request has no message"))?;
            self.reserved = Some(reserve(message.len().saturating_sub(CHUNK))?);
            return match self.next_message().await? {
                Some(_) => Err(Error::invalid("this method takes only one message")),
                None => Ok(message),
            };
        }

        let mut message = Vec::new();
        while let Some(data) = next_data(&mut self.body).await? {
            let len = message.len() + data.len();
            if len > MESSAGE_MAX {
                return Err(Error::too_large("a message", MESSAGE_MAX));
            }
            // Return the previous reservation first, so that its bytes do not count twice.
            self.reserved = None;
            self.reserved = Some(reserve(len.saturating_sub(CHUNK))?);
            message.extend_from_slice(&data);
        }
        Ok(message.into())
    }

    async fn next_message(&mut self) -> Result<Option<Bytes>> {
        let Some(decoder) = &mut self.decoder else { return Ok(None) };
        loop {
            match decoder.next()? {
                Some((MESSAGE, message)) => return Ok(Some(message)),
                Some(_) => return Err(Error::invalid("only a response has an end message")),
                None => {}
            }
            match next_data(&mut self.body).await? {
                Some(data) => decoder.push(&data),
                None if decoder.is_empty() => return Ok(None),
                None => return Err(Error::invalid("the request ends inside a message")),
            }
        }
    }
}

/// Runs a method until its deadline, and returns its response.
pub(super) async fn serve<F>(
    request: Request,
    streams: bool,
    method: impl FnOnce(Call) -> F,
) -> Response
where
    F: Future<Output = Result<Reply>>,
{
    let options = match Options::parse(request.headers(), streams) {
        Ok(options) => options,
        Err(error) => return error_response(&error),
    };

    let decoder = streams.then(|| Decoder::new(MESSAGE_MAX));
    let call =
        Call { options: options.clone(), body: request.into_body(), decoder, reserved: None };
    let reply = tokio::select! {
        reply = method(call) => reply,
        error = expiry(options.deadline) => Err(error),
    };

    // A stream reports its errors in its end message, and a unary method in its status.
    let (messages, keepalive) = match reply {
        Ok(Reply::Message(pieces)) if !streams => return streamed(UNARY, pieces),
        Err(error) if !streams => return error_response(&error),
        Ok(Reply::Message(message)) => (message, "{}"),
        Ok(Reply::Stream(messages, keepalive)) => (messages, keepalive),
        Err(error) => (stream::iter([Err(error)]).boxed(), "{}"),
    };
    streamed(STREAMING, enveloped(messages, keepalive, &options))
}

fn error_response(error: &Error) -> Response {
    json(error.status(), &error.to_connect())
}

/// Frames messages, fills silences with keepalives, and appends the end message.
fn enveloped(messages: Pieces, keepalive: &'static str, options: &Options) -> Pieces {
    let deadline = options.deadline;
    let interval = options.keepalive;

    // The state becomes `None` after the end message.
    let frames = stream::unfold(Some(messages), move |messages| async move {
        let mut messages = messages?;
        let next = tokio::select! {
            // The deadline also kills a process, whose exit must not be reported instead.
            biased;
            error = expiry(deadline) => Some(Err(error)),
            next = messages.next() => next,
            () = sleep(interval) => Some(Ok(Bytes::from_static(keepalive.as_bytes()))),
        };

        let end = match next {
            Some(Ok(it)) => return Some((Ok(envelope::encode(MESSAGE, &it)), Some(messages))),
            Some(Err(error)) => json!({ "error": error.to_connect() }),
            None => json!({}),
        };
        Some((Ok(envelope::encode(END, end.to_string().as_bytes())), None))
    });
    frames.boxed()
}

/// Waits for the deadline, if there is one, and returns its error.
pub(super) async fn expiry(deadline: Option<Instant>) -> Error {
    match deadline {
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
    Error::new(StatusCode::GATEWAY_TIMEOUT, "the request's timeout has passed")
}

/// Returns the next bytes of a body, which are never empty.
pub(super) async fn next_data(body: &mut Incoming) -> Result<Option<Bytes>> {
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| Error::invalid(format!("cannot read the request: {error}")))?;
        if let Some(data) = frame.into_data().ok().filter(|data| !data.is_empty()) {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

pub(super) fn parse<T: DeserializeOwned>(message: &[u8]) -> Result<T> {
    serde_json::from_slice(message)
        .map_err(|error| Error::invalid(format!("invalid or unsupported message: {error}")))
}

/// Decodes base64 as Protobuf's JSON allows it: in either alphabet, with or without padding.
pub(super) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let config =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let standard = GeneralPurpose::new(&alphabet::STANDARD, config).decode(text);
    standard.or_else(|_| GeneralPurpose::new(&alphabet::URL_SAFE, config).decode(text)).ok()
}

pub(super) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>> {
    let text = headers.get(name).map(HeaderValue::to_str).transpose();
    text.map_err(|_| Error::invalid(format!("the header `{name}` is not printable ASCII")))
}

/// Returns the content type without its parameters.
pub(super) fn media_type(headers: &HeaderMap) -> Result<&str> {
    let text = header(headers, CONTENT_TYPE.as_str())?.unwrap_or_default();
    Ok(text.split(';').next().unwrap_or_default().trim())
}

/// Returns the number in a header. Zero counts as absent.
fn number(headers: &HeaderMap, name: &str) -> Result<Option<u64>> {
    match header(headers, name)?.map(str::parse) {
        None | Some(Ok(0)) => Ok(None),
        Some(Ok(number @ ..=NUMBER_MAX)) => Ok(Some(number)),
        Some(_) => {
            Err(Error::invalid(format!("the header `{name}` must be a number up to {NUMBER_MAX}")))
        }
    }
}

/// Returns the user that basic authentication selects. It is no credential.
fn user(headers: &HeaderMap) -> Result<String> {
    let Some(text) = header(headers, AUTHORIZATION.as_str())? else { return Ok(String::new()) };
    let basic = text.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"));
    let pair = basic.and_then(|(_, pair)| String::from_utf8(decode_base64(pair)?).ok());
    let user = pair.and_then(|pair| Some(pair.split_once(':')?.0.to_owned()));
    user.ok_or_else(|| Error::invalid("`Authorization` must be `Basic`, and base64 of `USER:`"))
}

pub(super) fn empty(status: StatusCode) -> Response {
    whole(status, Bytes::new())
}

pub(super) fn json(status: StatusCode, value: &Value) -> Response {
    let mut response = whole(status, value.to_string().into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(UNARY));
    response
}

fn whole(status: StatusCode, body: Bytes) -> Response {
    let mut response =
        Response::new(Full::new(body).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response
}

/// Returns a successful response. An error among the pieces breaks the connection.
pub(super) fn streamed(content_type: &'static str, pieces: Pieces) -> Response {
    let frames = pieces.map(|piece| piece.map(Frame::data));
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
    use proptest::prelude::*;

    use super::*;

    fn options(name: &'static str, value: &[u8]) -> Option<Result<Options>> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
        headers.insert(name, HeaderValue::from_bytes(value).ok()?);
        Some(Options::parse(&headers, false))
    }

    proptest! {
        #[test]
        fn a_timeout_is_a_bounded_number_or_refused(text in "[0-9]{0,25}|[ -~é]{0,6}") {
            let parsed = options("connect-timeout-ms", text.as_bytes()).unwrap();
            let expected = text.parse::<u64>().ok().filter(|number| *number <= NUMBER_MAX);
            let has_deadline = parsed.ok().map(|options| options.deadline.is_some());
            prop_assert_eq!(has_deadline, expected.map(|number| number > 0));
        }

        #[test]
        fn basic_authentication_names_the_user(name in "[^:]{0,12}") {
            let value = format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:")));
            prop_assert_eq!(options("authorization", value.as_bytes()).unwrap().unwrap().user, name);
        }

        #[test]
        fn both_alphabets_decode(bytes: Vec<u8>) {
            for text in [BASE64_STANDARD.encode(&bytes), BASE64_URL_SAFE_NO_PAD.encode(&bytes)] {
                prop_assert_eq!(decode_base64(&text), Some(bytes.clone()));
            }
        }
    }

    #[test]
    fn other_codecs_and_credentials_are_refused() {
        for (name, value, status) in [
            ("content-type", "application/proto", 415),
            ("content-encoding", "gzip", 501),
            ("authorization", "Bearer cm9vdDo=", 400),
        ] {
            assert_eq!(options(name, value.as_bytes()).unwrap().unwrap_err().status(), status);
        }
    }
}
