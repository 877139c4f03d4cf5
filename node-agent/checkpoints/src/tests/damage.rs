//! Corrupt objects, interrupted transfers, and collection beside running work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use proptest::prelude::*;
use towline_proto::v1::{DiskAttachment, DiskExtent};

use super::*;
use crate::{ATTACHMENTS_BYTES_MAX, Place, apply_extent};

fn flip(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..Default::default() })]

    #[test]
    fn any_damage_is_found_and_repaired_from_a_peer(
        which in 0..3usize,
        how in 0..3,
        offset in any::<prop::sample::Index>(),
    ) {
        let node = Node::new();
        let peer = Node::new();
        let (disk, first) = node.sample();
        let part = node.change(&disk, first, 2);
        let object = peer.fetch(&node, part)[which];
        let path = node.path(object.digest);
        let bytes = fs::read(&path).unwrap();
        match how {
            0 => flip(&path, offset.index(bytes.len())),
            1 => fs::write(&path, &bytes[..offset.index(bytes.len())]).unwrap(),
            _ => fs::remove_file(&path).unwrap(),
        }
        // Damage to bytes that the part no longer uses does not prevent a restore.
        let error = match node.restore(part) {
            Ok(restored) => {
                assert_same(&restored, &disk);
                node.store.verify(part, &Progress::default()).unwrap_err()
            }
            Err(error) => error,
        };
        prop_assert!(error.is_local_damage(), "{error}");
        prop_assert_eq!(matches!(error, Error::Missing { .. }), how == 2);

        let next = node.write(&disk, Some(part));
        prop_assert_eq!(next.added_bytes, next.stored_bytes);
        assert_same(&node.restore(next.part).unwrap(), &disk);

        prop_assert_eq!(node.fetch(&peer, part), [object]);
        assert_same(&node.restore(part).unwrap(), &disk);
    }
}

#[test]
fn a_damaged_pack_still_serves_the_parts_that_do_not_need_the_damaged_block() {
    let node = Node::new();
    let (disk, first) = node.sample();
    disk.write_all_at(&noise(2, BLOCK), 0).unwrap();
    let second = node.write(&disk, Some(first)).part;
    flip(&node.path(node.store.needed(first).unwrap()[0].digest), 100);
    assert!(matches!(node.restore(first), Err(Error::Corrupt { place: Place::Node, .. })));
    node.collect(&[first, second]);
    assert_same(&node.restore(second).unwrap(), &disk);
}

#[test]
fn another_key_reads_nothing_and_damages_nothing() {
    let node = Node::new();
    let (disk, part) = node.sample();
    let other = Key::try_from([8; 32].as_slice()).unwrap();
    assert!(matches!(node.store.contents(&other, part), Err(Error::WrongKey)));
    assert_same(&node.restore(part).unwrap(), &disk);
}

#[test]
fn the_same_content_is_never_encrypted_the_same_way() {
    let packs = [Node::new(), Node::new()].map(|node| {
        let pack = node.store.needed(node.sample().1).unwrap()[0];
        fs::read(node.path(pack.digest)).unwrap()
    });
    assert!(packs[0].chunks(32).zip(packs[1].chunks(32)).rev().skip(1).all(|(a, b)| a != b));
}

#[test]
fn a_transfer_resumes_and_refuses_altered_or_excess_bytes() {
    let node = Node::new();
    let peer = Node::new();
    let pack = node.store.needed(node.sample().1).unwrap()[0];
    let bytes = fs::read(node.path(pack.digest)).unwrap();
    let receive = || peer.store.receive(LINEAGE, pack).unwrap();
    let is_corrupt = |outcome| matches!(outcome, Err(Error::Corrupt { place: Place::Peer, .. }));

    assert!(is_corrupt(receive().write(&[&bytes[..], b"!"].concat())));
    let mut altered = receive();
    altered.write(&[b"!", &bytes[1..]].concat()).unwrap();
    assert!(is_corrupt(altered.finish()));
    assert!(matches!(peer.store.open_object(LINEAGE, pack.digest), Err(Error::Missing { .. })));

    receive().write(&bytes[..1000]).unwrap();
    let mut resumed = receive();
    let mut beside = receive();
    assert_eq!((resumed.offset(), beside.offset()), (1000, 0));
    resumed.write(&bytes[1000..]).unwrap();
    beside.write(&bytes).unwrap();
    resumed.finish().unwrap();
    beside.finish().unwrap();
    peer.store.open_object(LINEAGE, pack.digest).unwrap();
    assert_eq!(peer.store.used_bytes().ok(), pack.size);
}

#[test]
fn collection_respects_pins_the_grace_period_and_forgotten_objects() {
    let node = Node::new();
    let (disk, part) = node.sample();
    let hour = Duration::from_secs(3600);
    assert_eq!(node.store.collect(&[], hour, None).unwrap(), 0);
    assert_eq!(node.store.collect(&[], Duration::ZERO, Some(SystemTime::now() + hour)).unwrap(), 0);
    for manifest in [part.manifest, Digest([1; 32])] {
        let _pin = node.store.pin(Part { manifest, ..part });
        assert_eq!(node.collect(&[]), 0);
    }
    assert_same(&node.restore(part).unwrap(), &disk);

    // Any use starts the period again, also one between two collections.
    node.store.collect(&[], hour, None).unwrap();
    let since = || node.store.unneeded.lock()[&LINEAGE].values().min().copied();
    let before = since();
    node.store.collect(&[], hour, None).unwrap();
    assert_eq!(since(), before);
    drop(node.store.pin(part));
    node.store.collect(&[], hour, None).unwrap();
    assert!(since() > before);

    let used = node.store.used_bytes().unwrap();
    assert_eq!(node.collect(&[]), used);
    assert!(!node.store.has_lineage(LINEAGE));
}

#[test]
fn constant_collection_never_disturbs_running_work() {
    let node = Node::new();
    let peer = Node::new();
    let disk = node.disk(4 * BLOCK);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                node.collect(&[]);
                peer.collect(&[]);
            }
        });
        let work = scope.spawn(|| {
            let mut previous: Option<Written> = None;
            for round in 0..200 {
                disk.write_all_at(&noise(round, 100), round % 4 * BLOCK).unwrap();
                let written = node.write(&disk, previous.as_ref().map(|written| written.part));
                let _pin = peer.store.pin(written.part);
                peer.fetch(&node, written.part);
                assert_same(&peer.restore(written.part).unwrap(), &disk);
                previous = (round % 7 != 0).then_some(written);
            }
        });
        let outcome = work.join();
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
}

#[test]
fn cancelled_and_invalid_captures_leave_nothing() {
    let node = Node::new();
    let disk = node.disk(MIB);
    disk.write_all_at(b"data", 0).unwrap();
    let cancelled = Progress::default();
    cancelled.cancel();
    let outcome = node.store.write_part(&key(), &capture(&disk, None), &cancelled);
    assert!(matches!(outcome, Err(Error::Cancelled)));

    let mut largest = [DiskAttachment { name: String::new(), content: noise(0, 8 * MIB) }];
    assert_eq!(largest[0].content.len(), ATTACHMENTS_BYTES_MAX);
    let write = |range, attachments: &[DiskAttachment]| {
        let input = Capture { range, attachments, ..capture(&disk, None) };
        node.store.write_part(&key(), &input, &Progress::default()).map(|written| written.part)
    };
    let part = write(0..0, &largest).unwrap();
    assert!(node.store.contents(&key(), part).unwrap().attachments == largest);
    node.collect(&[]);
    largest[0].name.push('a');
    for outcome in [write(0..MIB, &largest), write(1..MIB, &[]), write(0..2 * MIB, &[])] {
        assert!(matches!(outcome, Err(Error::Invalid(_))), "{outcome:?}");
    }
    assert_eq!(node.store.used_bytes().unwrap(), 0);
}

#[test]
fn a_bad_extent_writes_nothing() {
    let node = Node::new();
    let disk = node.disk(8 * MIB);
    let frame = |length| zstd::bulk::compress(&vec![1; length], 1).unwrap();
    for (offset, length, data) in [
        (8 * MIB - 1, 2, frame(2)),
        (u64::MAX, 2, Vec::new()),
        (0, 2, frame(1)),
        (0, 2, frame(1 << 20)),
        (0, 8 * MIB, frame(8 << 20)),
        (0, 4, b"text".to_vec()),
    ] {
        let outcome = apply_extent(&disk, &DiskExtent { offset, length, data });
        assert!(matches!(outcome, Err(Error::Invalid(_))), "{offset} {length}");
    }
    assert_same(&disk, &node.disk(8 * MIB));
}
