//! Relays a UDP flow between a guest and its upstream, until the guest ends it, the upstream
//! refuses, or it is idle for [`IDLE_TIMEOUT`].

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::DATAGRAM_MAX;
use towline_streams::{FrameReader, FrameWriter};

use super::{error_frame, socket_refusal};
use crate::access::meter::Meter;
use crate::gates::Pass;

/// Idle time after which a flow is closed, as in a NAT.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Confirms the flow to the guest, then relays datagrams.
pub(super) async fn relay<R, W>(
    socket: &UdpSocket,
    pass: &Pass,
    meter: &Meter,
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    if super::send_opened(&mut writer).await.is_err() {
        return;
    }

    let mut buffer = vec![0; DATAGRAM_MAX];
    let mut deadline = Instant::now() + IDLE_TIMEOUT;
    while !meter.is_exhausted() {
        let passed = tokio::select! {
            frame = reader.next() => match frame {
                Ok(Some(frame)) if is_datagram(&frame) && pass.holds() => {
                    socket.send(&frame.body).await
                }
                // The guest closed the flow, violated the protocol or lost its pass.
                Ok(_) | Err(_) => break,
            },
            received = socket.recv(&mut buffer) => match received {
                Ok(len) => {
                    let frame = Frame::raw(FrameKind::EgressDatagram, buffer[..len].to_vec());
                    if writer.send(&frame).await.is_err() {
                        return;
                    }
                    Ok(len)
                }
                Err(error) => Err(error),
            },
            () = sleep_until(deadline) => break,
        };

        match passed {
            Ok(len) => {
                meter.add(len);
                deadline = Instant::now() + IDLE_TIMEOUT;
            }
            // A datagram that exceeds the path MTU is dropped, as on any network.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
            Err(error) => {
                let _ = writer.send(&error_frame(&socket_refusal(&error))).await;
                break;
            }
        }
    }
    let _ = writer.finish().await;
}

fn is_datagram(frame: &Frame) -> bool {
    frame.is(FrameKind::EgressDatagram) && frame.body.len() <= DATAGRAM_MAX
}
