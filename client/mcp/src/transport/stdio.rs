//! One JSON-RPC message per line of standard input and output.
//!
//! `rmcp`'s own transport ignores a line that is not JSON, and gives no reason for refusing a long
//! one. Here each gets an error that names the cause, and the session continues.

use std::sync::Arc;
use std::{fmt, io};

use rmcp::model::{ClientJsonRpcMessage, RequestId, ServerJsonRpcMessage};
use rmcp::service::ServerInitializeError;
use rmcp::transport::Transport;
use rmcp::transport::io::{StdioReader, StdioWriter, stdio_pipes};
use rmcp::{ErrorData, RoleServer, ServiceExt as _};
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::MESSAGE_MAX;
use crate::handler::Handler;

/// Bytes at the end of an oversized line that are searched for its id.
const END_MAX: usize = 256;

/// The error for a session that could not be established or that broke.
#[derive(Debug, thiserror::Error)]
#[error("the MCP session failed")]
pub struct TransportError(#[source] towline_sdk::BoxError);

/// Serves one client until it closes standard input or `stop` is cancelled.
pub async fn stdio(handler: Handler, stop: CancellationToken) -> Result<(), TransportError> {
    let _close = handler.closed.clone().drop_guard();
    let (input, output) = stdio_pipes();
    let (messages, received) = mpsc::channel(1);
    let lines = Lines { input: Arc::new(received.into()), output: Arc::new(output.into()) };
    let _reader = AbortOnDropHandle::new(tokio::spawn(read(input, messages, lines.clone())));

    loop {
        match handler.clone().serve_with_ct(lines.clone(), stop.child_token()).await {
            Ok(session) => {
                return session
                    .waiting()
                    .await
                    .map(drop)
                    .map_err(|error| TransportError(error.into()));
            }
            // A notification before the first request, or a refused handshake. The client may retry.
            Err(
                ServerInitializeError::ExpectedInitializeRequest(_)
                | ServerInitializeError::InitializeFailed(_),
            ) => {}
            Err(ServerInitializeError::ConnectionClosed(_) | ServerInitializeError::Cancelled) => {
                return Ok(());
            }
            Err(error) => return Err(TransportError(error.into())),
        }
    }
}

#[derive(Clone)]
struct Lines {
    input: Arc<Mutex<mpsc::Receiver<ClientJsonRpcMessage>>>,
    output: Arc<Mutex<StdioWriter>>,
}

impl Transport<RoleServer> for Lines {
    type Error = io::Error;

    fn send(
        &mut self,
        message: ServerJsonRpcMessage,
    ) -> impl Future<Output = io::Result<()>> + Send + 'static {
        let output = Arc::clone(&self.output);
        let line = serde_json::to_vec(&message);
        async move {
            let mut line = line?;
            line.push(b'\n');
            let mut output = output.lock().await;
            output.write_all(&line).await?;
            output.flush().await
        }
    }

    async fn receive(&mut self) -> Option<ClientJsonRpcMessage> {
        self.input.lock().await.recv().await
    }

    async fn close(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes on valid messages and answers the others, until the input ends.
async fn read(
    input: StdioReader,
    messages: mpsc::Sender<ClientJsonRpcMessage>,
    mut lines: Lines,
) -> io::Result<()> {
    let mut input = BufReader::with_capacity(64 << 10, input);
    while let Some(line) = next_line(&mut input).await? {
        match line {
            Line::Message(message) => messages.send(*message).await.unwrap_or_default(),
            Line::Refused(error, id) => lines.send(ServerJsonRpcMessage::error(error, id)).await?,
            Line::Ignored => {}
        }
    }
    Ok(())
}

#[derive(Debug)]
enum Line {
    Message(Box<ClientJsonRpcMessage>),
    Refused(ErrorData, Option<RequestId>),
    /// An empty line.
    Ignored,
}

async fn next_line(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Line>> {
    let mut line = Vec::new();
    if (&mut *input).take(MESSAGE_MAX as u64 + 1).read_until(b'\n', &mut line).await? == 0 {
        return Ok(None);
    }
    if line.len() <= MESSAGE_MAX || line.ends_with(b"\n") {
        return Ok(Some(parse(&line)));
    }

    // The line is too long. Skip the rest of it, and retain only its end, where the id may be.
    let id = leading_id(&line);
    while !line.ends_with(b"\n") {
        line.drain(..line.len().saturating_sub(END_MAX));
        if (&mut *input).take(MESSAGE_MAX as u64).read_until(b'\n', &mut line).await? == 0 {
            break;
        }
    }

    let text = format!("the message is over the limit of {} MiB", MESSAGE_MAX >> 20);
    let id = id.or_else(|| trailing_id(&line[line.len().saturating_sub(END_MAX)..]));
    Ok(Some(Line::Refused(ErrorData::invalid_request(text, None), id)))
}

fn parse(line: &[u8]) -> Line {
    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii();
    if line.is_empty() {
        return Line::Ignored;
    }
    let error = match serde_json::from_slice(line) {
        Ok(message) => return Line::Message(message),
        Err(error) if error.is_data() => {
            ErrorData::invalid_request("the line is not one JSON-RPC 2.0 message", None)
        }
        Err(error) => ErrorData::parse_error(format!("the line is not JSON: {error}"), None),
    };
    Line::Refused(error, leading_id(line))
}

/// Returns the id of a message that may be damaged or cut off after it.
fn leading_id(message: &[u8]) -> Option<RequestId> {
    struct Find<'a>(&'a mut Option<RequestId>);

    impl<'de> Visitor<'de> for Find<'_> {
        type Value = ();

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
            while let Some(key) = map.next_key::<String>()? {
                if key == "id" {
                    *self.0 = map.next_value()?;
                    break;
                }
                map.next_value::<IgnoredAny>()?;
            }
            Ok(())
        }
    }

    let mut id = None;
    let _ = serde_json::Deserializer::from_slice(message).deserialize_map(Find(&mut id));
    id
}

/// Returns the id if it is among the last members of a message, where the TypeScript SDK puts it.
fn trailing_id(end: &[u8]) -> Option<RequestId> {
    #[derive(Deserialize)]
    struct End {
        id: RequestId,
    }
    let members = &end[memchr::memmem::rfind(end, b"\"id\"")?..];
    serde_json::from_slice::<End>(&[&b"{"[..], members].concat()).ok().map(|end| end.id)
}

#[cfg(test)]
mod tests {
    use rmcp::model::ErrorCode;

    use super::*;

    #[tokio::test]
    async fn bad_lines_are_refused_with_their_id_and_the_next_one_is_read() {
        let huge = "x".repeat(2 * MESSAGE_MAX + 7);
        let parse = ErrorCode::PARSE_ERROR;
        let invalid = ErrorCode::INVALID_REQUEST;
        let cases = [
            ("{".to_owned(), parse, None),
            (r#"{"id":1,"method":"#.to_owned(), parse, Some(1)),
            (r#"{"id":2}"#.to_owned(), invalid, Some(2)),
            (format!(r#"{{"id":3,"params":"{huge}"}}"#), invalid, Some(3)),
            (format!(r#"{{"params":"{huge}","id":4}}"#), invalid, Some(4)),
            (format!(r#"{{"params":{{"text":"{huge}","id":5}}}}"#), invalid, None),
        ];
        for (line, code, id) in cases {
            let input = format!("{line}\n{}\r\n", r#"{"jsonrpc":"2.0","id":9,"method":"ping"}"#);
            let mut input = input.as_bytes();
            let Some(Line::Refused(error, found)) = next_line(&mut input).await.unwrap() else {
                panic!("accepted the line with id {id:?}");
            };
            assert_eq!((error.code, found), (code, id.map(RequestId::Number)));
            assert!(matches!(next_line(&mut input).await, Ok(Some(Line::Message(_)))));
            assert!(matches!(next_line(&mut input).await, Ok(None)));
        }
    }
}
