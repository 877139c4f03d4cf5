//! Sends a file, or a range of it.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use http::StatusCode;

use super::socket::{Socket, cannot};
use crate::envd::envelope::CHUNK;
use crate::envd::error::{Error, Result};
use crate::envd::job::{Download, Head, Places};

pub(super) fn send(places: &Places, request: &Download, mut socket: Socket<'_>) -> Result<()> {
    let path = places.resolve(&request.path)?;
    let failed = |error| cannot("read", &path, &error);

    // Opening a FIFO would block.
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let mut file = File::options().read(true).custom_flags(flags).open(&path).map_err(failed)?;
    let size = regular(&path, &file.metadata().map_err(failed)?)?;

    let mut head = Head::default();
    let mut first = Vec::new();
    if let Some(range) = request.range {
        let Some((from, to)) = within(range, size) else {
            let message = format!("the range is outside the file's {size} bytes");
            return Err(Error::new(StatusCode::RANGE_NOT_SATISFIABLE, message));
        };
        file.seek(SeekFrom::Start(from)).map_err(failed)?;
        head = Head { length: Some(to - from + 1), range: Some((from, to, size)) };
    } else {
        // The size of a file in /proc or /sys is not its length, so read the first chunk to find
        // out. The length stays unknown if that contradicts the size, or if the content is compressed.
        let len = (&file).take(CHUNK as u64).read_to_end(&mut first).map_err(failed)?;
        let length = if len < CHUNK { len as u64 } else { size };
        if length >= len as u64 && !request.gzip {
            head.length = Some(length);
        }
    }

    let content = first.as_slice().chain(file).take(head.length.unwrap_or(u64::MAX));
    let mut content = BufReader::with_capacity(CHUNK, content);
    socket.send(&serde_json::to_vec(&head).map_err(|error| failed(error.into()))?)?;

    if request.gzip {
        let mut encoder = GzEncoder::new(socket, Compression::fast());
        return io::copy(&mut content, &mut encoder)
            .and_then(|_| encoder.try_finish())
            .map_err(failed);
    }
    let sent = io::copy(&mut content, &mut socket).map_err(failed)?;
    match head.length {
        Some(length) if sent < length => Err(Error::internal("the file shrank while it was read")),
        _ => Ok(()),
    }
}

/// Returns the size of a regular file, and refuses any other.
pub(super) fn regular(path: &Path, metadata: &std::fs::Metadata) -> Result<u64> {
    let kind = match metadata.file_type() {
        kind if kind.is_file() => return Ok(metadata.len()),
        kind if kind.is_dir() => "a directory",
        _ => "not a regular file",
    };
    Err(Error::invalid(format!("the path `{}` is {kind}", path.display())))
}

/// Returns the first and the last offset of an HTTP byte range.
fn within(range: (Option<u64>, Option<u64>), size: u64) -> Option<(u64, u64)> {
    let last = size.checked_sub(1)?;
    let (from, to) = match range {
        (Some(from), to) => (from, to.map_or(last, |to| to.min(last))),
        (None, suffix) => (size.saturating_sub(suffix?), last),
    };
    (from <= to).then_some((from, to))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_range_selects_the_bytes_that_exist(
            from in proptest::option::of(0..12u64),
            to in proptest::option::of(0..12u64),
            size in 0..10u64,
        ) {
            let selected = |offset: &u64| match (from, to) {
                (Some(from), to) => (from..=to.unwrap_or(u64::MAX)).contains(offset),
                (None, suffix) => size - offset <= suffix.unwrap_or(0),
            };
            let offsets: Vec<u64> = (0..size).filter(selected).collect();
            prop_assert_eq!(within((from, to), size), offsets.first().copied().zip(offsets.last().copied()));
        }
    }
}
