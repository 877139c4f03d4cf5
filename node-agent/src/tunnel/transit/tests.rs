use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use proptest::prelude::*;
use towline_checkpoints::{BLOCK_BYTES, ContentHasher, Progress};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{DiskEnd, DiskExtent, DiskImportOpen, DiskPosition, StreamErrorCode};

use super::import::{Import, POSITION};
use crate::store::{SandboxDir, Store};

const BLOCKS: usize = 16;
const BLOCK: usize = 64 << 10;
const SIZE: u64 = BLOCKS as u64 * BLOCK_BYTES;

/// A disk in which each block repeats one byte.
type Disk = [u8; BLOCKS];

fn sandbox() -> (tempfile::TempDir, SandboxDir) {
    let root = tempfile::tempdir().unwrap();
    let dir = Store::open(root.path()).unwrap().sandbox(SandboxId::from_bytes([1; 16]));
    dir.create().unwrap();
    (root, dir)
}

/// Returns the request for a round. Checkpoint 0 stands for none.
fn round(checkpoint: u8, base: u8) -> DiskImportOpen {
    let id = |number: u8| if number == 0 { Vec::new() } else { vec![number; 16] };
    DiskImportOpen { checkpoint_id: id(checkpoint), base_id: id(base) }
}

fn bytes(disk: &Disk) -> Vec<u8> {
    disk.map(|byte| vec![byte; BLOCK]).concat()
}

fn extents(disk: &Disk, base: &Disk, from: u64) -> Vec<DiskExtent> {
    let extent = |index: usize| {
        let data = match disk[index] {
            0 => Vec::new(),
            byte => zstd::bulk::compress(&vec![byte; BLOCK], 1).unwrap(),
        };
        DiskExtent { offset: index as u64 * BLOCK_BYTES, length: BLOCK_BYTES, data }
    };
    let changed = (0..BLOCKS).filter(|index| disk[*index] != base[*index]);
    changed.map(extent).filter(|extent| extent.offset >= from).collect()
}

fn end(disk: &Disk) -> DiskEnd {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(&bytes(disk), 0).unwrap();
    let mut hasher = ContentHasher::default();
    hasher.add_file(&file, 0..SIZE, &Progress::default()).unwrap();
    DiskEnd { size: SIZE, digest: hasher.finish().0.to_vec(), attachments: Vec::new() }
}

fn begin<'dir>(dir: &'dir SandboxDir, open: &DiskImportOpen) -> (Import<'dir>, File) {
    let mut import = Import::load(dir, SIZE, 1);
    let file = import.open(open).unwrap().unwrap();
    (import, file)
}

fn complete(dir: &SandboxDir, open: &DiskImportOpen, disk: &Disk, base: &Disk) {
    let (mut import, file) = begin(dir, open);
    for extent in extents(disk, base, import.position.offset) {
        import.write(&file, &extent).unwrap();
    }
    import.verify(&file, &end(disk), &Progress::default()).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn interrupted_rounds_end_in_the_last_content(
        rounds in prop::collection::vec((prop::array::uniform16(0..3_u8), 0..BLOCKS, 0..BLOCKS), 1..4),
    ) {
        let (_root, dir) = sandbox();
        let mut base = [0; BLOCKS];
        let mut number = 0;
        for (disk, saved, written) in rounds {
            number += 1;
            let open = round(number, number - 1);
            let (mut import, file) = begin(&dir, &open);
            for (index, extent) in extents(&disk, &base, 0).iter().take(written).enumerate() {
                import.write(&file, extent).unwrap();
                if index == saved {
                    import.save(&file).unwrap();
                    prop_assert_eq!(&Import::load(&dir, SIZE, 1).position, &import.position);
                }
            }
            prop_assert!(Import::load(&dir, SIZE, 1).open(&round(number, number)).is_err());
            complete(&dir, &open, &disk, &base);
            base = disk;
        }
        prop_assert!(!dir.upper().exists());
        Import::load(&dir, SIZE, 1).open(&round(number, number)).unwrap();
        prop_assert!(fs::read(dir.upper()).unwrap() == bytes(&base));
        let used = base.iter().filter(|byte| **byte != 0).count() as u64;
        prop_assert!(fs::metadata(dir.upper()).unwrap().blocks() * 512 < (used + 1) * BLOCK_BYTES);
    }
}

#[test]
fn an_installed_disk_is_never_written_again() {
    let (_root, dir) = sandbox();
    complete(&dir, &round(2, 0), &[7; BLOCKS], &[0; BLOCKS]);
    for open in [round(2, 2), round(1, 0), round(3, 2), round(2, 2), round(0, 0)] {
        let mut import = Import::load(&dir, SIZE, 1);
        assert!(import.open(&open).unwrap().is_none());
        assert_eq!(import.position, DiskPosition { offset: SIZE, ..DiskPosition::default() });
    }
    assert!(fs::read(dir.upper()).unwrap() == bytes(&[7; BLOCKS]));
    assert_eq!(fs::read(dir.history()).unwrap(), b"\"lost\"");
}

#[test]
fn a_round_needs_its_base() {
    let (_root, dir) = sandbox();
    let code = |open| Import::load(&dir, SIZE, 1).open(&open).unwrap_err().code;
    assert_eq!(code(round(1, 1)), StreamErrorCode::TakenOver);
    complete(&dir, &round(1, 0), &[1; BLOCKS], &[0; BLOCKS]);
    assert_eq!(code(round(3, 2)), StreamErrorCode::TakenOver);
    begin(&dir, &round(2, 1));
    assert_eq!(code(round(3, 1)), StreamErrorCode::TakenOver);
    assert_eq!(code(round(1, 1)), StreamErrorCode::TakenOver);
    let long_id = DiskImportOpen { checkpoint_id: vec![1; 17], base_id: Vec::new() };
    assert_eq!(code(long_id), StreamErrorCode::Invalid);
    // A round from zeros keeps nothing of the earlier ones.
    complete(&dir, &round(3, 0), &[0; BLOCKS], &[0; BLOCKS]);
}

#[test]
fn bad_extents_are_refused_and_other_content_is_discarded() {
    let (_root, dir) = sandbox();
    let (mut import, file) = begin(&dir, &round(1, 0));
    let good = extents(&[1; BLOCKS], &[0; BLOCKS], 0);
    import.write(&file, &good[1]).unwrap();
    let bomb = zstd::bulk::compress(&vec![1; 64 << 20], 1).unwrap();
    for bad in [
        good[0].clone(),
        DiskExtent { offset: SIZE, ..good[2].clone() },
        DiskExtent { offset: u64::MAX, ..good[2].clone() },
        DiskExtent { length: u64::MAX, data: Vec::new(), ..good[2].clone() },
        DiskExtent { length: BLOCK_BYTES * 2, ..good[2].clone() },
        DiskExtent { data: b"not zstd".to_vec(), ..good[2].clone() },
        DiskExtent { data: bomb, ..good[2].clone() },
    ] {
        assert_eq!(import.write(&file, &bad).unwrap_err().code, StreamErrorCode::Invalid);
        assert_eq!(file.metadata().unwrap().len(), SIZE);
    }
    let progress = Progress::default();
    let wrong_size = DiskEnd { size: SIZE * 2, ..end(&[1; BLOCKS]) };
    import.verify(&file, &wrong_size, &progress).unwrap_err();
    import.verify(&file, &end(&[1; BLOCKS]), &progress).unwrap_err();
    assert_eq!(Import::load(&dir, SIZE, 1).position, DiskPosition::default());
}

#[test]
fn the_stored_position_keeps_its_format() {
    let (_root, dir) = sandbox();
    complete(&dir, &round(1, 0), &[0; BLOCKS], &[0; BLOCKS]);
    let (mut import, file) = begin(&dir, &round(2, 1));
    import.write(&file, &extents(&[1; BLOCKS], &[0; BLOCKS], 0)[0]).unwrap();
    import.save(&file).unwrap();
    let golden =
        [&[0x0a, 16][..], &[1; 16], &[0x12, 16], &[2; 16], &[0x18, 0x80, 0x80, 4]].concat();
    assert_eq!(fs::read(dir.file(POSITION)).unwrap(), golden);
    fs::write(dir.file(POSITION), b"\xff").unwrap();
    assert_eq!(Import::load(&dir, SIZE, 1).position, DiskPosition::default());
}
