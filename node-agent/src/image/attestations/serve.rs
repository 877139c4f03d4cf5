//! Serves the streams that attach, verify and read an image's attestations.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, watch};
use towline_attest::TrustedKey;
use towline_images::{Digest, ImageError, Progress, export};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::attestations_open::Action;
use towline_proto::v1::{AttestationsOpen, ImageVerified, StreamErrorCode};

use super::attest::Attest;
use super::{Recorded, blocking, digest, read, verify};
use crate::gates::Refused;
use crate::image::Images;
use crate::image::access::ImageAccess;
use crate::image::pull::{self, Pulls};
use crate::streams;

/// Maximum concurrent requests; further ones wait. Each holds its attestations in memory.
const REQUESTS_MAX: usize = 4;
/// Size of a predicate's frames, in bytes.
const PIECE: usize = 256 << 10;

type Reports = watch::Sender<Option<Progress>>;

/// The attestation service.
#[derive(Debug)]
pub(crate) struct Attestations {
    images: Arc<Images>,
    slots: Semaphore,
}

impl Attestations {
    pub(crate) fn new(images: Arc<Images>) -> Self {
        Self { images, slots: Semaphore::new(REQUESTS_MAX) }
    }

    /// Serves one request.
    pub(crate) async fn serve(
        &self,
        open: AttestationsOpen,
        access: &ImageAccess,
        pulls: &Pulls,
        stream: LinkStream,
    ) {
        let LinkStream { mut reader, mut writer } = stream;
        let (progress, mut updates) = watch::channel(None);
        let answer = Box::pin(async move {
            set_stage(&progress, "waiting for the node");
            let _permit = self.slots.acquire().await;
            match (open.action, open.remote) {
                (Some(Action::Verify(request)), Some(remote)) => {
                    let keys = verify::given(&request.keys)?;
                    let (image, signed) = pulls.inspect(remote, &progress).await?;
                    let verified = blocking(self.images.store(), move |_| {
                        Ok(verify::all(image, &signed, &keys))
                    })
                    .await?;
                    Ok(vec![Frame::message(FrameKind::Verified, &verified)])
                }
                (Some(action), None) => {
                    let image = digest(&open.digest)?;
                    self.stored(image, action, access, &progress).await
                }
                _ => {
                    let why = "this node agent does not know the request; is it older than `tow`?";
                    Err(Refused::new(StreamErrorCode::Unsupported, why))
                }
            }
        });

        // Reporting ends when the work drops the progress sender, so no frame is cut short.
        let work = async { tokio::join!(answer, pull::report(&mut updates, &mut writer)) };
        let frames = tokio::select! {
            (frames, ()) = work => frames,
            // The client sends nothing after OPEN, so any read result means that it left.
            _ = reader.next() => return,
        };

        match frames {
            Ok(frames) => {
                for frame in &frames {
                    if writer.send(frame).await.is_err() {
                        return;
                    }
                }
                let _ = writer.finish().await;
            }
            Err(refused) => {
                tracing::info!(reason = refused.message, "a request for attestations failed");
                streams::refuse(&mut writer, &refused).await;
            }
        }
    }

    /// Acts on an image of the cluster. The control plane refuses one that the caller may not use.
    async fn stored(
        &self,
        image: Digest,
        action: Action,
        access: &ImageAccess,
        progress: &Reports,
    ) -> Result<Vec<Frame>, Refused> {
        let store = self.images.store();
        let recorded = Recorded::of(access, image).await?;
        let own = verify::trusted(&recorded.keys);
        if !matches!(action, Action::Read(_)) && !store.has_image(&image) {
            let why = ImageError::Unknown(image).to_string();
            return Err(Refused::new(StreamErrorCode::NotFound, why));
        }

        match action {
            Action::Attest(request) => {
                let images = &self.images;
                let attest =
                    Attest { images, access, image, on_stage: &|stage| set_stage(progress, stage) };
                let attested = attest.run(request, recorded).await?;
                tracing::info!(%image, user = access.actor.name, key = attested.key_id, "image attested");
                Ok(vec![Frame::message(FrameKind::Attested, &attested)])
            }
            Action::Verify(request) => {
                let keys: Vec<TrustedKey> =
                    if request.keys.is_empty() { own } else { verify::given(&request.keys)? };
                let listed = recorded.referrers(access, store, image).await?;
                let progress = progress.clone();
                let verified = blocking(store, move |store| {
                    // An export checks every blob against its digest.
                    export(store, &image, "", io::sink(), &mut |step: Progress| {
                        progress.send_replace(Some(Progress { stage: "reading".into(), ..step }));
                    })?;
                    Ok(verify::all(image, &read(store, &listed)?, &keys))
                });
                Ok(vec![Frame::message(FrameKind::Verified, &verified.await?)])
            }
            Action::Read(request) => {
                let listed = recorded.referrers(access, store, image).await?;
                let best = blocking(store, move |store| {
                    let signed = read(store, &listed)?;
                    let best = verify::best(image, &signed, &own, &request.predicate_type);
                    Ok(best.map(|(checked, bundle)| (checked, bundle.predicate().to_string())))
                });
                let (checked, json) = best.await?.unzip();
                let attestations = checked.into_iter().collect();
                let verified = ImageVerified { digest: image.to_string(), attestations };

                // The predicate follows in pieces, of which an empty one is the last.
                let json = json.unwrap_or_default();
                let pieces = json.as_bytes().chunks(PIECE).map(Bytes::copy_from_slice);
                let pieces = pieces.chain([Bytes::new()]);
                let mut frames = vec![Frame::message(FrameKind::Verified, &verified)];
                frames.extend(pieces.map(|piece| Frame::raw(FrameKind::ExportData, piece)));
                Ok(frames)
            }
        }
    }
}

fn set_stage(progress: &Reports, stage: &str) {
    progress.send_replace(Some(Progress { stage: stage.to_owned(), done: 0, total: 0 }));
}
