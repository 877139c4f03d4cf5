//! The ways in which an admitted stream is served without a guest, or passed on.

use crate::access::Accesses;
use crate::checkpoint::Checkpoints;
use crate::feed::{self, Feeds};
use crate::gates::{Gates, Refused};
use crate::guest::{Guests, log};
use crate::image::access::ImageAccess;
use crate::image::attestations::Attestations;
use crate::image::peers::Peers;
use crate::image::pull::Pulls;
use crate::image::push::Pushes;
use crate::image::save::{self, Saves};
use crate::image::{Images, export, import};
use crate::store::Store;
use crate::streams;
use crate::tunnel::chunks::{Access, Chunks};
use bytes::BytesMut;
use stalled::Stalled;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use towline_images::Collected;
use towline_link::endpoint::{CLOSE_REFUSED, LinkConnection, LinkServer};
use towline_link::stream::{LinkStream, Priority};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::sleep;
use towline_proto::v1::image_ref::Source;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{ImagesCollected, LayerOpen, NodeRegistered, StreamErrorCode, StreamOpen};
use towline_rpc::identity::Role;
use towline_rpc::revoked::{self, Revoked};
use towline_rpc::ticket::{
    CheckedTicket, TicketContext, TicketTarget, TicketVerifier, keep_digest,
};
use towline_streams::{FrameReader, FrameWriter, splice};
use towline_system::time::unix_time;
use towline_telemetry::trace::{self, Span};
use traffic::Traffic;

/// Answers a stream with the one frame that a blocking function reads.
pub(super) async fn answer_from_disk(
    mut stream: LinkStream,
    read: impl FnOnce() -> Result<Frame, Refused> + Send + 'static,
) {
    match crate::crashes::spawn_blocking(read).await {
        Ok(Ok(frame)) => {
            if stream.writer.send(&frame).await.is_ok() {
                let _ = stream.writer.finish().await;
            }
        }
        Ok(Err(refused)) => streams::refuse(&mut stream.writer, &refused).await,
        Err(_) => {}
    }
}

/// Relays a client's stream, of which `rest` was already read, through the chunk store if there is
/// one.
pub(super) async fn relay(
    (from_client, rest, to_client): (impl AsyncRead + Unpin, BytesMut, impl AsyncWrite + Unpin),
    (from_peer, mut to_peer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    chunks: Option<Access>,
) -> std::io::Result<()> {
    if let Some(chunks) = chunks {
        let from_client = FrameReader::with_buffer(from_client, rest);
        let to_client = FrameWriter::new(to_client);
        let to_peer = FrameWriter::new(to_peer);
        let carry = chunks.carry(from_client, to_client, FrameReader::new(from_peer), to_peer);
        return carry.await;
    }
    to_peer.write_all(&rest).await?;
    to_peer.flush().await?;
    splice(from_client, to_client, from_peer, to_peer).await.map(|_| ())
}
