//! Relays a TCP connection between a guest and its upstream. Each direction runs to its own end.
//!
//! The server's bytes pass at once, so protocols in which it speaks first do not wait. The client's
//! first bytes decide whether the connection is spliced, proxied as HTTP or denied.
//!
//! A clean end is forwarded as a half-close. An error in either direction resets both sides, so a
//! truncated upload is never mistaken for a complete one. This sets it apart from
//! [`towline_streams::splice`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use towline_intercept::{Denial, Opening, Prefixed, classify};
use towline_policy::Inspect;
use towline_streams::{FrameReader, FrameWriter, copy_to_end};

use super::connection::{Connection, Dialled, Failure};
use super::forward::Forwarding;
use super::screen::{Grant, Handling};
use crate::streams;

/// The room for one read of the client's first bytes.
const READ_BYTES: usize = 4 << 10;
/// Time for which the client's first bytes are kept back while they may be the start of TLS or HTTP.
/// They pass afterwards, because no server acts on an incomplete ClientHello or request line.
const FRAGMENT_TIMEOUT: Duration = Duration::from_millis(200);
/// Time that a connection without a server waits for the client's first bytes.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);

/// An upstream connection that is reset if it is dropped while it holds the stream.
#[derive(Debug)]
struct Upstream(Option<TcpStream>);

impl Drop for Upstream {
    fn drop(&mut self) {
        if let Some(stream) = &self.0 {
            // With a linger time of zero, closing sends RST.
            let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
        }
    }
}

/// The guest's side of a connection that was confirmed to it.
struct Client<R, W> {
    from: R,
    to: W,
    /// The bytes read so far.
    first: BytesMut,
}

/// The reason why a splice did not run to its end.
#[derive(Debug)]
enum Interruption {
    /// The client's first bytes call for something else.
    Opened(Opening),
    Broken(io::Error),
}

impl From<io::Error> for Interruption {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

impl Connection {
    /// Serves a TCP connection to its end.
    pub(super) async fn serve_tcp<R, W>(
        self: &Arc<Self>,
        reader: FrameReader<R>,
        mut writer: FrameWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        let dialled = match self.admit().await {
            Err(denial) => Err(Failure::Denied(denial)),
            // The server of a host with `http` rules is dialled only for an allowed request.
            Ok(grant) if grant.inspect == Inspect::Required => Ok((grant, None)),
            Ok(grant) => self.dial(&grant).await.map(|dialled| (grant, Some(dialled))),
        };

        // Under a policy with rules, a denied connection is accepted anyway, so that an HTTP client
        // can be told the reason.
        let explains = {
            let rules = &self.egress.access.current().rules;
            !rules.is_unrestricted() && !rules.is_closed()
        };

        match dialled {
            Ok((grant, Some(Dialled::Forward(forwarding)))) => {
                let forward = async {
                    self.forward(grant, forwarding, Client::accept(reader, writer).await?).await
                };
                self.while_allowed(forward).await.unwrap_or(Ok(()))
            }
            Ok((grant, dialled)) => {
                let stream = match dialled {
                    Some(Dialled::Stream(stream)) => Some(stream),
                    Some(Dialled::Forward(_)) | None => None,
                };
                let upstream = Upstream(stream);
                let carry = async {
                    self.carry(grant, upstream, Client::accept(reader, writer).await?).await
                };
                self.while_allowed(carry).await.unwrap_or(Ok(()))
            }
            Err(Failure::Denied(denial)) if explains => {
                let mut client = Client::accept(reader, writer).await?;
                let opening = client.opening().await?;
                self.explain(client, &opening, denial).await;
                Ok(())
            }
            Err(failure) => {
                streams::refuse(&mut writer, &failure.into()).await;
                Ok(())
            }
        }
    }

    async fn carry<R, W>(
        self: &Arc<Self>,
        grant: Grant,
        mut upstream: Upstream,
        mut client: Client<R, W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        let mut sent_bytes = 0;
        let opening = match &mut upstream.0 {
            None => client.opening().await?,
            Some(stream) => match self.splice(stream, &mut client, &mut sent_bytes).await {
                Ok(()) => {
                    upstream.0 = None;
                    return Ok(());
                }
                Err(Interruption::Opened(opening)) => opening,
                Err(Interruption::Broken(error)) => return Err(error),
            },
        };

        match self.handle(&opening) {
            // The rules have changed since the connection was accepted, and the client must retry.
            Ok(Handling::Splice) => {}
            Ok(handling) => {
                // The proxy can reuse the server's connection only if nothing has been sent on it.
                let unused = if sent_bytes == 0 { upstream.0.take() } else { None };
                drop(upstream);
                self.proxy(client.into_stream(), handling, grant, unused.map(Dialled::Stream))
                    .await;
            }
            Err(denial) => {
                drop(upstream);
                self.record_denial(&denial);
                self.explain(client, &opening, denial).await;
            }
        }
        Ok(())
    }

    /// Carries a connection for which the node's proxy opens no tunnel, if it is plain HTTP.
    async fn forward<R, W>(
        self: &Arc<Self>,
        grant: Grant,
        forwarding: Forwarding,
        mut client: Client<R, W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        let opening = client.opening().await?;
        let denial = match self.handle(&opening) {
            Ok(_) if matches!(opening, Opening::Http1 | Opening::Http2) => {
                let unused = Some(Dialled::Forward(forwarding));
                self.proxy(client.into_stream(), Handling::Http, grant, unused).await;
                return Ok(());
            }
            Ok(_) => forwarding.denial(),
            Err(denial) => denial,
        };

        self.record_denial(&denial);
        self.explain(client, &opening, denial).await;
        Ok(())
    }

    /// Copies until both directions have ended. Counts in `sent_bytes` the client's first bytes that the
    /// server has received.
    async fn splice<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
        &self,
        stream: &mut TcpStream,
        client: &mut Client<R, W>,
        sent_bytes: &mut usize,
    ) -> Result<(), Interruption> {
        let access = &self.egress.access;
        let Client { from: from_guest, to: to_guest, first } = client;
        let (from, to) = stream.split();
        let mut to = self.pass.guard(access.egress.count(to));

        let up = async {
            let opening = loop {
                let opening = classify(first);
                if opening != Opening::NeedMore {
                    break opening;
                }

                // Wait briefly for the rest of the opening. If none comes, the client may be waiting
                // for the server, so forward what it has sent so far.
                let mut read = None;
                if *sent_bytes == 0
                    && !first.is_empty()
                    && !access.current().rules.is_unrestricted()
                {
                    read = timeout(FRAGMENT_TIMEOUT, read_more(from_guest, first)).await.ok();
                }
                let read = match read {
                    Some(read) => read,
                    None => {
                        to.write_all(&first[*sent_bytes..]).await?;
                        *sent_bytes = first.len();
                        read_more(from_guest, first).await
                    }
                };
                if read? == 0 {
                    break opening;
                }
            };

            if !first.is_empty() && self.handle(&opening) != Ok(Handling::Splice) {
                return Err(Interruption::Opened(opening));
            }
            self.record_placeholders(first);
            to.write_all(&std::mem::take(first)[*sent_bytes..]).await?;
            Ok::<_, Interruption>(copy_to_end(from_guest, to).await?)
        };

        let down = async {
            Ok::<_, Interruption>(copy_to_end(access.egress.count(from), to_guest).await?)
        };
        tokio::try_join!(up, down).map(drop)
    }

    /// Decides how to carry the connection, and keeps the result for later rules.
    fn handle(&self, opening: &Opening) -> Result<Handling, Denial> {
        let current = self.egress.access.current();
        let handling = self.egress.screen(&current).handle(&self.attempt, opening)?;
        self.history().handled = Some((opening.clone(), handling));
        Ok(handling)
    }

    /// Records the placeholders among the first bytes of a connection that is not proxied.
    fn record_placeholders(&self, first: &[u8]) {
        for name in self.egress.access.current().secrets.mentioned_in(first) {
            self.record_misplaced(name);
        }
    }

    /// Answers an HTTP client with a 403. Any other client's connection is reset.
    async fn explain<R, W>(&self, client: Client<R, W>, opening: &Opening, denial: Denial)
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        self.record_placeholders(&client.first);
        let handling = match opening {
            Opening::Http1 | Opening::Http2 => Handling::Http,
            Opening::Tls { .. } => Handling::Https,
            Opening::NeedMore | Opening::Other | Opening::Malformed => return,
        };
        self.refuse(client.into_stream(), handling, denial).await;
    }
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> Client<R, W> {
    /// Confirms the connection to the guest.
    async fn accept(reader: FrameReader<R>, mut writer: FrameWriter<W>) -> io::Result<Self> {
        super::send_opened(&mut writer).await?;
        let (from, first) = reader.into_parts();
        Ok(Self { from, to: writer.into_inner(), first })
    }

    /// Reads until the protocol is known. Returns `NeedMore` if the client ends or pauses before.
    async fn opening(&mut self) -> io::Result<Opening> {
        let read = async {
            loop {
                let opening = classify(&self.first);
                if opening != Opening::NeedMore
                    || read_more(&mut self.from, &mut self.first).await? == 0
                {
                    return Ok(opening);
                }
            }
        };
        timeout(OPENING_TIMEOUT, read).await.unwrap_or(Ok(Opening::NeedMore))
    }

    fn into_stream(self) -> Prefixed<tokio::io::Join<R, W>> {
        Prefixed::new(self.first, tokio::io::join(self.from, self.to))
    }
}

async fn read_more(from: &mut (impl AsyncRead + Unpin), into: &mut BytesMut) -> io::Result<usize> {
    into.reserve(READ_BYTES);
    from.read_buf(into).await
}
