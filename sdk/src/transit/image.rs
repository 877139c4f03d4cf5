//! Gives the destination of a move the exact image that the sandbox's disk was written over.

use std::time::Duration;

use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{self, NodeState, StreamErrorCode, stream_open::Kind};

use super::{disk, refusal};
use crate::images::ImageName;
use crate::transport::{OpenedStream, Transport as _, receive, receive_within};
use crate::{Client, Error, ErrorKind, Progress, Result, human};

/// Timeout between frames from the source's node, which may queue this export behind others.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Digits of a digest in the name of an image whose own name is taken.
const SHORT_DIGEST_LEN: usize = 12;

/// Returns a name of the sandbox's image in the destination, and copies the image if it has none.
/// `name` is kept unless it means another image there.
pub(super) async fn provide(
    from: &Client,
    to: &Client,
    sandbox: &v1::Sandbox,
    name: &str,
    progress: &impl Progress,
) -> Result<String> {
    let digest = match sandbox.observed.as_ref().filter(|it| !it.image_digest.is_empty()) {
        Some(observed) => observed.image_digest.clone(),
        // It has not run on its node yet.
        None => {
            let checkpoint = disk::take_checkpoint(from, sandbox, progress).await?;
            from.delete_checkpoint(&checkpoint).await?;
            checkpoint.image_digest
        }
    };

    // Use a name under which the destination already has this exact image.
    let images = to.list_images().await?;
    let exact = images.iter().find(|image| image.name == name);
    let named = exact.or(images.iter().find(|image| ImageName::resolves_to(name, &image.name)));
    let same = images.iter().find(|image| image.digest == digest);
    match (named, same) {
        (Some(named), _) if named.digest == digest => return Ok(name.to_owned()),
        (_, Some(_)) if name == digest => return Ok(digest),
        (_, Some(same)) => return Ok(same.name.clone()),
        _ => {}
    }

    // Otherwise copy it, without taking over a name that means another image there.
    let short: String =
        digest.trim_start_matches("sha256:").chars().take(SHORT_DIGEST_LEN).collect();
    let is_free = named.is_none() && name != digest;
    let name = if is_free { name.to_owned() } else { format!("moved:{short}") };
    let imported = copy(from, to, sandbox, (&name, &digest), progress).await?;
    if imported.digest != digest {
        return Err(Error::protocol("the source sent another image than the sandbox's"));
    }
    to.tag_image(&name, &imported).await?;
    Ok(name)
}

/// Copies the image from the first node that has it.
async fn copy(
    from: &Client,
    to: &Client,
    sandbox: &v1::Sandbox,
    (name, digest): (&str, &str),
    progress: &impl Progress,
) -> Result<v1::ImageImported> {
    let mut nodes = from.list_nodes().await?;
    // Try the sandbox's own node first, and then the other nodes that are ready.
    nodes.retain(|node| node.id == sandbox.node_id || node.state() == NodeState::Ready);
    nodes.sort_by_key(|node| node.id != sandbox.node_id);

    for node in nodes {
        let open = v1::ImageExportOpen {
            digest: digest.to_owned(),
            name: name.to_owned(),
            attestations: true,
            artifact: false,
        };
        let store = from.connect_image_store(Some(&node.id)).await?;
        let export = store.open_stream(Kind::ImageExport(open)).await?;

        let open = v1::ImageImportOpen { name: name.to_owned() };
        let import =
            to.connect_image_store(None).await?.open_stream(Kind::ImageImport(open)).await?;
        match relay(export, import, progress).await {
            Err(error) if error.kind() == ErrorKind::Stream(StreamErrorCode::NotFound) => {}
            imported => return imported,
        }
    }

    Err(refusal(format!(
        "the sandbox's image {} cannot be exported, because it no longer has a name: import or \
         pull it again in either cluster",
        human::printable(digest)
    )))
}

async fn relay(
    mut export: OpenedStream,
    import: OpenedStream,
    progress: &impl Progress,
) -> Result<v1::ImageImported> {
    let OpenedStream { mut reader, mut writer, .. } = import;
    let send = async {
        loop {
            let frame = receive_within(&mut export.reader, "export", IDLE_TIMEOUT).await?;
            if frame.is(FrameKind::ExportData) {
                let is_last = frame.body.is_empty();
                // If the import has broken, its reader has the better error.
                let sent = writer.send(&Frame::raw(FrameKind::ImportData, frame.body)).await;
                if is_last || sent.is_err() {
                    return Ok::<_, Error>(());
                }
            }
        }
    };

    let answer = async {
        loop {
            let frame = receive(&mut reader, "import").await?;
            if frame.is(FrameKind::ImportProgress) {
                progress.image(&frame.decode()?);
            } else if frame.is(FrameKind::Imported) {
                return Ok(frame.decode()?);
            }
        }
    };

    tokio::try_join!(send, answer).map(|((), imported)| imported)
}
