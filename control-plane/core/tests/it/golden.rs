//! Golden snapshots, one per format version (`golden/N.bin`). The files never change: a build that
//! cannot read one, or drops part of it, could not upgrade a cluster.

use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_proto::v1::StateSnapshot;

const GOLDEN: [(u32, &[u8]); 29] = [
    (1, include_bytes!("golden/1.bin")),
    (2, include_bytes!("golden/2.bin")),
    (8, include_bytes!("golden/8.bin")),
    (10, include_bytes!("golden/10.bin")),
    (11, include_bytes!("golden/11.bin")),
    (12, include_bytes!("golden/12.bin")),
    (13, include_bytes!("golden/13.bin")),
    (14, include_bytes!("golden/14.bin")),
    (15, include_bytes!("golden/15.bin")),
    (16, include_bytes!("golden/16.bin")),
    (17, include_bytes!("golden/17.bin")),
    (18, include_bytes!("golden/18-audit.bin")),
    (18, include_bytes!("golden/18-supply-chain.bin")),
    (18, include_bytes!("golden/18-sessions.bin")),
    (19, include_bytes!("golden/19.bin")),
    (20, include_bytes!("golden/20.bin")),
    (21, include_bytes!("golden/21.bin")),
    (22, include_bytes!("golden/22.bin")),
    (23, include_bytes!("golden/23.bin")),
    (24, include_bytes!("golden/24.bin")),
    (25, include_bytes!("golden/25.bin")),
    (26, include_bytes!("golden/26.bin")),
    (27, include_bytes!("golden/27.bin")),
    (27, include_bytes!("golden/27-changes.bin")),
    (27, include_bytes!("golden/27-readers.bin")),
    (27, include_bytes!("golden/27-directories.bin")),
    (27, include_bytes!("golden/27-usage.bin")),
    (27, include_bytes!("golden/27-dedicated.bin")),
    (27, include_bytes!("golden/27-advisories.bin")),
];

#[test]
fn golden_snapshots_round_trip() {
    for (layout, bytes) in GOLDEN {
        assert_eq!(StateSnapshot::decode(bytes).unwrap().version, layout);
        assert_eq!(snapshot::encode(&snapshot::decode(1, bytes).unwrap()), bytes, "{layout}");
    }
}

#[test]
fn newest_format_has_a_golden_file() {
    let is_there = GOLDEN.iter().any(|(layout, _)| *layout == snapshot::VERSION);
    assert!(is_there, "add a golden file for the newest format");
}
