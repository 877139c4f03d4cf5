//! Streams that break at any point, and racing edits: nothing is lost, and the next barrier repairs
//! the trees.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
use towline_proto::v1::FilesOpen;

use super::support::{Ends, Pair, framed, read, serve, tree, write};
use crate::Direction;

/// Returns a stream that is cut after so many bytes in one of its directions.
pub(super) fn cut_after(guest: PathBuf, open: FilesOpen, bytes: u64, up: bool) -> Ends {
    let (near, middle_near) = duplex(16 << 10);
    let (middle_far, far) = duplex(16 << 10);
    serve(guest, open, far);
    tokio::spawn(async move {
        let (near_read, mut near_write) = split(middle_near);
        let (far_read, mut far_write) = split(middle_far);
        let (up_max, down_max) = if up { (bytes, u64::MAX) } else { (u64::MAX, bytes) };
        let mut up = near_read.take(up_max);
        let mut down = far_read.take(down_max);
        // The first direction to end drops the whole stream.
        tokio::select! {
            _ = tokio::io::copy(&mut up, &mut far_write) => {}
            _ = tokio::io::copy(&mut down, &mut near_write) => {}
        }
        let _ = (near_write.shutdown().await, far_write.shutdown().await);
    });
    framed(near)
}

/// Applies every kind of change to both sides of a synced tree.
fn scenario(pair: &Pair) {
    for number in 0..30 {
        write(&pair.laptop().join(format!("new/{number}")), &"n".repeat(number * 400));
    }
    write(&pair.laptop().join("edited-here"), "edited on the laptop");
    fs::remove_file(pair.laptop().join("deleted-here")).unwrap();
    for number in 0..30 {
        write(&pair.guest().join(format!("made/{number}")), &"m".repeat(number * 400));
    }
    write(&pair.guest().join("large"), &"large ".repeat(40_000));
    write(&pair.guest().join("edited-there"), "edited in the sandbox");
    fs::remove_file(pair.guest().join("deleted-there")).unwrap();
    write(&pair.laptop().join("both"), "laptop's version");
    write(&pair.guest().join("both"), "sandbox's version");
}

fn check_whole(pair: &Pair) {
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    let laptop = pair.laptop();
    assert_eq!(read(&laptop.join("edited-here")), "edited on the laptop");
    assert_eq!(read(&laptop.join("edited-there")), "edited in the sandbox");
    assert_eq!(read(&laptop.join("both")), "laptop's version");
    assert_eq!(read(&laptop.join("large")).len(), 240_000);
    assert!(!laptop.join("deleted-here").exists() && !laptop.join("deleted-there").exists());
    for number in 0..30 {
        assert_eq!(read(&laptop.join(format!("new/{number}"))).len(), number * 400);
        assert_eq!(read(&laptop.join(format!("made/{number}"))).len(), number * 400);
    }
    let kept: Vec<_> = fs::read_dir(laptop.join(".tow/conflicts")).unwrap().flatten().collect();
    assert!(!kept.is_empty(), "the sandbox's version is kept");
    for version in kept {
        assert_eq!(read(&version.path()), "sandbox's version");
    }
    let stages = [laptop.join(".tow-stage"), pair.guest().with_file_name(".tow-stage")];
    assert!(!stages.iter().any(|stage| stage.exists()));
}

async fn cut_and_repair(bytes: u64, up: bool, direction: Direction) {
    let pair = Pair::quick();
    for name in ["edited-here", "edited-there", "deleted-here", "deleted-there", "both", "kept"] {
        write(&pair.laptop().join(name), "base");
    }
    pair.push().await;
    scenario(&pair);
    let opened = AtomicU32::new(0);
    let guest = pair.guest().to_owned();
    let cut = move |open: FilesOpen| {
        // The second stream fails to open, so that the barrier ends half done.
        match opened.fetch_add(1, Ordering::Relaxed) {
            0 => Ok(cut_after(guest.clone(), open, bytes, up)),
            _ => Err(anyhow::anyhow!("no way")),
        }
    };
    let first = pair.attempt(direction, cut).await;
    if first.is_err() {
        assert_eq!(read(&pair.laptop().join("both")), "laptop's version");
        assert_eq!(read(&pair.laptop().join("edited-here")), "edited on the laptop");
    }
    pair.pull().await;
    check_whole(&pair);
    let rest = pair.pull().await;
    assert_eq!((rest.came_down, rest.went_up, rest.conflicts.len()), (0, 0, 0), "{rest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_after_the_last_byte_leaves_no_stage_behind() {
    // The exact offset varies between runs, so try a range around the scenario's size.
    for bytes in (417_000..420_000).step_by(300) {
        cut_and_repair(bytes, false, Direction::Down).await;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn a_cut_anywhere_is_repaired(bytes in 0u64..420_000, up: bool, before: bool) {
        let direction = if before { Direction::Up } else { Direction::Down };
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(cut_and_repair(bytes, up, direction));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_during_a_barrier_are_never_lost() {
    let pair = Pair::new();
    for number in 0..200 {
        write(&pair.laptop().join(format!("f{number}")), "base");
    }
    pair.push().await;
    for number in 0..200 {
        write(&pair.guest().join(format!("f{number}")), &format!("sandbox {number}"));
    }
    let laptop = pair.laptop().to_owned();
    let editor = tokio::task::spawn_blocking(move || {
        for number in (0..200).rev() {
            fs::write(laptop.join(format!("f{number}")), format!("the laptop's edit {number}"))
                .unwrap();
        }
    });
    let report = pair.pull().await;
    editor.await.unwrap();
    pair.pull().await;
    for number in 0..200 {
        assert_eq!(
            read(&pair.laptop().join(format!("f{number}"))),
            format!("the laptop's edit {number}"),
            "{report:?}"
        );
    }
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_edit_after_the_last_scan_is_not_overwritten() {
    let pair = Pair::new();
    write(&pair.laptop().join("f"), "base");
    pair.push().await;
    write(&pair.guest().join("f"), "a process in the sandbox wrote this");
    write(&pair.laptop().join("f"), "and the user this");
    let report = pair.push().await;
    assert_eq!(read(&pair.guest().join("f")), "and the user this");
    assert_eq!(
        read(&pair.laptop().join(".tow/conflicts/f.1")),
        "a process in the sandbox wrote this"
    );
    assert_eq!(report.conflicts.len(), 1);
}
