//! Frames without what the node has seen before: the laptop offers the digests of a frame's chunks, the node
//! says which of them it has, and puts the frame together from those and the rest.
//!
//! The exchange is that of LBFS (Muthitacharoen, Chen, Mazières, SOSP 2001), with many offers under way.
//! Pure; where chunks are kept is the node agent's affair.
//!
//! The invariant: a frame comes out as it went in. The node holds in memory what it has said that it has, so
//! nothing that becomes of its store can make an answer wrong afterwards.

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

use crate::packed::{Packer, Unpacker, WINDOW_LOG};
use crate::wire::{self, FilesKind, WireError};

/// Bytes of the shortest chunk: a digest would be much of what a shorter one takes when it is compressed.
const CHUNK_MIN: usize = 256;

/// Bytes of frames that are offered and not yet sent. Sources shrink to a fifth, and that is three round
/// trips of 80 ms at 100 Mbit/s.
const WINDOW: usize = 16 << 20;

/// How many such frames there are at most.
pub const OFFERS_MAX: usize = 1024;

/// Where a node keeps the chunks of one laptop. It may forget any at any time.
pub trait ChunkStore {
    /// The bytes that have this digest and size, and never any others.
    fn get(&mut self, digest: &Hash, size: usize) -> Option<Bytes>;

    /// Keeps chunks whose digests were checked.
    fn put(&mut self, chunks: &[(Hash, &[u8])]);
}

/// A frame, and where in its body the contents of files are.
#[derive(Debug)]
pub struct Chunked {
    /// All of it.
    pub frame: Frame,
    chunks: Vec<Range<usize>>,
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

    /// A DATA frame: its block is a chunk.
    pub fn data(offset: u64, block: &[u8]) -> Self {
        let frame = wire::data(offset, block);
        let end = frame.body.len();
        Self::new(frame, std::iter::once(end - block.len()..end))
    }

    fn new(frame: Frame, chunks: impl Iterator<Item = Range<usize>>) -> Self {
        Self { frame, chunks: chunks.filter(|chunk| chunk.len() >= CHUNK_MIN).collect() }
    }
}

impl From<Frame> for Chunked {
    fn from(frame: Frame) -> Self {
        Self { frame, chunks: Vec::new() }
    }
}

/// The laptop's end of one run of frames.
#[derive(Debug)]
pub struct Offers {
    waiting: VecDeque<Chunked>,
    bytes: usize,
    packer: Packer,
}

impl Offers {
    /// Begins one; an error means that there is no memory.
    pub fn new() -> io::Result<Self> {
        Ok(Self { waiting: VecDeque::new(), bytes: 0, packer: Packer::new(WINDOW_LOG)? })
    }

    /// Bytes of the frames that wait for an answer.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether none does.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether this one may be offered before the rest of another is sent.
    pub fn has_room_for(&self, next: &Chunked) -> bool {
        self.waiting.len() < OFFERS_MAX && self.bytes + next.frame.body.len() <= WINDOW
    }

    /// Keeps a frame, and returns what to send for now.
    pub fn offer(&mut self, next: Chunked) -> Frame {
        let mut end = 0;
        let number = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
        let chunks = next.chunks.iter().map(|chunk| v1::Chunk {
            gap: number(chunk.start - std::mem::replace(&mut end, chunk.end)),
            size: number(chunk.len()),
            blake3: blake3::hash(&next.frame.body[chunk.clone()]).as_bytes().to_vec(),
        });
        let offer = v1::ChunksOffer { chunks: chunks.collect() };
        self.bytes += next.frame.body.len();
        self.waiting.push_back(next);
        Frame::message(FrameKind::ChunksOffer, &offer)
    }

    /// Takes the answer to the oldest offer, and returns what is left to send of its frame.
    pub fn rest(&mut self, answer: &v1::ChunksHave) -> Result<Frame, WireError> {
        let oldest = self.waiting.pop_front().filter(|it| it.chunks.len() == answer.have.len());
        let Chunked { frame, chunks } =
            oldest.ok_or(WireError::Chunks("an answer fits no offer"))?;
        self.bytes -= frame.body.len();
        let (mut body, mut from) = (Vec::new(), 0);
        for (chunk, _) in chunks.iter().zip(&answer.have).filter(|(_, has)| **has) {
            body.extend_from_slice(&frame.body[from..chunk.start]);
            from = chunk.end;
        }
        body.extend_from_slice(&frame.body[from..]);
        let rest = self.packer.pack(&Frame { kind: frame.kind, body: body.into() });
        let rest = rest.map_err(|_| WireError::Packed("cannot be made"))?;
        Ok(Frame::raw(FrameKind::ChunksRest, [&[rest.kind][..], &rest.body].concat()))
    }

    /// Ends the run when nothing waits any more, and returns what tells the node.
    pub fn end(self) -> Frame {
        Frame::raw(FrameKind::ChunksRest, Bytes::new())
    }
}

/// The node's end of a stream. It holds at most 16 MiB of chunks and a window of the compression, and nothing
/// between two runs. After an error it is of no more use.
#[derive(Debug, Default)]
pub struct Assembler {
    offers: VecDeque<Vec<Offered>>,
    bytes: usize,
    unpacker: Option<Unpacker>,
}

#[derive(Debug)]
struct Offered {
    gap: usize,
    size: usize,
    digest: Hash,
    held: Option<Bytes>,
}

impl Assembler {
    /// Answers an offer.
    pub fn answer(
        &mut self,
        offer: &Frame,
        store: &mut impl ChunkStore,
    ) -> Result<Frame, WireError> {
        let mut offered = Vec::new();
        for chunk in offer.decode::<v1::ChunksOffer>()?.chunks {
            let (gap, size) = (chunk.gap as usize, chunk.size as usize);
            let digest = Hash::from_slice(&chunk.blake3).ok().filter(|_| size >= CHUNK_MIN);
            let digest = digest.ok_or(WireError::Chunks("one is too short, or has no digest"))?;
            self.bytes = self.bytes.saturating_add(size);
            offered.push(Offered { gap, size, digest, held: None });
        }
        if self.bytes > WINDOW || self.offers.len() >= OFFERS_MAX {
            return Err(WireError::Chunks("too many are offered at once"));
        }
        for chunk in &mut offered {
            chunk.held = store.get(&chunk.digest, chunk.size);
        }
        let have = offered.iter().map(|chunk| chunk.held.is_some()).collect();
        self.offers.push_back(offered);
        Ok(Frame::message(FrameKind::ChunksHave, &v1::ChunksHave { have }))
    }

    /// The frame of the oldest offer; its new chunks are kept. `None`: this was the end of a run.
    pub fn assemble(
        &mut self,
        rest: &Frame,
        store: &mut impl ChunkStore,
    ) -> Result<Option<Frame>, WireError> {
        match (rest.body.first(), self.offers.pop_front()) {
            (Some(&kind), Some(offered)) => {
                self.bytes -= offered.iter().map(|chunk| chunk.size).sum::<usize>();
                let rest = self.unpack(Frame { kind, body: rest.body.slice(1..) })?;
                Ok(Some(Frame { kind: rest.kind, body: join(&offered, &rest.body, store)? }))
            }
            (None, None) => {
                *self = Self::default();
                Ok(None)
            }
            _ => Err(WireError::Chunks("not as many frames have come as were offered")),
        }
    }

    fn unpack(&mut self, frame: Frame) -> Result<Frame, WireError> {
        if !wire::is(&frame, FilesKind::Packed) {
            return Ok(frame);
        }
        let unpacker = self.unpacker.take().map_or_else(Unpacker::new, Ok);
        let unpacker = unpacker.map_err(|_| WireError::Packed("finds no memory"))?;
        self.unpacker.insert(unpacker).unpack(&frame)
    }
}

fn join(
    offered: &[Offered],
    mut rest: &[u8],
    store: &mut impl ChunkStore,
) -> Result<Bytes, WireError> {
    let held: usize = offered.iter().filter_map(|chunk| chunk.held.as_ref()).map(Bytes::len).sum();
    if held + rest.len() > FRAME_BODY_MAX {
        return Err(WireError::Chunks("their frame becomes too long"));
    }
    let (mut body, mut new) = (Vec::with_capacity(held + rest.len()), Vec::new());
    let mut take = |len| rest.split_off(..len).ok_or(WireError::Chunks("their frame is too short"));
    for chunk in offered {
        body.extend_from_slice(take(chunk.gap)?);
        if let Some(held) = &chunk.held {
            body.extend_from_slice(held);
            continue;
        }
        let bytes = take(chunk.size)?;
        if blake3::hash(bytes) != chunk.digest {
            return Err(WireError::Chunks("one is not what was offered"));
        }
        body.extend_from_slice(bytes);
        new.push((chunk.digest, bytes));
    }
    body.extend_from_slice(rest);
    store.put(&new);
    Ok(body.into())
}

/// Feeds a stranger's frame to a node's end, whose store has half of all chunks; for fuzzing.
pub(crate) fn fuzz(node: &mut Assembler, frame: &Frame) {
    struct Half;
    impl ChunkStore for Half {
        fn get(&mut self, digest: &Hash, size: usize) -> Option<Bytes> {
            (digest.as_bytes()[0] < 128).then(|| vec![0; size].into())
        }

        fn put(&mut self, chunks: &[(Hash, &[u8])]) {
            assert!(chunks.iter().all(|(digest, bytes)| blake3::hash(bytes) == *digest));
        }
    }
    let said = match frame.is(FrameKind::ChunksOffer) {
        true => node.answer(frame, &mut Half).map(Some),
        false => node.assemble(frame, &mut Half),
    };
    match said {
        Ok(said) => assert!(said.is_none_or(|said| said.body.len() <= FRAME_BODY_MAX)),
        Err(_) => *node = Assembler::default(),
    }
}
