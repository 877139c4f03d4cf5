//! With a chunk store on the node, each chunk crosses the link only once.

use std::fs;
use std::mem::MaybeUninit;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use rustix::fs::inotify;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
use towline_filesync::tree::Root;
use towline_filesync::{ContentId, TreePath};
use towline_node_agent::tunnel::chunks::{Chunks, FOLDER};
use towline_proto::ids::SandboxId;
use towline_proto::v1::FilesOpen;

use super::support::{Ends, Pair, Random, barrier, framed, serve, tree};
use crate::Direction;
use crate::transfer::digests::{self, DigestCache};

const MIB: u64 = 1 << 20;

/// A node, and the link to it.
struct Node {
    data: TempDir,
    chunks: Chunks,
    /// The bytes uploaded, and the count at which the link is cut once.
    sent: AtomicU64,
    cut_at: AtomicU64,
}

impl Node {
    fn new(mib: u64) -> Arc<Self> {
        let data = tempfile::tempdir().unwrap();
        let chunks = Chunks::open(data.path(), mib).unwrap();
        Arc::new(Self { data, chunks, sent: 0.into(), cut_at: u64::MAX.into() })
    }

    fn opener(self: &Arc<Self>, pair: &Pair) -> impl Fn(FilesOpen) -> anyhow::Result<Ends> + use<> {
        let node = Arc::clone(self);
        let root = pair.guest().to_owned();
        move |open| {
            let [(laptop, near), (far, ours), (theirs, guest)] = [64 << 10; 3].map(duplex);
            let sandbox = SandboxId::try_from(&open.session_id[..]).unwrap();
            let access = node.chunks.access(sandbox, "shop", "ann").unwrap();
            serve(root.clone(), open, guest);
            let (from_laptop, to_laptop) = framed(ours);
            let (from_guest, to_guest) = framed(theirs);
            let carrying = access.carry(from_laptop, to_laptop, from_guest, to_guest);
            let node = Arc::clone(&node);
            tokio::spawn(async move {
                let (mut near_read, mut near) = split(near);
                let (mut far_read, mut far) = split(far);
                let up = async {
                    let mut bytes = vec![0; 64 << 10];
                    while let Ok(len @ 1..) = near_read.read(&mut bytes).await
                        && node.lets_pass(len)
                        && far.write_all(&bytes[..len]).await.is_ok()
                    {}
                };
                // The first task to end cancels the others.
                tokio::select! {
                    () = up => {}
                    _ = carrying => {}
                    _ = tokio::io::copy(&mut far_read, &mut near) => {}
                }
            });
            Ok(framed(laptop))
        }
    }

    fn lets_pass(&self, len: usize) -> bool {
        let sent = self.sent.fetch_add(len as u64, Ordering::Relaxed);
        let cut = |at| (sent >= at).then_some(u64::MAX);
        self.cut_at.try_update(Ordering::Relaxed, Ordering::Relaxed, cut).is_err()
    }

    /// Syncs both trees and returns the bytes uploaded.
    async fn push(self: &Arc<Self>, pair: &Pair) -> u64 {
        pair.attempt(Direction::Up, self.opener(pair)).await.unwrap();
        assert_eq!(tree(pair.laptop()), tree(pair.guest()));
        self.sent.swap(0, Ordering::Relaxed)
    }
}

fn noise(seed: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Writes 24 MiB of incompressible data, more than the offer window.
fn project(folder: &Path) {
    fs::create_dir(folder.join("src")).unwrap();
    for number in 0..256 {
        fs::write(folder.join(format!("src/{number}")), noise(number, 16 << 10)).unwrap();
    }
    fs::write(folder.join("weights"), noise(256, 20 << 20)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_sandbox_a_rename_and_a_change_in_a_long_file_cost_few_bytes() {
    let node = Node::new(64);
    let first = Pair::new();
    let second = Pair::new();
    project(first.laptop());
    project(second.laptop());
    assert!((24 * MIB..25 * MIB).contains(&node.push(&first).await));
    assert!(node.push(&second).await < MIB / 2);
    fs::rename(second.laptop().join("src"), second.laptop().join("lib")).unwrap();
    assert!(node.push(&second).await < MIB);
    let mut weights = noise(256, 20 << 20);
    weights[10 << 20] ^= 1;
    weights.extend(b"and more");
    fs::write(second.laptop().join("weights"), weights).unwrap();
    assert!(node.push(&second).await < MIB / 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_edit_makes_no_chunk_offer() {
    let node = Node::new(64);
    let pair = Pair::new();
    fs::write(pair.laptop().join("main.rs"), noise(0, 200 << 10)).unwrap();
    node.push(&pair).await;
    assert!(!node.data.path().join(FOLDER).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn barrier_requests_do_not_block_chunk_replies() {
    let node = Node::new(64);
    let pair = Pair::new();
    fs::write(pair.laptop().join("weights"), noise(0, 40 << 20)).unwrap();
    let live = pair.start_session(node.opener(&pair));
    let mut all = tokio::task::JoinSet::new();
    for number in 0..16 {
        while node.sent.load(Ordering::Relaxed) < number * MIB {
            tokio::task::yield_now().await;
        }
        let handle = live.handle();
        all.spawn(async move { barrier(&handle, Direction::Up).await });
    }
    all.join_all().await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trees_converge_despite_broken_links_and_eviction() {
    let node = Node::new(4);
    let pair = Pair::quick();
    let mut random = Random::new(1);
    let live = pair.start_session(node.opener(&pair));
    for step in 0..60 {
        node.sent.store(0, Ordering::Relaxed);
        node.cut_at.store(random.below(1 << 20) as u64, Ordering::Relaxed);
        for _ in 0..8 {
            let len = [0, 300, 60_000, 65_536, 200_000, 900_000][random.below(6)];
            let path = pair.laptop().join(random.below(12).to_string());
            fs::write(path, noise(random.below(8), len)).unwrap();
        }
        fs::write(pair.guest().join("made"), noise(step, 100_000)).unwrap();
        for file in fs::read_dir(node.data.path().join(FOLDER)).into_iter().flatten().flatten() {
            if random.below(10) == 0 {
                fs::write(file.path(), noise(step, random.below(300_000))).unwrap();
            }
        }
        barrier(&live.handle(), Direction::Up).await;
        barrier(&live.handle(), Direction::Down).await;
        assert_eq!(tree(pair.laptop()), tree(pair.guest()), "step {step}");
    }
    live.end().await;
}

/// Writes a file that is old enough for the cache of digests.
fn write_old(path: &Path, content: &[u8]) {
    fs::write(path, content).unwrap();
    fs::File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_sandbox_gets_unchanged_files_without_a_read() {
    let node = Node::new(64);
    let first = Pair::new();
    // More than the offer window comes first, so the node has replied before the last files.
    write_old(&first.laptop().join("0-weights"), &noise(0, 20 << 20));
    for number in 100..200 {
        write_old(&first.laptop().join(number.to_string()), &noise(number, 1000));
    }
    let last = first.laptop().join("last");
    fs::create_dir(&last).unwrap();
    for (name, length) in [("edited", 500), ("large", 200_000), ("small", 600)] {
        write_old(&last.join(name), &noise(length, length));
    }
    node.push(&first).await;
    write_old(&last.join("edited"), &noise(1, 500));

    let watcher = inotify::init(inotify::CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watcher, &last, inotify::WatchFlags::ACCESS).unwrap();
    let second = first.another("second");
    second.attempt(Direction::Up, node.opener(&second)).await.unwrap();
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(&watcher, &mut buffer);
    let mut read = Vec::new();
    while let Ok(event) = events.next() {
        read.extend(event.file_name().map(|name| name.to_string_lossy().into_owned()));
    }
    assert_eq!(read, ["edited"]);
    assert_eq!(tree(second.laptop()), tree(second.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_no_longer_has_its_cached_digests_is_read_again() {
    let pair = Pair::new();
    write_old(&pair.laptop().join("weights"), &noise(0, 5 << 20));
    let path = TreePath::from_bytes(b"weights").unwrap();
    let entry = Root::open(pair.laptop()).unwrap().stat(&path).unwrap().unwrap();
    let entry = entry.with_content(Some(ContentId::of(b"older")));
    let cache = DigestCache::load(&pair.shared_state());
    cache.add(&path, &entry, &[(0, blake3::hash(b"older"))]);
    cache.save(&[(path.clone(), entry.clone())].into()).unwrap();
    Node::new(64).push(&pair).await;
    assert_eq!(DigestCache::load(&pair.shared_state()).get(&path, &entry).unwrap().1.len(), 80);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_sandboxes_get_the_folder_whatever_is_cached() {
    let nodes = [Node::new(64), Node::new(64), Node::new(4)];
    let folder = Pair::quick();
    let mut random = Random::new(2);
    write_old(&folder.laptop().join("0-weights"), &noise(0, 4 << 20));
    for step in 0..12 {
        // An edit keeps its file's size and modification time.
        for _ in 0..if step == 0 { 400 } else { 20 } {
            let number = random.below(200);
            let length = [0, 255, 256, 3000, 9000, 65_536, 65_537, 140_000][number % 8];
            let mut content = noise(random.below(50), length);
            content[..length.min(random.below(8) / 7 * 65_536)].fill(0);
            write_old(&folder.laptop().join(number.to_string()), &content);
        }
        let node = &nodes[random.below(3)];
        node.cut_at.store(random.below(8 << 20) as u64, Ordering::Relaxed);
        let sandbox = folder.another(&format!("sandbox-{step}"));
        node.push(&sandbox).await;
        fs::remove_dir_all(sandbox.guest()).unwrap();
    }
    assert!(folder.shared_state().join(digests::FILE).exists());
}
