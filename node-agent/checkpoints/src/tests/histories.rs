//! Generated histories of writes, whose checkpoints must restore byte for byte.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};

use proptest::collection::vec;
use proptest::prelude::*;
use rustix::fs::{FallocateFlags, fallocate, ioctl_ficlone};
use towline_proto::v1::DiskAttachment;

use super::*;
use crate::compaction::{DEAD_BYTES_IGNORED, SMALL_PACKS_MAX};
use crate::format::PAGE_SPAN;
use crate::{Place, apply_extent};

/// The disk ends with a partial page.
const SIZE: u64 = PAGE_SPAN + 2 * MIB;
/// The start of the second of the disk's two parts, whose first page then ends within the disk.
const SPLIT: u64 = MIB;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Noise(u64),
    Text,
    Zeros,
    /// Writes the bytes that are there already.
    Same,
    Punch,
    Preallocate,
    /// Copies from this offset, which shares extents on XFS.
    Copy(u64),
}

type Edit = (Kind, u64, u64);

fn offsets() -> impl Strategy<Value = u64> {
    let anywhere = prop_oneof![0..2 * MIB, PAGE_SPAN - MIB / 2..SIZE];
    (anywhere, prop::sample::select(vec![1, 4096, BLOCK])).prop_map(|(at, unit)| at - at % unit)
}

fn histories() -> impl Strategy<Value = Vec<Vec<Edit>>> {
    let kind = prop_oneof![
        4 => any::<u64>().prop_map(Kind::Noise),
        1 => Just(Kind::Text),
        1 => Just(Kind::Zeros),
        1 => Just(Kind::Same),
        2 => Just(Kind::Punch),
        1 => Just(Kind::Preallocate),
        2 => offsets().prop_map(Kind::Copy),
    ];
    let length = prop_oneof![1..5000u64, (1..32u64).prop_map(|blocks| blocks * BLOCK), 1..2 * MIB];
    vec(vec((kind, offsets(), length), 0..7), 1..7)
}

fn edit(disk: &File, (kind, offset, length): Edit) {
    let length = length.min(SIZE - offset);
    let mut bytes = vec![0; length.try_into().unwrap()];
    let allocate =
        |flags| fallocate(disk, flags | FallocateFlags::KEEP_SIZE, offset, length).unwrap();
    match kind {
        Kind::Noise(seed) => bytes = noise(seed, length),
        Kind::Text => bytes.fill(b'x'),
        Kind::Zeros => {}
        Kind::Same => disk.read_exact_at(&mut bytes, offset).unwrap(),
        Kind::Punch => return allocate(FallocateFlags::PUNCH_HOLE),
        Kind::Preallocate => return allocate(FallocateFlags::empty()),
        Kind::Copy(mut from) => {
            // The kernel refuses ranges that overlap.
            let mut to = offset;
            let _ = rustix::fs::copy_file_range(
                disk,
                Some(&mut from),
                disk,
                Some(&mut to),
                bytes.len(),
            );
            return;
        }
    }
    disk.write_all_at(&bytes, offset).unwrap();
}

fn config(cases: u32) -> ProptestConfig {
    let cases = if std::env::var_os("TOWLINE_LONG").is_some() { 25 * cases } else { cases };
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config(10))]

    #[test]
    fn every_checkpoint_restores_exactly(
        history in histories(),
        visits in vec(any::<prop::sample::Index>(), 4),
    ) {
        let node = Node::new();
        let peer = Node::new();
        let progress = Progress::default();
        let disk = node.disk(SIZE);
        let ready = peer.disk(SIZE);
        let imported = peer.disk(SIZE);
        ready.write_all_at(&noise(0, MIB), 0).unwrap();
        let mut taken: Vec<([Part; 2], Digest)> = Vec::new();
        for (round, edits) in history.iter().enumerate() {
            for one in edits {
                edit(&disk, *one);
            }
            let attachments = vec![DiskAttachment { name: "history".into(), content: noise(round as u64 / 2, 99) }];
            let parents = taken.last().map(|(parts, _)| *parts);
            let mut hasher = ContentHasher::default();
            let parts = [(0, 0..SPLIT), (1, SPLIT..SIZE)].map(|(index, range)| {
                let parent = parents.map(|parts| parts[index]);
                let base = parent.map(|part| part.manifest);
                let start = range.start;
                let input = Capture { range, attachments: &attachments, ..capture(&disk, parent) };
                let part = node.store.write_part(&key(), &input, &progress).unwrap().part;
                peer.fetch(&node, part);
                let contents = peer.store.read_part(&key(), part, base, &ready, start, &progress);
                assert_eq!(contents.unwrap().attachments, attachments);

                // An export that is interrupted after its second extent, and resumed.
                let mut from = 0;
                for limit in [2, usize::MAX] {
                    for extent in node.store.changes(&key(), part, base, from).unwrap().take(limit) {
                        let mut extent = extent.unwrap();
                        from = extent.offset + extent.length;
                        extent.offset += start;
                        apply_extent(&imported, &extent).unwrap();
                    }
                }
                node.store.hash_part(&key(), part, start, &mut hasher, &progress).unwrap();
                part
            });
            assert_same(&disk, &ready);
            prop_assert_eq!(hasher.finish(), digest_of(&disk));
            prop_assert_eq!(hasher.finish(), digest_of(&imported));
            taken.push((parts, hasher.finish()));
            peer.collect(&parts);
        }
        assert_same(&disk, &imported);
        prop_assert_eq!(progress.get().done_bytes, progress.get().total_bytes);

        // The file goes from any checkpoint to any other, whether or not its base was collected.
        let roots: Vec<Part> = visits.iter().flat_map(|visit| visit.get(&taken).0).collect();
        node.collect(&roots);
        let mut current = taken.last().unwrap().0;
        for visit in &visits {
            let (parts, digest) = visit.get(&taken);
            for (index, start) in [0, SPLIT].into_iter().enumerate() {
                let base = Some(current[index].manifest);
                node.store.read_part(&key(), parts[index], base, &ready, start, &progress).unwrap();
            }
            prop_assert_eq!(digest_of(&ready), *digest);
            current = *parts;
        }
    }
}

/// An XFS file system that is mounted in the namespace of a child, and so ends with the test.
struct Xfs {
    child: Child,
    path: PathBuf,
    _dir: TempDir,
}

impl Xfs {
    #[expect(clippy::print_stderr, reason = "a skipped test prints its reason")]
    fn mount() -> Option<Xfs> {
        if !rustix::process::geteuid().is_root() || File::open("/dev/loop-control").is_err() {
            eprintln!("SKIPPED: mounting XFS needs root and loop devices");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let script = "PATH=$PATH:/usr/sbin:/sbin; truncate -s 320M image; mkdir xfs
            mkfs.xfs -q -m reflink=1 image; mount -o loop image xfs; echo mounted; read -r _";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script]).current_dir(&dir);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next();
        assert!(line.is_some(), "XFS was not mounted; `make test` installs its tools");
        Some(Xfs { path: format!("/proc/{}/cwd/xfs", child.id()).into(), child, _dir: dir })
    }

    fn clone_of(&self, file: &File) -> File {
        let clone = disk_in(&self.path, 0);
        ioctl_ficlone(&clone, file).unwrap();
        clone
    }
}

impl Drop for Xfs {
    fn drop(&mut self) {
        // Waiting closes the child's standard input.
        let _ = self.child.wait();
    }
}

#[test]
fn comparing_extents_finds_the_same_changes_as_hashing() {
    let Some(xfs) = Xfs::mount() else { return };
    proptest!(config(16), |(history in histories())| {
        let node = Node::new();
        let disk = disk_in(&xfs.path, SIZE);
        let mut previous: Option<(Part, File)> = None;
        for edits in history {
            for one in &edits {
                edit(&disk, *one);
            }
            let clone = xfs.clone_of(&disk);
            // The sandbox goes on writing.
            edit(&disk, (Kind::Same, SPLIT, 4096));
            let parent = previous.as_ref().map(|(part, _)| *part);
            let [compared, hashed] = [previous.as_ref().map(|(_, file)| file), None].map(|parent_file| {
                let input = Capture { range: SPLIT..SIZE, parent_file, ..capture(&clone, parent) };
                node.store.write_part(&key(), &input, &Progress::default()).unwrap()
            });
            let differences = node.store.changes(&key(), compared.part, Some(hashed.part.manifest), 0);
            prop_assert_eq!(differences.unwrap().count(), 0);
            prop_assert_eq!(compared.added_bytes == 0, hashed.added_bytes == 0);
            prop_assert!(compared.read_bytes <= hashed.read_bytes);
            previous = Some((compared.part, clone));
        }
        let (part, clone) = previous.unwrap();
        let restored = xfs.clone_of(&clone);
        node.store.read_part(&key(), part, None, &restored, SPLIT, &Progress::default()).unwrap();
        assert_same(&clone, &restored);
    });
}

#[test]
fn with_reflinks_only_the_changed_blocks_are_read() {
    let Some(xfs) = Xfs::mount() else { return };
    let node = Node::new();
    let disk = disk_in(&xfs.path, 4 << 30);
    // One page has more extents than one call returns.
    for index in 0..300 {
        disk.write_all_at(&noise(index, 4096), index * BLOCK).unwrap();
    }
    let first = xfs.clone_of(&disk);
    let parent = node.write(&first, None).part;
    let write = || {
        let clone = xfs.clone_of(&disk);
        let input = Capture { parent_file: Some(&first), ..capture(&clone, Some(parent)) };
        node.store.write_part(&key(), &input, &Progress::default()).unwrap()
    };
    let unchanged = write();
    assert_eq!((unchanged.part, unchanged.read_bytes), (parent, 0));
    disk.write_all_at(b"changed", 299 * BLOCK).unwrap();
    disk.write_all_at(b"new", 3 << 30).unwrap();
    let changed = write();
    assert_eq!(changed.read_bytes, 2 * BLOCK);
    assert_eq!(digest_of(&node.restore(changed.part).unwrap()), digest_of(&disk));
}

#[test]
fn a_full_disk_is_a_clear_error_and_leaves_earlier_parts_intact() {
    let Some(xfs) = Xfs::mount() else { return };
    let node = Node { store: Store::open(&xfs.path.join("store")).unwrap(), ..Node::new() };
    let (disk, first) = node.sample();
    let expected = digest_of(&disk);
    let filler = disk_in(&xfs.path, 0);
    let mut filled = 0;
    while fallocate(&filler, FallocateFlags::empty(), filled, MIB).is_ok() {
        filled += MIB;
    }
    disk.write_all_at(&noise(2, 8 * MIB), 0).unwrap();
    let error = node.store.write_part(&key(), &capture(&disk, Some(first)), &Progress::default());
    assert!(matches!(error, Err(Error::NoSpace { place: Place::Node })), "{error:?}");
    assert_eq!(digest_of(&node.restore(first).unwrap()), expected);
    filler.set_len(0).unwrap();
    assert_same(&node.restore(node.write(&disk, Some(first)).part).unwrap(), &disk);
}

#[test]
fn holes_and_zeros_take_no_space_and_an_unchanged_disk_adds_nothing() {
    let node = Node::new();
    let disk = node.disk(1 << 40);
    disk.write_all_at(&vec![0; 4 << 20], 0).unwrap();
    disk.write_all_at(b"a secret sentence", (1 << 40) - 17).unwrap();
    let first = node.write(&disk, None);
    assert!(first.stored_bytes < 1000, "{first:?}");
    assert_eq!(first.stored_bytes, first.added_bytes);
    assert_eq!(first.stored_bytes, node.store.used_bytes().unwrap());
    for entry in fs::read_dir(node.store.lineage_dir(LINEAGE)).unwrap() {
        let bytes = fs::read(entry.unwrap().path()).unwrap();
        assert!(!bytes.windows(6).any(|window| window == b"secret"));
    }
    let second = node.write(&disk, Some(first.part));
    assert_eq!((second.part, second.added_bytes), (first.part, 0));
    assert_eq!(second.stored_bytes, first.stored_bytes);
    let restored = node.restore(first.part).unwrap();
    assert_eq!(digest_of(&restored), digest_of(&disk));
    assert!(restored.metadata().unwrap().blocks() * 512 <= 2 * MIB);
}

#[test]
fn a_part_of_several_packs_restores_and_shrinks_with_its_data() {
    let node = Node::new();
    let disk = node.disk(SIZE);
    disk.write_all_at(&noise(3, 34 * MIB), 32 * MIB).unwrap();
    let first = node.write(&disk, None).part;
    assert_eq!(node.store.needed(first).unwrap().len(), 3);
    assert_same(&node.restore(first).unwrap(), &disk);
    for offset in (32..66).map(|mib| mib * MIB) {
        edit(&disk, (Kind::Punch, offset, MIB - BLOCK));
    }
    let second = node.write(&disk, Some(first));
    assert!(second.stored_bytes < 2 * 34 * BLOCK + DEAD_BYTES_IGNORED + MIB, "{second:?}");
    node.collect(&[second.part]);
    assert_same(&node.restore(second.part).unwrap(), &disk);
}

#[test]
fn a_lineage_stays_bounded_after_thousands_of_checkpoints() {
    let Some(xfs) = Xfs::mount() else { return };
    // Large random changes leave dead bytes, and small ones that never overlap leave small packs.
    let long = std::env::var_os("TOWLINE_LONG").is_some();
    for (rounds, length, blocks) in
        [(60, 20 * BLOCK, 100), (if long { 3000 } else { 300 }, 100, 4096)]
    {
        let node = Node::new();
        let disk = disk_in(&xfs.path, (blocks + 20) * BLOCK);
        let mut previous: Option<(Part, File)> = None;
        let mut added = 0;
        for round in 0..rounds {
            let block = u64::from_le_bytes(noise(round, 8).try_into().unwrap()) % blocks;
            disk.write_all_at(&noise(round, length), block * BLOCK).unwrap();
            let clone = xfs.clone_of(&disk);
            let (parent, parent_file) = previous.as_ref().map(|(part, file)| (*part, file)).unzip();
            let input = Capture { parent_file, ..capture(&clone, parent) };
            let written = node.store.write_part(&key(), &input, &Progress::default()).unwrap();
            node.collect(&[]);
            let live = ((round + 1) * (length + 200)).min((blocks + 20) * (BLOCK + 200));
            assert!(written.stored_bytes <= 2 * live + DEAD_BYTES_IGNORED + BLOCK, "{written:?}");
            assert_eq!(node.store.used_bytes().unwrap(), written.stored_bytes);
            assert!(node.store.needed(written.part).unwrap().len() <= SMALL_PACKS_MAX + 8);
            added += written.added_bytes;
            previous = Some((written.part, clone));
        }
        assert!(added < 2 * rounds * (length + BLOCK), "rewrites cost {added} bytes");
        assert_eq!(digest_of(&node.restore(previous.unwrap().0).unwrap()), digest_of(&disk));
    }
}
