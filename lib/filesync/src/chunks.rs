//! Upload deduplication. The client offers the digests of a frame's chunks, the node replies with
//! those that it has, and then reassembles the frame from its store and the remaining bytes.
//!
//! This is the LBFS exchange (Muthitacharoen, Chen, Mazières, SOSP 2001), with pipelined offers.
//! Pure; the node agent provides the store.
//!
//! Invariant: a reassembled frame equals the original. The node pins the chunks that it has
//! confirmed in memory, so later eviction from its store cannot invalidate a reply.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use blake3::Hash;
use bytes::Bytes;
use prost::encoding::message;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::FRAME_BODY_MAX;
use towline_proto::v1;

use crate::compression::{Compressor, Decompressor, WINDOW_LOG};
use crate::path::TreePath;
use crate::wire::{self, FilesKind, WireError};

/// Minimum chunk size. For a smaller chunk, the digest would be a large part of its compressed
/// size.
pub const CHUNK_MIN: usize = 256;

/// Maximum bytes of frames offered but not yet sent. Source code compresses to a fifth, which makes
/// this three round trips of 80 ms at 100 Mbit/s.
const WINDOW: usize = 16 << 20;

/// Maximum number of frames offered but not yet sent.
pub const OFFERS_MAX: usize = 1024;

/// A node's chunk cache for one client. It may evict any chunk at any time.
pub trait ChunkStore {
    /// Returns the chunk with exactly this digest and size, if stored.
    fn get(&mut self, digest: &Hash, size: usize) -> Option<Bytes>;

    /// Stores chunks whose digests were verified.
    fn put(&mut self, chunks: &[(Hash, &[u8])]);
}

/// A frame and the ranges of its body that contain file content.
#[derive(Debug)]
pub struct Chunked {
    /// The whole frame.
    pub frame: Frame,
    chunks: Vec<Range<usize>>,
    /// One for each chunk, or none.
    sources: Vec<Source>,
}

/// A chunk's digest, which the sender already knows.
#[derive(Debug)]
pub struct Source {
    /// The BLAKE3 of the chunk.
    pub digest: Hash,
    /// The chunk's file and offset, if the frame has only a placeholder for it.
    pub unread: Option<(TreePath, u64)>,
}

impl Chunked {
    /// An OPS frame: each small file is a chunk.
    pub fn ops(page: &v1::FilesOps) -> Self {
        let mut end = 0;
        // Ops are the first field of their page, and a content is the last field of its op.
        let chunks = page.ops.iter().map(|op| {
            end += message::encoded_len(1, op);
            end - op.inline.len()..end
        });
        Self::new(wire::frame(FilesKind::Ops, page), chunks)
    }

    /// Returns a DATA frame: its block is a chunk.
    pub fn data(offset: u64, block: &[u8]) -> Self {
        let frame = wire::data(offset, block);
        let end = frame.body.len();
        Self::new(frame, std::iter::once(end - block.len()..end))
    }

    /// Sets the sources of all chunks, or of none.
    #[must_use]
    pub fn with_sources(self, sources: Vec<Source>) -> Self {
        assert!(sources.is_empty() || sources.len() == self.chunks.len(), "a chunk has one source");
        Self { sources, ..self }
    }

    /// Replaces the placeholders with what `read` finds at their sources, except those that `have`
    /// marks. Fails if the content no longer has its digest.
    pub fn load(
        &mut self,
        have: &[bool],
        read: impl Fn(&TreePath, u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        for (index, Source { digest, unread }) in self.sources.iter().enumerate() {
            let Some((path, offset)) = unread else { continue };
            if have.get(index) == Some(&true) {
                continue;
            }

            let mut body = Vec::from(std::mem::take(&mut self.frame.body));
            let chunk = &mut body[self.chunks[index].clone()];
            read(path, *offset, chunk)?;
            if blake3::hash(chunk) != *digest {
                return Err(io::Error::other(format!("`{path}` changed during its upload")));
            }
            self.frame.body = body.into();
        }
        Ok(())
    }

    fn digest(&self, index: usize) -> Hash {
        match self.sources.get(index) {
            Some(source) => source.digest,
            None => blake3::hash(&self.frame.body[self.chunks[index].clone()]),
        }
    }

    fn new(frame: Frame, chunks: impl Iterator<Item = Range<usize>>) -> Self {
        Self { chunks: chunks.filter(|chunk| chunk.len() >= CHUNK_MIN).collect(), ..frame.into() }
    }
}

impl From<Frame> for Chunked {
    fn from(frame: Frame) -> Self {
        Self { frame, chunks: Vec::new(), sources: Vec::new() }
    }
}

/// The client's end of one batch of frames.
#[derive(Debug)]
pub struct Offers {
    pending: VecDeque<Chunked>,
    bytes: usize,
    compressor: Compressor,
}

impl Offers {
    /// Starts a batch. Fails only if memory is exhausted.
    pub fn new() -> io::Result<Self> {
        Ok(Self { pending: VecDeque::new(), bytes: 0, compressor: Compressor::new(WINDOW_LOG)? })
    }

    /// Returns the size of the frames that await a reply.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether no frame awaits a reply.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether this frame can be offered without first completing an earlier one.
    pub fn has_room_for(&self, next: &Chunked) -> bool {
        self.pending.len() < OFFERS_MAX && self.bytes + next.frame.body.len() <= WINDOW
    }

    /// Queues a frame and returns the offer to send.
    pub fn offer(&mut self, next: Chunked) -> Frame {
        let mut end = 0;
        let mut chunks = Vec::with_capacity(next.chunks.len());
        for (index, chunk) in next.chunks.iter().enumerate() {
            chunks.push(v1::Chunk {
                gap: u32::try_from(chunk.start - end).unwrap_or(u32::MAX),
                size: u32::try_from(chunk.len()).unwrap_or(u32::MAX),
                blake3: next.digest(index).as_bytes().to_vec(),
            });
            end = chunk.end;
        }
        let offer = v1::ChunksOffer { chunks };

        self.bytes += next.frame.body.len();
        self.pending.push_back(next);
        Frame::message(FrameKind::ChunksOffer, &offer)
    }

    /// Returns the frame of the oldest offer.
    pub fn oldest_mut(&mut self) -> Option<&mut Chunked> {
        self.pending.front_mut()
    }

    /// Consumes the reply to the oldest offer and returns the part of its frame still to send.
    pub fn rest(&mut self, answer: &v1::ChunksHave) -> Result<Frame, WireError> {
        let oldest =
            self.pending.pop_front().filter(|oldest| oldest.chunks.len() == answer.have.len());
        let Chunked { frame, chunks, .. } =
            oldest.ok_or(WireError::Chunks("reply matches no offer"))?;
        self.bytes -= frame.body.len();

        // Cut out the chunks that the node has.
        let mut body = Vec::new();
        let mut from = 0;
        for (chunk, _) in chunks.iter().zip(&answer.have).filter(|(_, has)| **has) {
            body.extend_from_slice(&frame.body[from..chunk.start]);
            from = chunk.end;
        }
        body.extend_from_slice(&frame.body[from..]);

        let rest = self.compressor.compress(&Frame { kind: frame.kind, body: body.into() });
        let rest = rest.map_err(|_| WireError::Packed("cannot be encoded"))?;
        Ok(Frame::raw(FrameKind::ChunksRest, [&[rest.kind][..], &rest.body].concat()))
    }

    /// Ends a drained batch and returns the end marker for the node.
    pub fn end(self) -> Frame {
        Frame::raw(FrameKind::ChunksRest, Bytes::new())
    }
}

/// The node's end of a stream. It retains at most 16 MiB of chunks and one compression window, and
/// nothing between batches. It is unusable after an error.
#[derive(Debug, Default)]
pub struct Assembler {
    offers: VecDeque<Vec<Offered>>,
    bytes: usize,
    decompressor: Option<Decompressor>,
}

#[derive(Debug)]
struct Offered {
    gap: usize,
    size: usize,
    digest: Hash,
    /// The chunk's content, if the store had it at the time of the offer.
    stored: Option<Bytes>,
}

impl Assembler {
    /// Replies to an offer.
    pub fn answer(
        &mut self,
        offer: &Frame,
        store: &mut impl ChunkStore,
    ) -> Result<Frame, WireError> {
        let mut offered = Vec::new();
        for chunk in offer.decode::<v1::ChunksOffer>()?.chunks {
            let gap = chunk.gap as usize;
            let size = chunk.size as usize;
            let digest = match Hash::from_slice(&chunk.blake3) {
                Ok(digest) if size >= CHUNK_MIN => digest,
                _ => return Err(WireError::Chunks("chunk is too short or has no digest")),
            };
            self.bytes = self.bytes.saturating_add(size);
            offered.push(Offered { gap, size, digest, stored: None });
        }
        if self.bytes > WINDOW || self.offers.len() >= OFFERS_MAX {
            return Err(WireError::Chunks("too many outstanding offers"));
        }

        // The store is read only after the limits are checked, because its chunks stay in memory.
        for chunk in &mut offered {
            chunk.stored = store.get(&chunk.digest, chunk.size);
        }
        let have = offered.iter().map(|chunk| chunk.stored.is_some()).collect();
        self.offers.push_back(offered);
        Ok(Frame::message(FrameKind::ChunksHave, &v1::ChunksHave { have }))
    }

    /// Reassembles the frame of the oldest offer and stores its new chunks. Returns `None` at the
    /// end of a batch.
    pub fn assemble(
        &mut self,
        rest: &Frame,
        store: &mut impl ChunkStore,
    ) -> Result<Option<Frame>, WireError> {
        match (rest.body.first(), self.offers.pop_front()) {
            (Some(&kind), Some(offered)) => {
                self.bytes -= offered.iter().map(|chunk| chunk.size).sum::<usize>();
                let rest = self.decompress(Frame { kind, body: rest.body.slice(1..) })?;
                Ok(Some(Frame { kind: rest.kind, body: join(&offered, &rest.body, store)? }))
            }
            (None, None) => {
                *self = Self::default();
                Ok(None)
            }
            _ => Err(WireError::Chunks("frame count differs from offer count")),
        }
    }

    fn decompress(&mut self, frame: Frame) -> Result<Frame, WireError> {
        if !wire::is(&frame, FilesKind::Packed) {
            return Ok(frame);
        }
        let decompressor = self.decompressor.take().map_or_else(Decompressor::new, Ok);
        let decompressor =
            decompressor.map_err(|_| WireError::Packed("cannot be decoded: out of memory"))?;
        self.decompressor.insert(decompressor).decompress(&frame)
    }
}

/// Rebuilds a frame's body from the stored chunks and the rest, and stores the chunks that are new.
fn join(
    offered: &[Offered],
    mut rest: &[u8],
    store: &mut impl ChunkStore,
) -> Result<Bytes, WireError> {
    let stored_bytes: usize =
        offered.iter().filter_map(|chunk| chunk.stored.as_ref()).map(Bytes::len).sum();
    if stored_bytes + rest.len() > FRAME_BODY_MAX {
        return Err(WireError::Chunks("reassembled frame is too long"));
    }

    let mut body = Vec::with_capacity(stored_bytes + rest.len());
    let mut new_chunks = Vec::new();
    for chunk in offered {
        body.extend_from_slice(take_bytes(&mut rest, chunk.gap)?);
        if let Some(stored) = &chunk.stored {
            body.extend_from_slice(stored);
            continue;
        }
        let bytes = take_bytes(&mut rest, chunk.size)?;

        if blake3::hash(bytes) != chunk.digest {
            return Err(WireError::Chunks("chunk does not match its digest"));
        }
        body.extend_from_slice(bytes);
        new_chunks.push((chunk.digest, bytes));
    }

    body.extend_from_slice(rest);
    store.put(&new_chunks);
    Ok(body.into())
}

fn take_bytes<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], WireError> {
    rest.split_off(..length).ok_or(WireError::Chunks("frame is too short"))
}

/// Feeds an untrusted frame to an assembler whose store has half of all chunks. For fuzzing.
pub(crate) fn fuzz(node: &mut Assembler, frame: &Frame) {
    struct Half;
    impl ChunkStore for Half {
        fn get(&mut self, digest: &Hash, size: usize) -> Option<Bytes> {
            if digest.as_bytes()[0] < 128 { Some(vec![0; size].into()) } else { None }
        }

        fn put(&mut self, chunks: &[(Hash, &[u8])]) {
            assert!(chunks.iter().all(|(digest, bytes)| blake3::hash(bytes) == *digest));
        }
    }

    let reply = if frame.is(FrameKind::ChunksOffer) {
        node.answer(frame, &mut Half).map(Some)
    } else {
        node.assemble(frame, &mut Half)
    };
    match reply {
        Ok(reply) => assert!(reply.is_none_or(|reply| reply.body.len() <= FRAME_BODY_MAX)),
        Err(_) => *node = Assembler::default(),
    }
}
