//! The messages of an incremental copy, on a pair of blocking byte streams.

use std::io::{self, Read, Write};

use prost::Message as _;
use towline_proto::limits::FRAME_BODY_MAX;
use towline_proto::v1::copy_step::Step;
use towline_proto::v1::{self, CopyStep};

use crate::copy::CopyError;
use crate::entry::{Entry, Kind};
use crate::path::TreePath;

/// The connection to the other end of a copy.
pub struct Channel<'a> {
    input: &'a mut dyn Read,
    output: &'a mut dyn Write,
}

impl std::fmt::Debug for Channel<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Channel")
    }
}

impl<'a> Channel<'a> {
    /// Creates a channel. Both streams should be buffered, because most messages are small.
    pub fn new(input: &'a mut dyn Read, output: &'a mut dyn Write) -> Self {
        Self { input, output }
    }

    /// Queues a message.
    pub(super) fn send(&mut self, step: Step) -> Result<(), CopyError> {
        let body = CopyStep { step: Some(step) }.encode_to_vec();
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);

        self.output.write_all(&length.to_le_bytes()).map_err(CopyError::Output)?;
        self.output.write_all(&body).map_err(CopyError::Output)
    }

    /// Sends the queued messages.
    pub(super) fn flush(&mut self) -> Result<(), CopyError> {
        self.output.flush().map_err(CopyError::Output)
    }

    /// Sends the queued messages, which the peer may be waiting for, and reads its next message.
    pub(super) fn receive(&mut self) -> Result<Step, CopyError> {
        self.flush()?;

        let mut length = [0; 4];
        self.input.read_exact(&mut length).map_err(CopyError::Archive)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > FRAME_BODY_MAX {
            return Err(violation("a message is too long"));
        }

        let mut body = vec![0; length];
        self.input.read_exact(&mut body).map_err(CopyError::Archive)?;
        let message = CopyStep::decode(&body[..]).ok();
        message.and_then(|message| message.step).ok_or_else(|| violation("a message is malformed"))
    }
}

/// Encodes an entry without the parts of its stamp that mean nothing to the peer.
pub(super) fn encode_entry(path: &TreePath, entry: &Entry) -> v1::Entry {
    v1::Entry { inode: 0, ctime_ns: 0, racy: false, ..entry.to_wire(path) }
}

/// Decodes and validates an entry.
pub(super) fn decode_entry(message: v1::Entry) -> Result<(TreePath, Entry), CopyError> {
    match Entry::from_wire(message) {
        Ok((path, Some(entry))) => Ok((path, entry)),
        Ok((path, None)) => Err(violation(format!("`{path}` has no type"))),
        Err(error) => Err(violation(error.to_string())),
    }
}

/// Decodes an entry that must be a version of the file `name`.
pub(super) fn decode_file(message: v1::Entry, name: &TreePath) -> Result<Entry, CopyError> {
    let (path, entry) = decode_entry(message)?;
    if path != *name || entry.kind != Kind::File {
        return Err(violation(format!("`{path}` was not requested")));
    }
    Ok(entry)
}

/// Returns the error for a peer that does not follow the protocol.
pub(super) fn violation(what: impl Into<String>) -> CopyError {
    CopyError::Archive(io::Error::new(io::ErrorKind::InvalidData, what.into()))
}

/// Returns the error for a message that is not allowed at this point.
pub(super) fn unexpected() -> CopyError {
    violation("a message is out of order")
}
