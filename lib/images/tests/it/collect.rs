//! Garbage collection: the files that it removes and retains, and its exclusion of imports.
#![expect(clippy::unwrap_used, clippy::print_stderr, reason = "a panic in a helper fails the test")]

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use towline_images::fixture::{Layer, Layout};
use towline_images::{Collected, Digest, ImageError, Store, collect, import, prepare};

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
    let (kept, unwanted) = (add(image(&[1; 50_000])), add(image(b"other")));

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
    let (broken, other) = (add(image(b"a")), add(image(b"b")));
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
    let (again, archive) = (store.clone(), layout.archive());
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
