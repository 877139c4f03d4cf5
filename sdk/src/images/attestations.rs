//! Attaches, verifies and reads an image's attestations. A node does the work.

use towline_proto::frame::FrameKind;
use towline_proto::v1::{self, attestations_open::Action, stream_open::Kind};

use super::result;
use crate::transport::Transport;
use crate::{Progress, Result};

fn open(digest: &str, action: Action, remote: Option<v1::ImagePullOpen>) -> Kind {
    let digest = digest.to_owned();
    let action = Some(action);
    Kind::Attestations(v1::AttestationsOpen { digest, action, remote })
}

/// Signs an image with its project's key and attaches attestations. The image need not have a name
/// yet.
///
/// Fails with the stream error `NotFound` if this node does not have the image.
pub async fn attest_image(
    store: &impl Transport,
    digest: &str,
    attest: v1::AttestImage,
    progress: &impl Progress,
) -> Result<v1::Attested> {
    let mut stream = store.open_stream(open(digest, Action::Attest(attest), None)).await?;
    Ok(result(&mut stream.reader, "attestation", &[FrameKind::Attested], progress)
        .await?
        .decode()?)
}

/// Checks an image's content, and returns a verdict for each of its attestations.
///
/// Fails with the stream error `NotFound` if this node does not have the image.
pub async fn verify_image(
    store: &impl Transport,
    digest: &str,
    verify: v1::VerifyImage,
    progress: &impl Progress,
) -> Result<v1::ImageVerified> {
    verified(store, open(digest, Action::Verify(verify), None), progress).await
}

/// Like [`verify_image`], for an image in a registry. The node keeps nothing of it.
pub async fn verify_remote_image(
    store: &impl Transport,
    image: v1::ImagePullOpen,
    verify: v1::VerifyImage,
    progress: &impl Progress,
) -> Result<v1::ImageVerified> {
    verified(store, open("", Action::Verify(verify), Some(image)), progress).await
}

async fn verified(
    store: &impl Transport,
    open: Kind,
    progress: &impl Progress,
) -> Result<v1::ImageVerified> {
    let mut stream = store.open_stream(open).await?;
    let frame =
        result(&mut stream.reader, "verification", &[FrameKind::Verified], progress).await?;
    Ok(frame.decode()?)
}

/// Returns an image's predicate of this type as JSON, with the verdict on its signature, or `None`
/// if the image has no such attestation.
pub async fn read_attestation(
    store: &impl Transport,
    digest: &str,
    predicate_type: &str,
    progress: &impl Progress,
) -> Result<Option<(v1::CheckedAttestation, Vec<u8>)>> {
    let read = v1::ReadAttestation { predicate_type: predicate_type.to_owned() };
    let mut stream = store.open_stream(open(digest, Action::Read(read), None)).await?;
    let frame = result(&mut stream.reader, "attestation", &[FrameKind::Verified], progress).await?;
    let Some(checked) = frame.decode::<v1::ImageVerified>()?.attestations.pop() else {
        return Ok(None);
    };

    let mut predicate = Vec::new();
    loop {
        let frame =
            result(&mut stream.reader, "attestation", &[FrameKind::ExportData], progress).await?;
        if frame.body.is_empty() {
            return Ok(Some((checked, predicate)));
        }
        predicate.extend_from_slice(&frame.body);
    }
}
