//! The receiver against clients that stop early or break the protocol.

use std::process::Command;

use proptest::prelude::*;
use tempfile::NamedTempFile;
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{BLOCK, Entry, Kind, Stamp, TreePath, entry};
use towline_proto::frame::Frame;
use towline_proto::v1::{self, files_op::What};

use super::*;

const SIZE_MIB: u64 = 16;

fn disk() -> NamedTempFile {
    let disk = NamedTempFile::new().unwrap();
    disk.as_file().set_len(SIZE_MIB << 20).unwrap();
    disk
}

fn receiver(disk: &Path) -> Receiver {
    let now_ns = unix_ns().cast_signed();
    let all = FileSystem::create(disk, SIZE_MIB, now_ns, [1; 16]).unwrap();
    Receiver::new(all, (0, 0), now_ns, [2; 16])
}

fn put(path: &str, kind: Kind, size: u64, inline: Option<usize>) -> Frame {
    let path = TreePath::from_bytes(path.as_bytes()).unwrap();
    let new = Entry { stamp: Stamp { size, ..Stamp::default() }, ..Entry::new(kind, 0o644) };
    let op = v1::FilesOp {
        expected: Some(entry::nothing(&path)),
        what: Some(What::Put(new.to_wire(&path))),
        inline: vec![7; inline.unwrap_or(0)],
        streamed: inline.is_none(),
        ..v1::FilesOp::default()
    };
    wire::frame(FilesKind::Ops, &v1::FilesOps { ops: vec![op], last: false })
}

/// Asserts that e2fsck finds nothing, and returns the names in the folder.
fn checked_names(disk: &Path) -> String {
    let check = Command::new("/sbin/e2fsck").args(["-n", "-f"]).arg(disk).output().unwrap();
    let report = String::from_utf8_lossy(&check.stdout);
    assert!(check.status.success() && !report.contains('?'), "{report}");
    let listed = Command::new("/sbin/debugfs").args(["-R", "ls -p folder"]).arg(disk).output();
    let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
    listed.lines().filter_map(|line| line.split('/').nth(5)).collect::<Vec<_>>().join(" ")
}

fn any_frame() -> impl Strategy<Value = Frame> {
    let path = prop::sample::select(&["a", "b", "c", "a/b", "a/c", "b/a", "a/b/c"][..]);
    let size = prop::sample::select(&[0, 5, BLOCK, BLOCK + 5, 3 * BLOCK, 1 << 44][..]);
    let len = prop::sample::select(&[0, 5, BLOCK][..]);
    prop_oneof![
        path.clone().prop_map(|path| put(path, Kind::Directory, 0, Some(0))),
        (path, size, prop::option::of(len.clone())).prop_map(|(path, size, inline)| put(
            path,
            Kind::File,
            size as u64,
            inline
        )),
        (0..3_u64, len).prop_map(|(block, len)| wire::data(block * BLOCK as u64, &vec![7; len])),
        any::<bool>()
            .prop_map(|whole| wire::frame(FilesKind::OpEnd, &v1::FilesEnd { whole, entry: None })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Frames are sent after a hand-over too, which reaches more states than a client can.
    #[test]
    fn any_frames_leave_a_valid_file_system(frames in prop::collection::vec(any_frame(), 0..60)) {
        let disk = disk();
        let mut receiver = receiver(disk.path());
        for frame in frames {
            receiver.take(frame).unwrap();
        }
        receiver.finish().unwrap();
        checked_names(disk.path());
    }
}

#[tokio::test]
async fn a_broken_stream_keeps_only_complete_files() {
    let disk = disk();
    let frames = [
        put("whole", Kind::File, 5, Some(5)),
        put("part", Kind::File, 2 * BLOCK as u64, None),
        wire::data(0, &[7; BLOCK]),
    ];
    let sent: Vec<u8> = frames.iter().flat_map(Frame::to_bytes).collect();
    let index = receive(receiver(disk.path()), &sent[..], tokio::io::sink()).await.unwrap();
    assert_eq!(index, [2; 16]);
    assert_eq!(checked_names(disk.path()), ". .. whole");
}

#[test]
fn a_file_that_does_not_fit_is_left_to_the_guest() {
    let disk = disk();
    let mut receiver = receiver(disk.path());
    receiver.take(put("large", Kind::File, 1 << 30, None)).unwrap();
    for offset in (0..SIZE_MIB << 20).step_by(BLOCK) {
        assert!(receiver.take(wire::data(offset, &[7; BLOCK])).unwrap().is_none());
    }
    assert!(receiver.has_ended());
    receiver.finish().unwrap();
    assert_eq!(checked_names(disk.path()), ". ..");
}

#[tokio::test]
async fn a_new_disk_that_a_power_failure_has_emptied_is_formatted() {
    let shape = Some(v1::Shape { disk_mib: SIZE_MIB, ..v1::Shape::default() });
    let spec = SandboxSpec { initial_upload: true, shape, ..SandboxSpec::default() };
    for len in [0, 32, SIZE_MIB << 20] {
        let disk = disk();
        disk.as_file().set_len(len).unwrap();
        disks::create_unfinished(disk.path(), SIZE_MIB).unwrap();
        InitialUpload::default().finish(&spec, disk.path().to_owned()).await.unwrap();
        assert_eq!(checked_names(disk.path()), "");
    }
}

#[tokio::test]
async fn only_an_unfinished_disk_is_formatted_after_a_restart() {
    let disk = disk();
    let shape = Some(v1::Shape { disk_mib: SIZE_MIB, ..v1::Shape::default() });
    let spec = SandboxSpec { initial_upload: true, shape, ..SandboxSpec::default() };
    for (is_finished, names) in [(false, ""), (true, ". .. kept")] {
        let mut receiver = receiver(disk.path());
        receiver.take(put("kept", Kind::File, 5, Some(5))).unwrap();
        if is_finished {
            receiver.finish().unwrap();
        } else {
            drop(receiver);
        }
        InitialUpload::default().finish(&spec, disk.path().to_owned()).await.unwrap();
        assert_eq!(checked_names(disk.path()), names);
    }
}
