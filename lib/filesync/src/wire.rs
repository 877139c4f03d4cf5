//! The frames of a files stream and their validation.
//!
//! Pure. Frame numbers continue those of `towline_proto::frame`. Receivers decode through this
//! module, so limits are enforced before any input is used.

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message;
use towline_proto::frame::{Frame, FrameError};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1;

use crate::compression::Decompressor;
use crate::content::{BLOCK, ContentId};
use crate::entry::{Entry, EntryError, Stamp};
use crate::path::{PathError, TreePath};

#[doc(hidden)]
pub use crate::compat::aliases::{Beginning, beginnings};

/// The frame kinds. `files.proto` documents their payloads and order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FilesKind {
    /// `FilesHello`.
    Hello = 80,
    /// `FilesReady`.
    Ready = 81,
    /// `FilesScan`.
    Scan = 82,
    /// `FilesEntries`; an empty one is a keepalive.
    Entries = 83,
    /// `FilesScanned`.
    Scanned = 84,
    /// `FilesLookup`.
    Lookup = 85,
    /// `FilesFound`.
    Found = 86,
    /// `FilesGet`.
    Get = 87,
    /// `FilesContents`.
    Contents = 88,
    /// Offset (u64, little endian) and one block.
    Data = 89,
    /// `FilesEnd`.
    ContentEnd = 90,
    /// `FilesOps`.
    Ops = 91,
    /// `FilesEnd`.
    OpEnd = 92,
    /// `FilesResults`.
    Results = 93,
    /// `FilesBarrier`.
    Barrier = 94,
    /// `FilesBarrierDone`.
    BarrierDone = 95,
    /// Another frame, compressed: see [`crate::compression`].
    Packed = 96,
    /// `FilesNews`.
    News = 97,
    /// `FilesLookup`, answered by a `FilesFound` in which only files that are open for writing have a
    /// kind. Since [`GROUPS_VERSION`].
    Writers = 98,
    /// `FilesLookup`: the next ops are on these paths, a database and its sidecar files. They are
    /// applied and answered after the last has arrived, and none is applied if one is missing or
    /// would be refused. Since [`GROUPS_VERSION`].
    Group = 99,
    /// Empty: the commands that `FilesHello.hold_commands` delays may start.
    ReleaseCommands = 79,
    /// `FilesBasis`.
    Basis = 78,
    /// `FilesRenames`.
    Renames = 77,
}

/// The `protocol` in HELLO and READY of ends that sync groups. A guest answers with the lower of its own
/// version and the laptop's; older guests ignore the laptop's.
pub const GROUPS_VERSION: u32 = GUEST_PROTOCOL + 1;

/// The `message` of a successful put that replaced a file with several names.
pub const BROKE_HARD_LINK: &str = "hard link broken";

/// Maximum number of entries in a page, paths in a request, or ops in a frame.
pub const PAGE_ENTRIES_MAX: usize = 4096;

/// Encoded bytes at which a sender ends a page: well below the bound of a frame, since one more
/// entry may follow.
pub const PAGE_BYTES: usize = 256 << 10;

/// An invalid frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame has an unexpected kind or cannot be decoded.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// An entry is invalid.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// A path is invalid.
    #[error(transparent)]
    Path(#[from] PathError),
    /// The frame has too many items.
    #[error("a frame holds {0} items; at most {PAGE_ENTRIES_MAX} are allowed")]
    Items(usize),
    /// A required field is missing.
    #[error("a frame lacks {0}")]
    Missing(&'static str),
    /// A block is too large.
    #[error("a block of {0} bytes; at most {BLOCK} are allowed")]
    Block(usize),
    /// A compressed frame is invalid.
    #[error("a compressed frame {0}")]
    Packed(&'static str),
    /// A chunk offer or its remainder is invalid.
    #[error("chunks of files: {0}")]
    Chunks(&'static str),
}

/// One change that the client requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// The path to change.
    pub path: TreePath,
    /// The entry that must currently be at the path.
    pub expected: Option<Entry>,
    /// The change to apply.
    pub change: Change,
}

/// The action of an op.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Creates or replaces the entry, with this content.
    Put(Entry, Payload),
    /// Sets mode and modification time.
    Set(Entry),
    /// Removes it.
    Remove,
}

/// The transport of a file's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// In the frame itself.
    Inline(Bytes),
    /// In the following DATA frames, starting at this offset. An earlier stream delivered the rest.
    Streamed(u64),
}

/// The prefix of a file that the receiver has from an interrupted transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedPrefix {
    /// The file's stamp when it was sent.
    pub stamp: Stamp,
    /// The length of the prefix.
    pub bytes: u64,
    /// The hash of the prefix.
    pub content: ContentId,
}

/// Encodes a message as a frame.
pub fn frame(kind: FilesKind, message: &impl Message) -> Frame {
    Frame { kind: kind as u8, body: message.encode_to_vec().into() }
}

/// Encodes a DATA frame.
pub fn data(offset: u64, block: &[u8]) -> Frame {
    let mut body = BytesMut::with_capacity(8 + block.len());
    body.put_u64_le(offset);
    body.put_slice(block);
    Frame { kind: FilesKind::Data as u8, body: body.freeze() }
}

/// Returns whether a frame is of this kind.
pub fn is(frame: &Frame, kind: FilesKind) -> bool {
    frame.kind == kind as u8
}

/// Decodes a frame that must be of the given kind.
pub fn expect<M: Message + Default>(
    frame: &Frame,
    kind: FilesKind,
    wanted: &'static str,
) -> Result<M, WireError> {
    if !is(frame, kind) {
        return Err(FrameError::Unexpected { got: frame.kind, wanted }.into());
    }
    Ok(frame.decode()?)
}

/// Reads a DATA frame.
pub fn split_data(frame: &Frame) -> Result<(u64, Bytes), WireError> {
    let (offset, block) = frame.split_data()?;
    if block.len() > BLOCK {
        return Err(WireError::Block(block.len()));
    }
    Ok((offset, block))
}

/// Decodes and validates entries.
pub fn entries(messages: Vec<v1::Entry>) -> Result<Vec<(TreePath, Option<Entry>)>, WireError> {
    bounded(messages.len())?;
    messages.into_iter().map(|message| Ok(Entry::from_wire(message)?)).collect()
}

/// Decodes and validates paths.
pub fn paths(messages: Vec<v1::FilesPath>) -> Result<Vec<TreePath>, WireError> {
    bounded(messages.len())?;
    messages.into_iter().map(|message| Ok(TreePath::from_components(&message.path)?)).collect()
}

/// Decodes and validates the peer's partial files.
pub fn received_prefixes(
    messages: Vec<v1::FilesPart>,
) -> Result<BTreeMap<TreePath, ReceivedPrefix>, WireError> {
    bounded(messages.len())?;
    let mut prefixes = BTreeMap::new();
    for part in messages {
        let file = part.file.ok_or(WireError::Missing("the file of a part"))?;
        let (path, file) = Entry::from_wire(file)?;
        let file = file.ok_or(WireError::Missing("a kind"))?;
        let content = file.content().ok_or(WireError::Missing("the content of a part"))?;
        prefixes.insert(path, ReceivedPrefix { stamp: file.stamp, bytes: part.bytes, content });
    }
    Ok(prefixes)
}

/// Encodes a path.
pub fn path(path: &TreePath) -> v1::FilesPath {
    v1::FilesPath { path: path.to_wire() }
}

/// Decodes and validates ops.
pub fn ops(message: v1::FilesOps) -> Result<Vec<Op>, WireError> {
    bounded(message.ops.len())?;
    message.ops.into_iter().map(op).collect()
}

fn op(message: v1::FilesOp) -> Result<Op, WireError> {
    let (path, expected) =
        Entry::from_wire(message.expected.ok_or(WireError::Missing("the expected entry"))?)?;
    let change = match message.what.ok_or(WireError::Missing("an operation"))? {
        v1::files_op::What::Put(entry) if message.streamed => {
            Change::Put(existing_entry(entry)?, Payload::Streamed(message.from))
        }
        v1::files_op::What::Put(entry) => {
            Change::Put(existing_entry(entry)?, Payload::Inline(message.inline.into()))
        }
        v1::files_op::What::Set(entry) => Change::Set(existing_entry(entry)?),
        v1::files_op::What::Remove(_) => Change::Remove,
    };
    Ok(Op { path, expected, change })
}

/// Decodes an entry that must have a kind.
fn existing_entry(message: v1::Entry) -> Result<Entry, WireError> {
    Entry::from_wire(message)?.1.ok_or(WireError::Missing("a kind"))
}

fn bounded(items: usize) -> Result<(), WireError> {
    if items > PAGE_ENTRIES_MAX { Err(WireError::Items(items)) } else { Ok(()) }
}

/// Feeds untrusted bytes to every decoder, for fuzzing. Decoded entries must round-trip.
pub fn fuzz(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    let mut node = crate::chunks::Assembler::default();
    while let Ok(Some(frame)) = towline_proto::frame::decode(&mut buffer) {
        crate::chunks::fuzz(&mut node, &frame);
        if is(&frame, FilesKind::Packed)
            && let Ok(mut decompressor) = Decompressor::new()
        {
            let _ = decompressor.decompress(&frame);
        }
        let _ = split_data(&frame);

        if let Ok(message) = frame.decode::<v1::FilesEntries>() {
            let _ = paths(message.unlisted);
            for (path, entry) in entries(message.changed).unwrap_or_default() {
                let again = Entry::from_wire(crate::entry::to_wire(&path, entry.as_ref()));
                assert_eq!(again, Ok((path.clone(), entry.clone())));
                fuzz_rules(&path, entry.as_ref());
            }
        }

        if let Ok(message) = frame.decode::<v1::FilesOps>() {
            let _ = ops(message);
        }
        if let Ok(message) = frame.decode::<v1::FilesReady>() {
            let _ = received_prefixes(message.parts);
        }
        let _ = frame.decode::<v1::FilesScanned>();
        let _ = frame.decode::<v1::FilesNews>();
        let _ = frame.decode::<v1::FilesContents>();
        let _ = frame.decode::<v1::FilesResults>();
    }

    let _ = crate::git_index::Tracked::parse(bytes);
}

fn fuzz_rules(path: &TreePath, entry: Option<&Entry>) {
    assert!(path.components().all(|name| !name.is_empty() && name != b".." && name != b"."));
    let _ = (path.to_string(), crate::guard::guarded(path, |_| false));
    if let Some(entry) = entry {
        let _ = crate::guard::leaves(path, entry.target());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn invalid_entries_are_rejected() {
        let entry = |path: &[&[u8]], mode, kind: i32, target: &[u8]| v1::Entry {
            path: path.iter().map(|name| name.to_vec()).collect(),
            mode,
            kind,
            target: target.to_vec(),
            ..v1::Entry::default()
        };
        let bad = [
            entry(&[b".."], 0, 1, b""),
            entry(&[b"a", b"..", b"b"], 0, 1, b""),
            entry(&[b"a/b"], 0, 1, b""),
            entry(&[], 0, 1, b""),
            entry(&[b"a"], 0o4755, 1, b""),
            entry(&[b"a"], 0, 9, b""),
            entry(&[b"a"], 0, 3, b""),
            entry(&[b"a"], 0, 3, b"x\0y"),
            entry(&[b"a"], 0, 1, b"target"),
        ];
        for message in bad {
            assert!(entries(vec![message.clone()]).is_err(), "{message:?}");
        }
        assert!(entries(vec![entry(&[b"a"], 0o755, 1, b"")]).is_ok());
        assert!(entries(vec![entry(&[b"a"], 0, 1, b""); PAGE_ENTRIES_MAX + 1]).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(body in prop::collection::vec(any::<u8>(), 0..200), kind in 80u8..96) {
            fuzz(&Frame { kind, body: body.into() }.to_bytes());
        }
    }
}
