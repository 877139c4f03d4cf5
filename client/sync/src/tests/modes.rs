//! A mode change on either side propagates, regardless of changes to the content.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use super::support::{Pair, Random, sized, tree, write};
use crate::Direction;

const ROUNDS: usize = 400;
const MODES: [u32; 3] = [0o644, 0o755, 0o600];

/// One barrier suffices: the side that changed the mode wins, or the client if both did.
#[tokio::test(flavor = "multi_thread")]
async fn one_barrier_syncs_modes_and_reverts_none() {
    let pair = Pair::quick();
    let mut random = Random::new(1);
    let sides = [pair.laptop(), pair.guest()].map(|side| side.join("f"));
    write(&sides[0], "text 0");
    set(&sides[0], MODES[0]);
    pair.push().await;
    let mut agreed = MODES[0];
    let mut past = Vec::new();
    for round in 0..sized(ROUNDS / 3, ROUNDS) {
        // Two edits would be a conflict, in which the laptop's version wins with its mode.
        let work = match random.below(5) {
            0 => None,
            1 => Some((random.below(2), fs::read_to_string(&sides[0]).unwrap())),
            2 => Some((random.below(2), format!("text {}", round % 10))),
            _ => Some((random.below(2), format!("longer {}", "x".repeat(round)))),
        };
        if let Some((side, text)) = &work {
            match random.below(2) {
                0 => write(&sides[*side], text),
                _ => fs::write(&sides[*side], text).unwrap(),
            }
        }
        for side in &sides {
            if random.below(3) == 0 {
                set(side, MODES[random.below(MODES.len())]);
            }
        }
        // The barrier before a command does not scan the sandbox.
        let is_remote_unchanged = mode(&sides[1]) == agreed && !matches!(work, Some((1, _)));
        let direction = if is_remote_unchanged && random.below(2) == 0 {
            Direction::Up
        } else {
            Direction::Down
        };
        let [laptop, guest] = [mode(&sides[0]), mode(&sides[1])];
        let wanted = if laptop == agreed { guest } else { laptop };
        let edited = work.map(|(side, text)| (side, text.len()));
        past.push(format!("{agreed:o}: {laptop:o} {guest:o} {edited:?} {direction:?}"));
        let report = pair.attempt(direction, pair.opener()).await.unwrap();
        let found = [mode(&sides[0]), mode(&sides[1])];
        let last = &past[past.len().saturating_sub(3)..];
        assert_eq!(found, [wanted; 2], "{wanted:o} wanted after {last:#?}: {report:?}");
        agreed = wanted;
    }
}

/// One barrier brings any change in read-only directories, and leaves each with the sandbox's mode.
#[tokio::test(flavor = "multi_thread")]
async fn one_barrier_downloads_read_only_directories() {
    let pair = Pair::quick();
    let mut random = Random::new(1);
    let directories = ["a", "a/b", "a/b/c", "d"].map(|name| pair.guest().join(name));
    let existing = || directories.iter().filter(|directory| directory.exists());
    pair.push().await;
    for round in 0..sized(ROUNDS / 4, ROUNDS) {
        let before: Vec<_> = existing().map(|directory| (directory, mode(directory))).collect();
        existing().for_each(|directory| set(directory, 0o755));
        let changed = &directories[random.below(directories.len())];
        match random.below(4) {
            0 if changed.exists() => fs::remove_dir_all(changed).unwrap(),
            1 => {}
            _ => write(&changed.join(random.one_of(&["f", "g"])), &format!("text {round}")),
        }
        for directory in existing() {
            let kept = before.iter().find(|(other, _)| *other == directory).map(|(_, mode)| *mode);
            let other = [0o755, 0o555, 0o500][random.below(3)];
            set(directory, kept.filter(|_| random.below(2) == 0).unwrap_or(other));
        }
        let wanted = tree(pair.guest());
        let report = pair.pull().await;
        assert_eq!(tree(pair.laptop()), wanted, "round {round}: {report:?}");
        assert_eq!(tree(pair.guest()), wanted, "round {round}: {report:?}");
    }
    // Without root, the scratch directory could not be removed otherwise.
    existing().for_each(|directory| set(directory, 0o755));
    pair.pull().await;
}

/// A fresh upload is fetched again to verify it. Unlocking its directory could undo a local `chmod`.
#[tokio::test(flavor = "multi_thread")]
async fn verifying_an_upload_leaves_its_read_only_directory_alone() {
    let pair = Pair::quick();
    let directory = pair.laptop().join("d");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("f"), "fresh").unwrap();
    pair.push().await;
    set(&directory, 0o555);
    let changed_at = || fs::metadata(&directory).map(|meta| (meta.ctime(), meta.ctime_nsec()));
    let before = changed_at().unwrap();
    write(&pair.guest().join("d/f"), "fresh");
    pair.pull().await;
    assert_eq!(changed_at().unwrap(), before);
    [directory, pair.guest().join("d")].iter().for_each(|directory| set(directory, 0o755));
}

fn set(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}
