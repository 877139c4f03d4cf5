//! Serves an image push to a registry: one ImagePushOpen, answered by progress and finally PUSHED
//! or an ERROR.
//!
//! The client's credentials live only as long as the stream and are never stored. A disconnect
//! cancels the push; the next push skips the blobs that the registry already has.

use tokio::sync::{Semaphore, watch};
use towline_images::Progress;
use towline_images::registry::{PushError, PushRequest, Pushed, Pusher, RetryPolicy};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{ImagePushOpen, ImagePushed, StreamErrorCode};

use crate::error::chain;
use crate::gates::Refused;
use crate::image::Images;
use crate::image::access::ImageAccess;
use crate::image::{attestations, pull};
use crate::streams;

/// Maximum concurrent pushes across all clients; further ones wait.
const PUSHES_MAX: usize = 8;

/// The image push service.
#[derive(Debug)]
pub(crate) struct Pushes {
    pusher: Pusher,
    slots: Semaphore,
}

impl Pushes {
    pub(crate) fn new(images: &Images) -> Pushes {
        let store = images.store().clone();
        let private = images.private_registries().clone();
        let pusher = Pusher { store, private, pace: RetryPolicy::default() };
        Pushes { pusher, slots: Semaphore::new(PUSHES_MAX) }
    }

    /// Serves one push.
    pub(crate) async fn serve(
        &self,
        open: ImagePushOpen,
        access: &ImageAccess,
        stream: LinkStream,
    ) {
        let LinkStream { mut reader, mut writer } = stream;
        let reference = open.reference.clone();
        let request = match validate(open) {
            Ok(request) => request,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };

        let listing = attestations::list(access, &self.pusher.store, request.digest);
        let referrers = match listing.await {
            Ok(referrers) => referrers,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };
        let attestations = u32::try_from(referrers.len()).unwrap_or(u32::MAX);

        let (progress, mut updates) = watch::channel(None);
        // Boxed because this future is far larger than those of other streams.
        let push = Box::pin(async move {
            let waiting = Progress { stage: "waiting for other pushes".into(), done: 0, total: 0 };
            progress.send_replace(Some(waiting));
            let _permit = self.slots.acquire().await;
            self.pusher.push_with_referrers(request, &referrers, &progress).await
        });

        // Reporting ends when the push drops the progress sender, so no frame is cut short.
        let work = async { tokio::join!(push, pull::report(&mut updates, &mut writer)) };
        let result = tokio::select! {
            (result, ()) = work => result,
            // The client sends nothing after OPEN, so any read result means that it left.
            _ = reader.next() => {
                tracing::info!(reference, "image push cancelled: the client disconnected");
                return;
            }
        };

        match result {
            Ok(pushed) => {
                tracing::info!(reference, digest = %pushed.digest, "image pushed");
                answer(LinkStream { reader, writer }, pushed, attestations).await;
            }
            Err(error) => {
                let reason = chain(&error);
                tracing::info!(reference, reason, "image push failed");
                streams::refuse(&mut writer, &Refused::new(code(&error), reason)).await;
            }
        }
    }
}

fn validate(open: ImagePushOpen) -> Result<PushRequest, Refused> {
    let ImagePushOpen { digest, reference, credentials, insecure, mount_from } = open;
    Ok(PushRequest {
        digest: attestations::digest(&digest)?,
        reference,
        credentials: credentials.map(pull::validate).transpose()?.flatten(),
        insecure,
        mount_from,
    })
}

async fn answer(mut stream: LinkStream, pushed: Pushed, attestations: u32) {
    let pushed = ImagePushed {
        digest: pushed.digest.to_string(),
        reference: pushed.reference,
        bytes_sent: pushed.bytes_sent,
        blobs_sent: pushed.blobs_sent,
        blobs_there: pushed.blobs_there,
        blobs_mounted: pushed.blobs_mounted,
        attestations,
    };
    let frame = Frame::message(FrameKind::Pushed, &pushed);
    if stream.writer.send(&frame).await.is_err() || stream.writer.finish().await.is_err() {
        streams::cancel(stream);
    }
}

fn code(error: &PushError) -> StreamErrorCode {
    match error {
        PushError::Registry(error) => pull::code(error),
        PushError::Attestations(error) => code(error),
        // Avoid `NotFound`, which would make the client try another node.
        PushError::NoRepository { .. } | PushError::Unauthorized { .. } => {
            StreamErrorCode::Unauthorized
        }
        PushError::OtherDigest { .. } | PushError::NamedByDigest { .. } => StreamErrorCode::Invalid,
    }
}
