//! States as members have them on their disks, by layout (`golden/N.bin`). A file is never written again: a
//! build that cannot read one, or drops something of it, could not take over a cluster.

use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_proto::v1::StateSnapshot;

const GOLDEN: [(u32, &[u8]); 6] = [
    (1, include_bytes!("golden/1.bin")),
    (2, include_bytes!("golden/2.bin")),
    (8, include_bytes!("golden/8.bin")),
    (10, include_bytes!("golden/10.bin")),
    (11, include_bytes!("golden/11.bin")),
    (12, include_bytes!("golden/12.bin")),
];

#[test]
fn what_was_written_once_is_read_and_written_alike() {
    for (layout, bytes) in GOLDEN {
        assert_eq!(StateSnapshot::decode(bytes).unwrap().version, layout);
        assert_eq!(snapshot::encode(&snapshot::decode(1, bytes).unwrap()), bytes, "{layout}");
    }
}

#[test]
fn the_newest_layout_is_among_them() {
    let is_there = GOLDEN.iter().any(|(layout, _)| *layout == snapshot::VERSION);
    assert!(is_there, "add what `snapshot::encode` makes of a state that needs it");
}
