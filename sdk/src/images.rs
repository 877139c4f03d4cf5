//! Images: names, pull, push, import, export and saving a sandbox.
//!
//! The control plane stores the names; see [`Client::list_images`](crate::Client::list_images).
//!
//! Nodes run transfers. Dropping a transfer's future cancels it, and repeating one is safe: an
//! interrupted pull or push resumes with the blobs that are missing.

mod attestations;
pub mod config;
mod default;
pub mod export;
mod image_name;
pub mod import;
mod names;
pub mod scan;

use tokio::net::unix::OwnedReadHalf;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{self, stream_open::Kind};
use towline_streams::FrameReader;

use crate::transport::{Transport, receive};
use crate::{Progress, Result};

pub use attestations::{attest_image, read_attestation, verify_image, verify_remote_image};
pub use default::{DefaultImage, GENERAL_IMAGE};
pub use image_name::ImageName;

/// The result of saving a sandbox.
#[derive(Debug)]
pub enum SaveOutcome {
    /// The image is in the node's store.
    Saved(v1::Saved),
    /// No image was created, because it would have contained these secrets.
    Secrets(v1::SaveSecrets),
}

/// Pulls an image from a registry into a node's image store.
pub async fn pull(
    store: &impl Transport,
    open: v1::ImagePullOpen,
    progress: &impl Progress,
) -> Result<v1::ImageImported> {
    let mut stream = store.open_stream(Kind::ImagePull(open)).await?;
    Ok(result(&mut stream.reader, "pull", &[FrameKind::Imported], progress).await?.decode()?)
}

/// Pushes an image from a node's image store to a registry.
///
/// Fails with the stream error `NotFound` if this node does not have the image.
pub async fn push(
    store: &impl Transport,
    open: v1::ImagePushOpen,
    progress: &impl Progress,
) -> Result<v1::ImagePushed> {
    let mut stream = store.open_stream(Kind::ImagePush(open)).await?;
    Ok(result(&mut stream.reader, "push", &[FrameKind::Pushed], progress).await?.decode()?)
}

/// Saves a sandbox as an image in its node's store. The sandbox is left unchanged.
pub async fn save(
    sandbox: &impl Transport,
    open: v1::SaveOpen,
    progress: &impl Progress,
) -> Result<SaveOutcome> {
    let mut stream = sandbox.open_stream(Kind::Save(open)).await?;
    let kinds = [FrameKind::Saved, FrameKind::SaveSecrets];
    let frame = result(&mut stream.reader, "save", &kinds, progress).await?;
    if frame.is(FrameKind::Saved) {
        Ok(SaveOutcome::Saved(frame.decode()?))
    } else {
        Ok(SaveOutcome::Secrets(frame.decode()?))
    }
}

/// Reports progress until a frame of one of `kinds` arrives. Skips frames that a newer node adds.
async fn result(
    reader: &mut FrameReader<OwnedReadHalf>,
    operation: &str,
    kinds: &[FrameKind],
    progress: &impl Progress,
) -> Result<Frame> {
    loop {
        let frame = receive(reader, operation).await?;
        if frame.is(FrameKind::ImportProgress) {
            progress.image(&frame.decode()?);
        } else if kinds.iter().any(|&kind| frame.is(kind)) {
            return Ok(frame);
        }
    }
}
