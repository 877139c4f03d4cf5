//! UDP flows forwarded from the client to a port in the sandbox. Each has its own socket, so that
//! replies return on the right flow.
//!
//! Only the sandbox's loopback is reachable.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{EgressOpened, StreamErrorCode, UdpOpen};
use towline_streams::{FrameReader, FrameWriter, Loopback};

use crate::refusal::Refusal;

/// Maximum concurrent flows. Each has a buffer for one datagram.
const FLOWS_MAX: usize = 512;
/// Idle timeout of a flow. The client's is shorter, so that it never sends on an expired flow.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits the number of concurrent flows.
#[derive(Debug)]
pub struct Flows(Semaphore);

impl Default for Flows {
    fn default() -> Self {
        Self(Semaphore::new(FLOWS_MAX))
    }
}

/// Serves one UDP stream after its OPEN frame.
pub async fn serve<R, W>(
    flows: &Flows,
    open: UdpOpen,
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    if let Err(refusal) = carry(flows, open, &mut reader, &mut writer).await {
        // Best effort: the stream may already have failed.
        let _ = writer.send_message(FrameKind::Error, &refusal.to_message()).await;
    }
    let _ = writer.finish().await;
}

async fn carry<R, W>(
    flows: &Flows,
    open: UdpOpen,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> Result<(), Refusal>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let Some(port) = u16::try_from(open.port).ok().filter(|&port| port > 0) else {
        return Err(Refusal::invalid(format!("invalid port {}; expected 1 to 65535", open.port)));
    };
    let _slot = flows.0.try_acquire().map_err(|_| {
        let text = format!("the sandbox has {FLOWS_MAX} forwarded UDP flows already");
        Refusal::new(StreamErrorCode::Limit, text)
    })?;

    let mut local = Loopback::connect(port)
        .map_err(|error| Refusal::io(format!("cannot reach UDP port {port}"), &error))?;
    // A disconnected client is detected below.
    let _ = writer.send_message(FrameKind::EgressOpened, &EgressOpened {}).await;

    let mut deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        tokio::select! {
            frame = reader.next() => match frame {
                Ok(Some(frame)) if frame.is(FrameKind::EgressDatagram) => local.send(frame.body),
                Ok(Some(frame)) => {
                    let text = format!("unexpected frame kind {} on a UDP stream", frame.kind);
                    return Err(Refusal::invalid(text));
                }
                Ok(None) | Err(_) => return Ok(()),
            },
            datagram = local.receive() => {
                let frame = Frame::raw(FrameKind::EgressDatagram, datagram);
                if writer.send(&frame).await.is_err() {
                    return Ok(());
                }
            }
            () = sleep_until(deadline) => return Ok(()),
        }
        deadline = Instant::now() + IDLE_TIMEOUT;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use tokio::io::{DuplexStream, ReadHalf, WriteHalf, duplex, split};
    use tokio::net::UdpSocket;
    use tokio::task::JoinHandle;
    use tokio::time::timeout;
    use towline_proto::limits::DATAGRAM_MAX;
    use towline_proto::v1::StreamError;

    use super::*;

    type Laptop = (FrameReader<ReadHalf<DuplexStream>>, FrameWriter<WriteHalf<DuplexStream>>);

    /// Opens a flow to this port. Returns the client's end and the serving task.
    fn flow(flows: Flows, port: u32) -> (Laptop, JoinHandle<()>) {
        let (laptop, guest) = duplex(1 << 20);
        let (read, write) = split(guest);
        let reader = FrameReader::new(read);
        let writer = FrameWriter::new(write);
        let serving =
            tokio::spawn(async move { serve(&flows, UdpOpen { port }, reader, writer).await });
        let (read, write) = split(laptop);
        ((FrameReader::new(read), FrameWriter::new(write)), serving)
    }

    fn datagram(bytes: &[u8]) -> Frame {
        Frame::raw(FrameKind::EgressDatagram, bytes.to_vec())
    }

    /// Echoes every datagram.
    async fn echo(server: UdpSocket) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        while let Ok((len, from)) = server.recv_from(&mut buffer).await {
            server.send_to(&buffer[..len], from).await.unwrap();
        }
    }

    #[tokio::test]
    async fn datagrams_round_trip_on_both_loopbacks() {
        for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            let Ok(server) = UdpSocket::bind((ip, 0)).await else { continue };
            let port = server.local_addr().unwrap().port();
            tokio::spawn(echo(server));
            let ((mut reader, mut writer), _serving) = flow(Flows::default(), port.into());
            assert!(reader.next().await.unwrap().unwrap().is(FrameKind::EgressOpened));
            for body in [&b"one"[..], b"", &[7; 65_507], b"four"] {
                writer.send(&datagram(body)).await.unwrap();
                let back = reader.next().await.unwrap().unwrap();
                assert!(back == datagram(body), "{ip}: {} bytes came back", back.body.len());
            }
        }
    }

    #[tokio::test]
    async fn flow_survives_port_unreachable() {
        let port = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let ((mut reader, mut writer), mut serving) = flow(Flows::default(), port.into());
        assert!(reader.next().await.unwrap().unwrap().is(FrameKind::EgressOpened));
        for _ in 0..3 {
            writer.send(&datagram(b"nobody hears")).await.unwrap();
        }
        // Both loopbacks refuse them meanwhile.
        assert!(timeout(Duration::from_millis(100), &mut serving).await.is_err());
        tokio::spawn(echo(UdpSocket::bind(("127.0.0.1", port)).await.unwrap()));
        writer.send(&datagram(b"hello")).await.unwrap();
        // On a slow machine the first ones may have waited for the server.
        while reader.next().await.unwrap().unwrap() != datagram(b"hello") {}
    }

    #[tokio::test]
    async fn invalid_port_and_excess_flow_are_refused() {
        let full = Flows(Semaphore::new(0));
        for (flows, port, code) in [
            (Flows::default(), 0, StreamErrorCode::Invalid),
            (Flows::default(), 65_536, StreamErrorCode::Invalid),
            (full, 53, StreamErrorCode::Limit),
        ] {
            let ((mut reader, _writer), serving) = flow(flows, port);
            let frame = reader.next().await.unwrap().unwrap();
            assert!(frame.is(FrameKind::Error));
            assert_eq!(frame.decode::<StreamError>().unwrap().code(), code);
            serving.await.unwrap();
        }
    }
}
