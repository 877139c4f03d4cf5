//! With a chunk store on the node, each chunk crosses the link only once.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
use towline_node_agent::tunnel::chunks::{Chunks, FOLDER};
use towline_proto::ids::SandboxId;
use towline_proto::v1::FilesOpen;

use super::support::{Ends, Pair, Random, barrier, framed, serve, tree};
use crate::Direction;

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
        let (node, root) = (Arc::clone(self), pair.guest().to_owned());
        move |open| {
            let [(laptop, near), (far, ours), (theirs, guest)] = [64 << 10; 3].map(duplex);
            let sandbox = SandboxId::try_from(&open.session_id[..]).unwrap();
            let access = node.chunks.access(sandbox, "shop", "ann").unwrap();
            serve(root.clone(), open, guest);
            let ((from_laptop, to_laptop), (from_guest, to_guest)) = (framed(ours), framed(theirs));
            let carrying = access.carry(from_laptop, to_laptop, from_guest, to_guest);
            let node = Arc::clone(&node);
            tokio::spawn(async move {
                let ((mut near_read, mut near), (mut far_read, mut far)) =
                    (split(near), split(far));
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
        self.cut_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, cut).is_err()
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
    let (node, first, second) = (Node::new(64), Pair::new(), Pair::new());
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
    let (node, pair) = (Node::new(64), Pair::new());
    fs::write(pair.laptop().join("main.rs"), noise(0, 200 << 10)).unwrap();
    node.push(&pair).await;
    assert!(!node.data.path().join(FOLDER).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn barrier_requests_do_not_block_chunk_replies() {
    let (node, pair) = (Node::new(64), Pair::new());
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
    let (node, pair, mut random) = (Node::new(4), Pair::quick(), Random::new(1));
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
