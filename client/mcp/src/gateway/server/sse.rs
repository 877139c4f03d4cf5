//! The transport that preceded Streamable HTTP, which many hosted servers still use. The SDK has
//! dropped its client, so this one is built on the SDK's HTTP requests.
//!
//! A `GET` opens a stream of server-sent events. Its first event names the address to which the client
//! posts its messages, and the following ones carry all messages of the server.

use std::collections::HashMap;
use std::future::ready;
use std::sync::Arc;

use axum::http::{HeaderName, HeaderValue};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use rmcp::RoleClient;
use rmcp::model::{ClientJsonRpcMessage, ServerJsonRpcMessage};
use rmcp::transport::Transport;
use rmcp::transport::streamable_http_client::{
    StreamableHttpClient, StreamableHttpError, StreamableHttpPostResponse,
};
use tokio::sync::{OnceCell, mpsc};
use url::{Position, Url};

use crate::transport::MESSAGE_MAX;

/// Messages of the server. `None` ends the session.
type Messages = BoxStream<'static, Option<ServerJsonRpcMessage>>;
type Error<C> = StreamableHttpError<<C as StreamableHttpClient>::Error>;

/// A session with a server. It connects when the first message is sent.
pub(super) struct SseTransport<C> {
    sender: Arc<Sender<C>>,
    /// The streams that the sender has opened, and that are not in `streams` yet.
    new_streams: mpsc::UnboundedReceiver<Messages>,
    streams: SelectAll<Messages>,
}

struct Sender<C> {
    client: C,
    url: Url,
    headers: HashMap<HeaderName, HeaderValue>,
    /// The path and the query to which messages are posted.
    endpoint: OnceCell<Arc<str>>,
    streams: mpsc::UnboundedSender<Messages>,
}

impl<C> SseTransport<C> {
    pub(super) fn new(client: C, url: Url, headers: HashMap<HeaderName, HeaderValue>) -> Self {
        let (streams, new_streams) = mpsc::unbounded_channel();
        let sender = Sender { client, url, headers, endpoint: OnceCell::new(), streams };
        Self { sender: Arc::new(sender), new_streams, streams: SelectAll::new() }
    }
}

impl<C: StreamableHttpClient + Sync> Sender<C> {
    /// Opens the stream of events, and returns the endpoint that it names.
    async fn connect(&self) -> Result<Arc<str>, Error<C>> {
        let opening = self.client.get_stream_with_max_sse_event_size(
            request_target(&self.url),
            None,
            None,
            None,
            self.headers.clone(),
            MESSAGE_MAX,
        );
        let mut events = opening.await?;

        let address = loop {
            let event = events.next().await.ok_or(StreamableHttpError::UnexpectedEndOfStream)??;
            if event.event.as_deref() == Some("endpoint") {
                break event.data.unwrap_or_default();
            }
        };
        let endpoint = endpoint(&self.url, &address).ok_or_else(|| {
            StreamableHttpError::UnexpectedServerResponse("an endpoint on another host".into())
        })?;

        // Servers also send events that only keep the connection open.
        let messages = events.filter_map(|event| {
            ready(match event {
                Ok(event) if matches!(event.event.as_deref(), None | Some("message")) => {
                    serde_json::from_str(&event.data.unwrap_or_default()).ok().map(Some)
                }
                Ok(_) => None,
                Err(_) => Some(None),
            })
        });

        // The session cannot be resumed, so it ends with its stream.
        self.receive(messages.chain(stream::once(ready(None))).boxed());
        Ok(endpoint)
    }

    async fn post(&self, message: ClientJsonRpcMessage) -> Result<(), Error<C>> {
        let endpoint = Arc::clone(self.endpoint.get_or_try_init(|| self.connect()).await?);
        match self.client.post_message(endpoint, message, None, None, self.headers.clone()).await {
            // A server may refuse a message with an error in the response.
            Ok(StreamableHttpPostResponse::Json(answer, _)) => {
                self.receive(stream::once(ready(Some(answer))).boxed());
                Ok(())
            }
            // Any success means that the answer follows in the stream, whatever the response's body is.
            Ok(_) | Err(StreamableHttpError::UnexpectedContentType(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn receive(&self, messages: Messages) {
        // Without a receiver, the session is over and nobody waits for these messages.
        let _ = self.streams.send(messages);
    }
}

impl<C: StreamableHttpClient + Sync> Transport<RoleClient> for SseTransport<C> {
    type Error = Error<C>;

    fn send(
        &mut self,
        message: ClientJsonRpcMessage,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send + 'static {
        let sender = Arc::clone(&self.sender);
        async move { sender.post(message).await }
    }

    async fn receive(&mut self) -> Option<ServerJsonRpcMessage> {
        loop {
            tokio::select! {
                stream = self.new_streams.recv() => self.streams.push(stream?),
                Some(message) = self.streams.next() => return message,
            }
        }
    }

    fn close(&mut self) -> impl Future<Output = Result<(), Self::Error>> + Send {
        self.streams.clear();
        ready(Ok(()))
    }
}

fn request_target(url: &Url) -> Arc<str> {
    url[Position::BeforePath..Position::AfterQuery].into()
}

/// Resolves the address that a server has named. It must have the server's own origin, because every
/// request carries that server's credentials.
fn endpoint(server: &Url, address: &str) -> Option<Arc<str>> {
    let url = server.join(address.trim()).ok()?;
    if url.origin() == server.origin() { Some(request_target(&url)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_relative_to_the_stream_and_stays_on_its_host() {
        let server = Url::parse("https://a.example/v1/sse").unwrap();
        for address in ["message?id=1", "/v1/message?id=1", "https://a.example:443/v1/message?id=1"]
        {
            assert_eq!(endpoint(&server, address).as_deref(), Some("/v1/message?id=1"));
        }
        for address in ["//b.example/message", "http://a.example/message", "https://a.example:1/"] {
            assert_eq!(endpoint(&server, address), None);
        }
    }
}
