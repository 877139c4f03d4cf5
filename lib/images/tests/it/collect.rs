//! Garbage collection: the files that it removes and retains, and its exclusion of imports.
#![expect(clippy::unwrap_used, clippy::print_stderr, reason = "a panic in a helper fails the test")]

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use proptest::prelude::*;
use towline_images::evict::{Eviction, Kind};
use towline_images::fixture::{Layer, Layout};
use towline_images::{
    Collected, Digest, ImageError, Reclaim, Store, collect, export, import, prepare,
};

const HOUR: Duration = Duration::from_secs(3600);

fn has_tools() -> bool {
    let has = Command::new("mksquashfs").arg("-version").output().is_ok();
    if !has {
        eprintln!("SKIPPED: mksquashfs (squashfs-tools) is not installed");
    }
    has
}

/// Returns an image with one shared layer and one unique layer.
fn image(own: &[u8]) -> Layout {
    let shared = Layer::new().file("shared", 0o644, &[7; 70_000]).finish();
    Layout::new(vec![shared, Layer::new().file("own", 0o644, own).finish()])
}

fn disk_use(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).unwrap().flatten();
    entries
        .map(|entry| match entry.metadata().unwrap() {
            meta if meta.is_dir() => disk_use(&entry.path()),
            meta => meta.blocks() * 512,
        })
        .sum()
}

fn keep(digests: &[Digest]) -> BTreeSet<Digest> {
    digests.iter().copied().collect()
}

#[test]
fn unreferenced_files_are_removed_and_counted() {
    if !has_tools() {
        return;
    }
    let cache = tempfile::tempdir().unwrap();
    let store = Store::open(cache.path()).unwrap();
    let add = |layout: Layout| import(&store, &layout.archive()[..], &mut |_| {}).unwrap().digest;
    let kept = add(image(&[1; 50_000]));
    let unwanted = add(image(b"other"));

    // Everything is within the grace period, so nothing is removed.
    assert_eq!(collect(&store, &keep(&[]), HOUR).unwrap(), Collected::default());

    let before = disk_use(cache.path());
    let done = collect(&store, &keep(&[kept]), Duration::ZERO).unwrap();
    assert_eq!(done.images, 1);
    // The other image's manifest, config, layer, disk and listing. Its record is not counted.
    assert_eq!(done.files, 5);
    let freed = before - disk_use(cache.path());
    assert!(freed >= done.bytes && freed - done.bytes <= 8192, "{freed} freed, {done:?}");
    assert_eq!(prepare(&store, &kept, &mut |_| {}).unwrap().layers.len(), 2);
    let gone = prepare(&store, &unwanted, &mut |_| {}).unwrap_err();
    assert!(matches!(gone, ImageError::Unknown(_)), "{gone}");
    assert_eq!(collect(&store, &keep(&[kept]), Duration::ZERO).unwrap(), Collected::default());

    // The image can be imported again.
    add(image(b"other"));
    prepare(&store, &unwanted, &mut |_| {}).unwrap();
}

#[test]
fn unreadable_image_aborts_collection() {
    if !has_tools() {
        return;
    }
    let cache = tempfile::tempdir().unwrap();
    let store = Store::open(cache.path()).unwrap();
    let add = |layout: Layout| import(&store, &layout.archive()[..], &mut |_| {}).unwrap().digest;
    let broken = add(image(b"a"));
    let other = add(image(b"b"));
    let manifest = cache.path().join("images/blobs/sha256").join(broken.hex());
    std::fs::write(&manifest, b"{}").unwrap();
    let error = collect(&store, &keep(&[broken]), Duration::ZERO).unwrap_err();
    assert!(matches!(error, ImageError::WrongDigest { .. }), "{error}");
    prepare(&store, &other, &mut |_| {}).unwrap();
}

/// A reader that blocks until it is released.
struct Held(mpsc::Receiver<()>, std::io::Cursor<Vec<u8>>);

impl Read for Held {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let _ = self.0.recv();
        self.1.read(into)
    }
}

#[test]
fn collection_does_not_overlap_an_import() {
    if !has_tools() {
        return;
    }
    let cache = tempfile::tempdir().unwrap();
    let store = Store::open(cache.path()).unwrap();
    let layout = image(b"x");
    let digest = import(&store, &layout.archive()[..], &mut |_| {}).unwrap().digest;
    // Import again and stall midway. The import relies on blobs that no retained image references.
    let (go, held) = mpsc::channel();
    let again = store.clone();
    let archive = layout.archive();
    let importing = std::thread::spawn(move || {
        import(&again, Held(held, std::io::Cursor::new(archive)), &mut |_| {}).unwrap()
    });
    go.send(()).unwrap();
    let cleaned = store.clone();
    let collecting = std::thread::spawn(move || collect(&cleaned, &keep(&[]), Duration::ZERO));
    drop(go);
    assert_eq!(importing.join().unwrap().digest, digest);
    // Collection runs before or after the import, never during it.
    let _ = collecting.join().unwrap().unwrap();
    match prepare(&store, &digest, &mut |_| {}) {
        Ok(_) | Err(ImageError::Unknown(_)) => {}
        Err(error) => panic!("half of the image is left: {error}"),
    }
}

fn evict_all(eviction: Eviction) {
    let all = (0..eviction.entries().len()).collect();
    eviction.delete(&all).unwrap();
}

/// A collector that evicts all that it can, in the middle of every write.
#[derive(Debug)]
struct Greedy(Store);

impl Reclaim for Greedy {
    fn reclaim(&self, _dir: &Path, _bytes: u64) {
        if let Ok(eviction) = Eviction::begin(&self.0) {
            evict_all(eviction);
        }
    }
}

#[derive(Debug, Clone)]
enum Step {
    Import(u8),
    LookUp,
    Release,
    Begin,
    Delete,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn an_eviction_spares_what_is_used_before_it_ends(
        steps in proptest::collection::vec(prop_oneof![
            (0..3_u8).prop_map(Step::Import),
            Just(Step::LookUp), Just(Step::Release), Just(Step::Begin), Just(Step::Delete),
        ], 24),
    ) {
        if !has_tools() {
            return Ok(());
        }
        let cache = tempfile::tempdir().unwrap();
        let store = Store::open(cache.path()).unwrap();
        let writer = store.for_tenant("ada").with_collector(Arc::new(Greedy(store.clone())));
        let mut leases = Vec::new();
        let mut used = BTreeSet::new();
        let mut eviction = None;
        for step in steps.into_iter().chain([Step::Delete, Step::Release, Step::Begin, Step::Delete]) {
            match step {
                Step::Import(own) => {
                    let leased = writer.leased();
                    let archive = image(&[own]).archive();
                    let digest = import(&leased, &archive[..], &mut |_| {}).unwrap().digest;
                    used.insert(digest);
                    leases.push((digest, leased));
                }
                Step::LookUp => {
                    let first = store.list().unwrap().first().map(|image| image.digest);
                    used.extend(first.filter(|digest| store.has_image(digest)));
                }
                Step::Release => leases.clear(),
                Step::Begin if eviction.is_some() => prop_assert!(Eviction::begin(&store).is_err()),
                Step::Begin => {
                    eviction = Some(Eviction::begin(&store).unwrap());
                    used = leases.iter().map(|(digest, _)| *digest).collect();
                }
                Step::Delete => {
                    let Some(eviction) = eviction.take() else { continue };
                    evict_all(eviction);
                    let left = store.list().unwrap().into_iter().map(|image| image.digest);
                    prop_assert_eq!(&left.collect::<BTreeSet<_>>(), &used);
                    for digest in &used {
                        export(&store, digest, "", std::io::sink(), &mut |_| {}).unwrap();
                        prepare(&store, digest, &mut |_| panic!("a disk is rebuilt")).unwrap();
                    }
                }
            }
        }
        prop_assert!(Eviction::begin(&store).unwrap().parts().is_empty());
    }
}

#[test]
fn an_eviction_keeps_the_layers_of_a_retained_image_with_a_damaged_manifest() {
    if !has_tools() {
        return;
    }
    let cache = tempfile::tempdir().unwrap();
    let store = Store::open(cache.path()).unwrap();
    let digest = import(&store, &image(b"own").archive()[..], &mut |_| {}).unwrap().digest;
    std::fs::write(cache.path().join("images/blobs/sha256").join(digest.hex()), "{").unwrap();
    let eviction = Eviction::begin(&store).unwrap();
    let entries = eviction.entries().iter().enumerate();
    let others: BTreeSet<_> =
        entries.filter(|(_, entry)| entry.kind != Kind::Image).map(|(index, _)| index).collect();
    assert!(!others.is_empty());
    assert_eq!(eviction.delete(&others).unwrap(), 0);
}
