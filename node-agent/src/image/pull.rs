//! Serves an image pull from a registry: one ImagePullOpen, answered by progress and finally
//! IMPORTED or an ERROR.
//!
//! The client's credentials live only as long as the stream and are never stored. A disconnect
//! cancels the pull; the next pull reuses the data already downloaded.

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use towline_images::referrers::Signed;
use towline_images::registry::{Credentials, PullError, PullRequest, Puller, RetryPolicy};
use towline_images::{Digest, ImageError, Progress};
use towline_link::stream::{LinkSend, LinkStream};
use towline_proto::frame::FrameKind;
use towline_proto::v1::{ImageImportProgress, ImagePullOpen, RegistryCredentials, StreamErrorCode};
use towline_streams::FrameWriter;

use crate::error::chain;
use crate::gates::Refused;
use crate::image::Images;
use crate::image::access::ImageAccess;
use crate::image::import;
use crate::streams;

/// Maximum concurrent pulls across all clients; further ones wait.
const PULLS_MAX: usize = 8;

/// The image pull service.
#[derive(Debug)]
pub(crate) struct Pulls {
    puller: Puller,
    slots: Semaphore,
}

impl Pulls {
    /// Creates the service. `turns` is shared with imports, because building layer disks uses all
    /// CPUs.
    pub(crate) fn new(images: &Images, turns: Arc<Semaphore>) -> Pulls {
        let store = images.store().clone();
        let private = images.private_registries().clone();
        let puller = Puller { store, turns, private, pace: RetryPolicy::default() };
        Pulls { puller, slots: Semaphore::new(PULLS_MAX) }
    }

    /// Downloads an image and its attestations without keeping them, and returns its digest and the
    /// attestations.
    pub(crate) async fn inspect(
        &self,
        open: ImagePullOpen,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<(Digest, Vec<Signed>), Refused> {
        let inspected = self.puller.inspect(request(open)?, progress).await;
        inspected.map_err(|error| Refused::new(code(&error), chain(&error)))
    }

    /// Serves one pull.
    pub(crate) async fn serve(
        &self,
        open: ImagePullOpen,
        access: &ImageAccess,
        stream: LinkStream,
    ) {
        let LinkStream { mut reader, mut writer } = stream;
        let reference = open.reference.clone();
        let request = match request(open) {
            Ok(request) => request,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };

        let (progress, mut updates) = watch::channel(None);
        let store = &self.puller.store.leased();
        let pull = async move {
            let waiting = Progress { stage: "waiting for other pulls".into(), done: 0, total: 0 };
            progress.send_replace(Some(waiting));
            let _permit = self.slots.acquire().await;
            let puller = Puller { store: access.store(store), ..self.puller.clone() };
            puller.pull_with_referrers(request, &progress).await
        };

        // Reporting ends when the pull drops the progress sender, so no frame is cut short.
        let work = async { tokio::join!(pull, report(&mut updates, &mut writer)) };
        let result = tokio::select! {
            (result, ()) = work => result,
            // The client sends nothing after OPEN, so any read result means that it left.
            _ = reader.next() => {
                tracing::info!(reference, "image pull cancelled: the client disconnected");
                return;
            }
        };

        let stream = LinkStream { reader, writer };
        match result {
            Ok((imported, referrers)) => {
                tracing::info!(reference, digest = %imported.digest, "image pulled");
                let pulled = (&imported, referrers.map_err(|error| chain(&error)));
                import::answer(
                    stream,
                    pulled,
                    towline_proto::v1::ImageSource::Pulled,
                    store,
                    access,
                )
                .await;
            }
            Err(error) => {
                let mut stream = stream;
                let reason = chain(&error);
                tracing::info!(reference, reason, "image pull failed");
                streams::refuse(&mut stream.writer, &Refused::new(code(&error), reason)).await;
            }
        }
    }
}

fn request(open: ImagePullOpen) -> Result<PullRequest, Refused> {
    let credentials = open.credentials.map(validate).transpose()?.flatten();
    Ok(PullRequest { reference: open.reference, credentials, insecure: open.insecure })
}

/// Sends each progress update, until the sender is dropped or a write fails.
pub(crate) async fn report(
    updates: &mut watch::Receiver<Option<Progress>>,
    writer: &mut FrameWriter<LinkSend>,
) {
    while updates.changed().await.is_ok() {
        let step = updates.borrow_and_update().clone();
        if let Some(Progress { stage, done, total }) = step {
            let message = ImageImportProgress { stage, done, total };
            if writer.send_message(FrameKind::ImportProgress, &message).await.is_err() {
                return;
            }
        }
    }
}

/// Maximum bytes per credential field. Tokens of cloud registries have a few thousand.
const SECRET_MAX: usize = 64 << 10;

/// Validates a client's registry credentials.
pub(crate) fn validate(sent: RegistryCredentials) -> Result<Option<Credentials>, Refused> {
    let RegistryCredentials { username, password, identity_token } = sent;
    if [&username, &password, &identity_token].iter().any(|part| part.len() > SECRET_MAX) {
        let why = format!("registry credentials exceed {} KiB", SECRET_MAX >> 10);
        return Err(Refused::new(StreamErrorCode::Limit, why));
    }

    if !identity_token.is_empty() {
        return Ok(Some(Credentials::Identity(identity_token)));
    }
    if username.contains(':') {
        let why = "a registry user name cannot contain a colon";
        return Err(Refused::new(StreamErrorCode::Invalid, why));
    }
    if username.is_empty() && password.is_empty() {
        return Ok(None);
    }
    Ok(Some(Credentials::Basic { username, password }))
}

/// Returns the stream error code for a registry error.
pub(crate) fn code(error: &PullError) -> StreamErrorCode {
    match error {
        PullError::Blocked { .. } => StreamErrorCode::Blocked,
        PullError::Unreachable { .. }
        | PullError::Certificate { .. }
        | PullError::Cut { .. }
        | PullError::Status { .. }
        | PullError::TooMany { .. } => StreamErrorCode::Unreachable,
        PullError::UnknownHost { .. } => StreamErrorCode::NameNotFound,
        PullError::Slow { .. } | PullError::Waited { .. } => StreamErrorCode::TimedOut,
        PullError::Unauthorized { .. } => StreamErrorCode::Unauthorized,
        PullError::NotFound { .. } => StreamErrorCode::NotFound,
        PullError::BadReference { .. }
        | PullError::Protocol { .. }
        | PullError::WrongDigest { .. } => StreamErrorCode::Invalid,
        PullError::NoRoots | PullError::Interrupted => StreamErrorCode::Internal,
        PullError::Image(error) => image_code(error),
    }
}

/// Returns the stream error code for an image error.
pub(crate) fn image_code(error: &ImageError) -> StreamErrorCode {
    match error {
        ImageError::NoSpace { .. } => StreamErrorCode::NoSpace,
        ImageError::Limit { .. } => StreamErrorCode::Limit,
        // On `NotFound` the caller may try another node.
        ImageError::Unknown(_) | ImageError::LostBlob { .. } => StreamErrorCode::NotFound,
        ImageError::DamagedBlob { .. }
        | ImageError::Io { .. }
        | ImageError::Imager { .. }
        | ImageError::NoImager(_) => StreamErrorCode::Internal,
        _ => StreamErrorCode::Invalid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_validated_and_optional() {
        let sent = |username: &str, password: &str, identity_token: &str| RegistryCredentials {
            username: username.into(),
            password: password.into(),
            identity_token: identity_token.into(),
        };
        assert_eq!(validate(sent("", "", "")).unwrap(), None);
        assert_eq!(validate(sent("a", "b", "t")).unwrap(), Some(Credentials::Identity("t".into())));
        assert!(matches!(validate(sent("a", "b", "")), Ok(Some(Credentials::Basic { .. }))));
        assert_eq!(validate(sent("a:b", "c", "")).unwrap_err().code, StreamErrorCode::Invalid);
        let long = "x".repeat(SECRET_MAX + 1);
        assert_eq!(validate(sent("a", &long, "")).unwrap_err().code, StreamErrorCode::Limit);
    }
}
