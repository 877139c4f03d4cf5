//! The checksummed records of which the state file and the journal consist.
//!
//! A record is its body's length (u64, little endian), the BLAKE3 of the body, and the body.

use std::collections::BTreeSet;

use towline_filesync::{Entry, TreePath, entry};
use towline_proto::v1;

use super::base::Base;

/// The size of the length and the checksum.
pub(super) const HEADER_BYTES: usize = 8 + blake3::OUT_LEN;

/// A record that has passed its checksum.
pub(super) struct Record<'a> {
    pub(super) body: &'a [u8],
    pub(super) checksum: &'a [u8],
}

impl Record<'_> {
    /// Returns its size in a file.
    pub(super) fn bytes(&self) -> usize {
        HEADER_BYTES + self.body.len()
    }
}

/// Encodes a message as a record.
pub(super) fn encode<M: prost::Message>(message: &M) -> Vec<u8> {
    encode_parts::<M>([message])
}

/// Encodes several messages as one record. A decoder sees one message with the items of all.
pub(super) fn encode_parts<M: prost::Message>(
    parts: impl IntoIterator<Item = impl std::borrow::Borrow<M>>,
) -> Vec<u8> {
    let mut record = vec![0; HEADER_BYTES];
    for part in parts {
        // A vector never lacks capacity.
        let _ = part.borrow().encode(&mut record);
    }

    let (header, body) = record.split_at_mut(HEADER_BYTES);
    header[..8].copy_from_slice(&(body.len() as u64).to_le_bytes());
    header[8..].copy_from_slice(blake3::hash(body).as_bytes());
    record
}

/// Returns the record at the start of the bytes; `None` if it is incomplete or corrupt.
pub(super) fn first(bytes: &[u8]) -> Option<Record<'_>> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_at_checked(blake3::OUT_LEN)?;
    let body = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    if blake3::hash(body).as_bytes() == checksum { Some(Record { body, checksum }) } else { None }
}

/// Encodes a path's base, or its absence.
pub(super) fn base_to_wire(path: &TreePath, base: Option<&Base>) -> v1::SyncBase {
    v1::SyncBase {
        laptop: Some(entry::to_wire(path, base.map(Base::laptop).as_ref())),
        guest: Some(entry::to_wire(path, base.map(Base::guest).as_ref())),
        doubtful: false,
    }
}

/// Decodes a path's base, or its absence.
pub(super) fn base_from_wire(message: v1::SyncBase) -> Option<(TreePath, Option<Base>)> {
    let (path, laptop) = Entry::from_wire(message.laptop?).ok()?;
    let (_, guest) = Entry::from_wire(message.guest?).ok()?;
    let (Some(laptop), Some(guest)) = (laptop, guest) else { return Some((path, None)) };
    Some((path, Some(Base::new(laptop, guest))))
}

/// Decodes saved paths; `None` if one is invalid.
pub(super) fn paths(paths: &[v1::FilesPath]) -> Option<BTreeSet<TreePath>> {
    paths.iter().map(|path| TreePath::from_components(&path.path).ok()).collect()
}
