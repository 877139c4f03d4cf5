//! The stored format: its golden objects, and its parsers on malformed input.

use proptest::collection::vec;
use proptest::prelude::*;
use towline_proto::v1::DiskAttachment;

use super::*;
use crate::Place;
use crate::format::{ClearPart, Manifest, PAGE_SPAN, decode_attachments};

/// One object per line, in hexadecimal. The first is the manifest. Never change this file.
const GOLDEN: &str = include_str!("golden-v1.hex");

fn golden_disk(node: &Node) -> File {
    let disk = node.disk(PAGE_SPAN + MIB);
    disk.write_all_at(b"first", 0).unwrap();
    disk.write_all_at(b"across two pages", PAGE_SPAN - 6).unwrap();
    disk
}

fn golden_attachments() -> Vec<DiskAttachment> {
    vec![DiskAttachment { name: "history".into(), content: b"ls\n".into() }]
}

fn golden(node: &Node) -> Part {
    let objects: Vec<_> = GOLDEN.lines().map(|line| hex::decode(line).unwrap()).collect();
    for bytes in &objects {
        node.store.add(LINEAGE, Digest::of(bytes), bytes).unwrap();
    }
    Part { lineage: LINEAGE, manifest: Digest::of(&objects[0]) }
}

#[test]
fn version_1_restores_and_serves_as_a_parent() {
    let node = Node::new();
    let part = golden(&node);
    let disk = golden_disk(&node);
    assert_same(&node.restore(part).unwrap(), &disk);
    let attachments = golden_attachments();
    assert_eq!(node.store.contents(&key(), part).unwrap().attachments, attachments);
    let input = Capture { attachments: &attachments, ..capture(&disk, Some(part)) };
    assert_eq!(node.store.write_part(&key(), &input, &Progress::default()).unwrap().part, part);
    // Clusters of different versions compare this digest.
    assert_eq!(
        digest_of(&disk).to_string(),
        "3a98e2acc07beacc68d0deeb589b27db069ec869707d934750802a9b29b23cfc"
    );
}

#[test]
fn a_newer_version_is_refused_and_its_lineage_is_not_collected() {
    let node = Node::new();
    let mut bytes = fs::read(node.path(golden(&node).manifest)).unwrap();
    bytes[7] = 2;
    let part = Part { lineage: LINEAGE, manifest: Digest::of(&bytes) };
    node.store.add(LINEAGE, part.manifest, &bytes).unwrap();
    assert!(matches!(node.restore(part), Err(Error::Version(2))));
    let used = node.store.used_bytes().unwrap();
    assert!(matches!(node.store.collect(&[part], Duration::ZERO, None), Err(Error::Version(2))));
    assert_eq!(node.store.used_bytes().unwrap(), used);
}

type Mutations = Vec<(prop::sample::Index, u8)>;

fn mutations() -> impl Strategy<Value = Mutations> {
    vec((any::<prop::sample::Index>(), prop_oneof![Just(0), Just(255), any::<u8>()]), 1..9)
}

fn mutate(bytes: &mut [u8], mutations: &Mutations) {
    for (index, value) in mutations {
        *index.get_mut(bytes) = *value;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn an_altered_manifest_is_refused(mutations in mutations(), cut in 0..3usize) {
        let original = hex::decode(GOLDEN.lines().next().unwrap()).unwrap();
        let mut bytes = original[..original.len() >> cut].to_vec();
        mutate(&mut bytes, &mutations);
        let digest = Digest::of(&bytes);
        if let Ok(clear) = ClearPart::decode(Place::Bucket, digest, &bytes) {
            prop_assert!(clear.packs().len() * 36 < bytes.len());
        }
        prop_assert_eq!(Manifest::decode(&key(), digest, bytes.clone()).is_ok(), bytes == original);
    }

    /// A node that has the key could write anything.
    #[test]
    fn a_malformed_manifest_with_the_right_key_causes_no_panic(mutations in mutations()) {
        let node = Node::new();
        let mut bytes = fs::read(node.path(golden(&node).manifest)).unwrap();
        let body = bytes.split_off(48 + 2 * 36);
        let cipher = key().cipher(bytes[8..40].try_into().unwrap());
        let mut body = cipher.open(0, &bytes, body).unwrap();
        mutate(&mut body, &mutations);
        cipher.seal(0, &bytes, &mut body);
        bytes.append(&mut body);
        let part = Part { lineage: LINEAGE, manifest: Digest::of(&bytes) };
        node.store.add(LINEAGE, part.manifest, &bytes).unwrap();
        let _ = node.restore(part);
        let disk = node.disk(PAGE_SPAN + MIB);
        disk.write_all_at(b"changed", 0).unwrap();
        let _ = node.store.write_part(&key(), &capture(&disk, Some(part)), &Progress::default());
    }

    #[test]
    fn attachments_are_no_larger_than_their_encoding(bytes in vec(prop_oneof![Just(0), 0..3u8], 0..40)) {
        let decoded = decode_attachments(&bytes).unwrap_or_default();
        let size: usize = decoded.iter().map(|file| 8 + file.name.len() + file.content.len()).sum();
        prop_assert!(size == 0 || size == bytes.len());
    }
}
