//! The differences between a sandbox's root file system and its image.

use std::time::Duration;

use towline_proto::frame::FrameKind;
use towline_proto::v1::{DiffDone, DiffOpen, DiffPart, stream_open::Kind};

use crate::transport::{Transport, receive_within, unexpected};
use crate::{Error, Result};

/// The guest reports every second, but may first have to fetch a file of a local image.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// Passes each batch of changes to `on_part`, and returns the totals.
pub async fn diff<E: From<Error>>(
    transport: &impl Transport,
    mut on_part: impl FnMut(DiffPart) -> Result<(), E>,
) -> Result<DiffDone, E> {
    let mut stream = transport.open_stream(Kind::Diff(DiffOpen {})).await?;
    loop {
        let frame = receive_within(&mut stream.reader, "diff", STALL_TIMEOUT).await?;
        if frame.is(FrameKind::DiffPart) {
            on_part(frame.decode().map_err(Error::from)?)?;
        } else if frame.is(FrameKind::DiffDone) {
            return Ok(frame.decode().map_err(Error::from)?);
        } else {
            return Err(unexpected(&frame, "diff").into());
        }
    }
}
