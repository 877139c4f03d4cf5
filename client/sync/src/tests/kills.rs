//! A barrier is interrupted at every possible point, and the user goes on working. The outcome must
//! equal that of an uninterrupted run: no write is lost, and no file comes back.
//!
//! `random_work.rs` describes the variables that choose the seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::duplex;
use towline_proto::v1::FilesOpen;

use super::support::{Ends, Pair, Random, framed, only_once, seeds, serve, tree, write};
use crate::ledger::crashes;
use crate::{CONFLICTS, Direction};

/// The number of directories in a scenario. Each gets one change.
const DIRECTORIES: usize = 8;

/// A change to one directory, before the interrupted barrier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Create,
    CreateLarge,
    CreateDirectory,
    CreateSymlink,
    Edit,
    Delete,
    /// The other side's copy has a new change time, and is otherwise the same.
    DeleteTouched,
    DeleteDirectory,
    /// The other side has an ignored file in the directory.
    RenameDirectory,
    Chmod,
    /// The file gets a new change time, and is otherwise the same.
    Touch,
    EditOnBothSides,
}

const CHANGES: [Change; 12] = [
    Change::Create,
    Change::CreateLarge,
    Change::CreateDirectory,
    Change::CreateSymlink,
    Change::Edit,
    Change::Delete,
    Change::DeleteTouched,
    Change::DeleteDirectory,
    Change::RenameDirectory,
    Change::Chmod,
    Change::Touch,
    Change::EditOnBothSides,
];

/// One directory's part in a scenario.
#[derive(Debug, Clone, Copy)]
struct Part {
    change: Change,
    is_local: bool,
    /// After the interruption, the change is undone, or the changed file is deleted.
    is_undone: bool,
}

/// The way in which a barrier is interrupted.
#[derive(Debug, Clone, Copy)]
enum Interruption {
    None,
    /// The daemon is killed after this many writes.
    KillAtWrite(u64),
    /// It is killed once this many frames have passed in one direction.
    KillAtFrame(u64, Direction),
    /// The guest agent is killed instead, and restarts.
    RestartGuestAtFrame(u64, Direction),
}

/// The files of both sides, and the contents of the conflict copies.
type Outcome = ([BTreeMap<PathBuf, String>; 2], BTreeSet<Vec<u8>>);

fn scenario(seed: u64) -> Vec<Part> {
    let mut random = Random::new(seed);
    let parts = (0..DIRECTORIES).map(|_| Part {
        change: CHANGES[random.below(CHANGES.len())],
        is_local: random.below(2) == 0,
        is_undone: random.below(2) == 0,
    });
    parts.collect()
}

impl Part {
    /// Returns its directory on the side that changes it, and on the other side.
    fn directories(self, pair: &Pair, index: usize) -> [PathBuf; 2] {
        let mut sides = [pair.laptop(), pair.guest()].map(|side| side.join(index.to_string()));
        if !self.is_local {
            sides.reverse();
        }
        sides
    }

    fn make(self, [own, other]: &[PathBuf; 2]) {
        match self.change {
            Change::Create => write(&own.join("new"), "new"),
            Change::CreateLarge => write(&own.join("new"), &"large".repeat(30_000)),
            Change::CreateDirectory => write(&own.join("new/inside"), "new"),
            Change::CreateSymlink => symlink("file", own.join("new")).unwrap(),
            Change::Edit => write(&own.join("file"), "again"),
            Change::Delete => fs::remove_file(own.join("file")).unwrap(),
            Change::DeleteTouched => {
                touch(&other.join("file"));
                fs::remove_file(own.join("file")).unwrap();
            }
            Change::DeleteDirectory => fs::remove_dir_all(own.join("sub")).unwrap(),
            Change::RenameDirectory => {
                write(&other.join("sub/result.out"), "the only copy");
                fs::rename(own.join("sub"), own.join("renamed")).unwrap();
            }
            Change::Chmod => {
                fs::set_permissions(own.join("file"), fs::Permissions::from_mode(0o755)).unwrap();
            }
            Change::Touch => touch(&own.join("file")),
            Change::EditOnBothSides => {
                write(&own.join("file"), "one version");
                write(&other.join("file"), "another version");
            }
        }
    }

    fn undo(self, [own, other]: &[PathBuf; 2]) {
        match self.change {
            Change::Create | Change::CreateLarge | Change::CreateSymlink => {
                fs::remove_file(own.join("new")).unwrap();
            }
            Change::CreateDirectory => fs::remove_dir_all(own.join("new")).unwrap(),
            Change::Edit | Change::Delete | Change::DeleteTouched => {
                write(&own.join("file"), "first");
            }
            Change::DeleteDirectory => write(&own.join("sub/file"), "first"),
            Change::Chmod => fs::remove_file(own.join("file")).unwrap(),
            Change::Touch => fs::remove_file(other.join("file")).unwrap(),
            Change::RenameDirectory | Change::EditOnBothSides => {}
        }
    }
}

fn touch(file: &Path) {
    fs::set_permissions(file, file.metadata().unwrap().permissions()).unwrap();
}

/// Returns a stream that breaks after this many frames in one direction, and then calls `on_break`.
fn break_after(
    guest: PathBuf,
    open: FilesOpen,
    (frames, direction): (u64, Direction),
    on_break: impl FnOnce() + Send + 'static,
) -> Ends {
    let (near, middle_near) = duplex(16 << 10);
    let (middle_far, far) = duplex(16 << 10);
    serve(guest, open, far);

    tokio::spawn(async move {
        let (mut from_client, mut to_client) = framed(middle_near);
        let (mut from_guest, mut to_guest) = framed(middle_far);
        let mut left = frames;
        let mut uncounted = u64::MAX;
        let (up_left, down_left) = match direction {
            Direction::Up => (&mut left, &mut uncounted),
            Direction::Down => (&mut uncounted, &mut left),
        };

        tokio::select! {
            () = async {
                while let Ok(Some(frame)) = from_client.next().await {
                    let _ = to_guest.send(&frame).await;
                    *up_left -= 1;
                    if *up_left == 0 {
                        break;
                    }
                }
            } => {}
            () = async {
                while let Ok(Some(frame)) = from_guest.next().await {
                    let _ = to_client.send(&frame).await;
                    *down_left -= 1;
                    if *down_left == 0 {
                        break;
                    }
                }
            } => {}
        }
        if left == 0 {
            on_break();
        }

        // The guest applies what it has received, and the test continues only after that.
        let _ = to_guest.finish().await;
        while let Ok(Some(_)) = from_guest.next().await {}
        let _ = to_client.finish().await;
    });
    framed(near)
}

/// Runs a barrier with an interruption. Returns false if it has ended before that point.
async fn interrupt(pair: &mut Pair, interruption: Interruption) -> bool {
    let (point, kills_daemon) = match interruption {
        Interruption::None => return pair.attempt(Direction::Down, pair.opener()).await.is_err(),
        Interruption::KillAtWrite(writes) => {
            let is_interrupted = pair.kill_after(writes, Direction::Down).await.is_none();
            // This waits for the guest's lock, which the killed session's last frames may hold.
            drop(towline_guest_agent::files::close(pair.guest()).await);
            return is_interrupted;
        }
        Interruption::KillAtFrame(frames, direction) => ((frames, direction), true),
        Interruption::RestartGuestAtFrame(frames, direction) => ((frames, direction), false),
    };

    let has_broken = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&has_broken);
    let guest = pair.guest().to_owned();
    let state = pair.state().to_owned();
    let open = only_once(move |open| {
        let has_broken = Arc::clone(&shared);
        let state = state.clone();
        Ok(break_after(guest.clone(), open, point, move || {
            has_broken.store(true, Ordering::Relaxed);
            if kills_daemon {
                crashes::kill_after(&state, 0);
            }
        }))
    });

    let _ = pair.attempt(Direction::Down, open).await;
    drop(towline_guest_agent::files::close(pair.guest()).await);
    crashes::revive(pair.state());
    if !kills_daemon {
        pair.restart_guest();
    }
    has_broken.load(Ordering::Relaxed)
}

/// Plays a scenario. Returns its outcome, and whether the interruption has happened.
async fn play(parts: &[Part], interruption: Interruption) -> (Outcome, bool) {
    let mut pair = Pair::quick();
    write(&pair.laptop().join(".gitignore"), "*.out\n");
    for index in 0..parts.len() {
        write(&pair.laptop().join(format!("{index}/file")), "first");
        write(&pair.laptop().join(format!("{index}/sub/file")), "first");
    }
    pair.push().await;

    for (index, part) in parts.iter().enumerate() {
        part.make(&part.directories(&pair, index));
    }
    let is_interrupted = interrupt(&mut pair, interruption).await;
    for (index, part) in parts.iter().enumerate().filter(|(_, part)| part.is_undone) {
        part.undo(&part.directories(&pair, index));
    }

    let report = pair.pull().await;
    assert_eq!(report.reasons().next(), None, "{interruption:?}");
    let copies = pair.laptop().join(CONFLICTS);
    let names = if copies.exists() { tree(&copies) } else { BTreeMap::new() };
    let copies = names.keys().filter_map(|name| fs::read(copies.join(name)).ok()).collect();
    (([contents(pair.laptop()), contents(pair.guest())], copies), is_interrupted)
}

/// Describes a tree without its modification times, which differ between runs.
fn contents(side: &Path) -> BTreeMap<PathBuf, String> {
    let mut described = tree(side);
    described.retain(|path, _| !path.starts_with(".tow-stage"));
    for description in described.values_mut().filter(|text| text.starts_with("file")) {
        let words: Vec<&str> = description.split(' ').collect();
        *description = format!("file {} {}", words[1], words[3]);
    }
    described
}

/// Interrupts a scenario at the points 1, 2, 3 and so on, until it ends before the point.
async fn sweep(seed: u64, parts: &[Part], at: impl Fn(u64) -> Interruption) {
    let (expected, _) = play(parts, Interruption::None).await;
    for point in 1.. {
        let (outcome, is_interrupted) = play(parts, at(point)).await;
        assert_eq!(outcome, expected, "seed {seed}, {:?}: {parts:#?}", at(point));
        if !is_interrupted {
            assert!(point > 2, "the barrier was hardly interrupted");
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_killed_after_any_write_changes_no_outcome() {
    for seed in seeds(3) {
        sweep(seed, &scenario(seed), Interruption::KillAtWrite).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_revives_no_file_that_had_only_its_metadata_changed() {
    let mut parts = Vec::new();
    for is_local in [true, false] {
        parts.push(Part { change: Change::DeleteTouched, is_local, is_undone: false });
        parts.push(Part { change: Change::Touch, is_local, is_undone: true });
        parts.push(Part { change: Change::Chmod, is_local, is_undone: true });
    }

    sweep(0, &parts, Interruption::KillAtWrite).await;
    sweep(0, &parts, |frames| Interruption::KillAtFrame(frames, Direction::Up)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_killed_at_any_message_changes_no_outcome() {
    for seed in seeds(2) {
        for direction in [Direction::Up, Direction::Down] {
            sweep(seed, &scenario(seed), |frames| Interruption::KillAtFrame(frames, direction))
                .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_killed_at_any_message_changes_no_outcome() {
    for seed in seeds(2) {
        // A crashed sandbox loses its last writes, so sync must not believe that it has undone them.
        let mut parts = scenario(seed);
        for part in &mut parts {
            part.is_undone &= part.is_local != (part.change == Change::Touch);
        }

        for direction in [Direction::Up, Direction::Down] {
            sweep(seed, &parts, |frames| Interruption::RestartGuestAtFrame(frames, direction))
                .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_barrier_has_answered_survives_a_kill() {
    let pair = Pair::quick();
    write(&pair.laptop().join("uploaded"), "local");
    write(&pair.guest().join("downloaded"), "remote");
    assert!(pair.kill_after(u64::MAX, Direction::Down).await.is_some());

    fs::remove_file(pair.laptop().join("downloaded")).unwrap();
    fs::remove_file(pair.guest().join("uploaded")).unwrap();
    pair.pull().await;
    assert_eq!([tree(pair.laptop()), tree(pair.guest())], [BTreeMap::new(), BTreeMap::new()]);
}
