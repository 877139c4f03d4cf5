//! Both ends, with a store in memory.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::BLOCK;

#[derive(Default)]
struct Memory(BTreeMap<[u8; 32], Bytes>);

impl ChunkStore for Memory {
    fn get(&mut self, digest: &Hash, _: usize) -> Option<Bytes> {
        self.0.get(digest.as_bytes()).cloned()
    }

    fn put(&mut self, chunks: &[(Hash, &[u8])]) {
        for (digest, bytes) in chunks {
            self.0.insert(*digest.as_bytes(), Bytes::copy_from_slice(bytes));
        }
    }
}

/// Returns incompressible content of 0 to about 10,000 bytes.
fn content(number: u8) -> Vec<u8> {
    let mut bytes = vec![0; usize::from(number).pow(2) * 100];
    blake3::Hasher::new().update(&[number]).finalize_xof().fill(&mut bytes);
    bytes
}

fn page(contents: &[u8]) -> Chunked {
    let op = |(number, inode): (&u8, u64)| v1::FilesOp {
        what: Some(v1::files_op::What::Put(v1::Entry { inode, ..v1::Entry::default() })),
        inline: content(*number),
        ..v1::FilesOp::default()
    };
    Chunked::ops(&v1::FilesOps { ops: contents.iter().zip(1..).map(op).collect(), last: true })
}

fn offer(chunks: &[(u32, u32, Hash)]) -> Frame {
    let chunk = |&(gap, size, digest): &(u32, u32, Hash)| v1::Chunk {
        gap,
        size,
        blake3: digest.as_bytes().to_vec(),
    };
    let chunks = chunks.iter().map(chunk).collect();
    Frame::message(FrameKind::ChunksOffer, &v1::ChunksOffer { chunks })
}

#[test]
fn chunks_cover_only_file_content() {
    let chunks = |it: Chunked| -> Vec<_> {
        it.chunks.into_iter().map(|chunk| it.frame.body[chunk].to_vec()).collect()
    };
    assert_eq!(chunks(page(&[9, 0, 1, 2])), [content(9), content(2)]);
    assert_eq!(chunks(Chunked::data(7, &content(9))), [content(9)]);
}

#[test]
fn node_and_client_enforce_the_same_offer_limits() {
    for len in [0, BLOCK] {
        let mut laptop = Offers::new().unwrap();
        let mut node = Assembler::default();
        let mut answer = |offer| node.answer(&offer, &mut Memory::default());
        let next = || Chunked::data(0, &vec![1; len]);
        while laptop.has_room_for(&next()) {
            answer(laptop.offer(next())).unwrap();
        }
        assert!((0..2).any(|_| answer(laptop.offer(next())).is_err()));
    }
}

#[test]
fn mismatched_chunks_are_rejected_and_not_stored() {
    let kept = vec![1; BLOCK];
    let sent = [2; 301];
    let mut store = Memory::default();
    store.put(&[(blake3::hash(&kept), &kept)]);
    let cases = [
        (vec![(0, 300, blake3::hash(b"another"))], "chunk does not match its digest"),
        (vec![(1, 300, blake3::hash(&sent[1..]))], "frame is too short"),
        (vec![(0, 1 << 16, blake3::hash(&kept)); 17], "reassembled frame is too long"),
    ];
    for (chunks, why) in cases {
        let mut node = Assembler::default();
        node.answer(&offer(&chunks), &mut store).unwrap();
        let rest = Frame::raw(FrameKind::ChunksRest, sent.to_vec());
        assert_eq!(node.assemble(&rest, &mut store), Err(WireError::Chunks(why)));
    }
    assert_eq!(store.0.len(), 1);
}

proptest! {
    #[test]
    fn frames_round_trip_despite_eviction(
        steps in prop::collection::vec(
            (prop::collection::vec(0u8..10, 0..5), 0usize..3, prop::bool::weighted(0.2)),
            1..20,
        ),
    ) {
        let mut laptop = Offers::new().unwrap();
        let mut node = Assembler::default();
        let mut store = Memory::default();
        let mut under_way = VecDeque::new();
        for (contents, stay, forgets) in steps.into_iter().chain([(Vec::new(), 0, false)]) {
            let next = page(&contents);
            let whole = next.frame.clone();
            under_way.push_back((whole, node.answer(&laptop.offer(next), &mut store).unwrap()));
            if forgets {
                store.0.clear();
            }
            for (whole, answer) in under_way.drain(..under_way.len().saturating_sub(stay)) {
                let rest = laptop.rest(&answer.decode().unwrap()).unwrap();
                prop_assert_eq!(node.assemble(&rest, &mut store), Ok(Some(whole)));
            }
        }
        prop_assert_eq!((laptop.bytes(), node.bytes), (0, 0));
        prop_assert_eq!(node.assemble(&laptop.end(), &mut store), Ok(None));
    }

    #[test]
    fn arbitrary_offers_and_remainders_do_not_panic(
        chunks in prop::collection::vec(
            (prop_oneof![0u32..50, any::<u32>()], prop_oneof![250u32..400, any::<u32>()], any::<[u8; 32]>()),
            0..3,
        ),
        rest in prop::collection::vec(any::<u8>(), 0..900),
    ) {
        let chunks: Vec<_> = chunks.into_iter().map(|(gap, size, id)| (gap, size, id.into())).collect();
        let mut node = Assembler::default();
        fuzz(&mut node, &offer(&chunks));
        fuzz(&mut node, &Frame::raw(FrameKind::ChunksRest, rest));
    }
}
