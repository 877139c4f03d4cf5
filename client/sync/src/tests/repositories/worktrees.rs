//! Random git commands in several worktrees of one repository, each with a sandbox, while the user works
//! in the main checkout. The variables are those of `generated.rs`.

use std::process::Output;

use super::generated::{command, seeds};
use super::outer::{Sandbox, layout};
use super::{DESCRIBE, describe, sh, try_sh};
use crate::tests::support::{Random, barrier, number, sized, verify};
use crate::{Direction, SyncSession};

const TREES: [&str; 3] = ["one", "two", "three"];
const ADD_TREES: &str = "for tree in one two three; do git -C main worktree add -q ../$tree; done";

async fn start(parent: &std::path::Path) -> Vec<(Sandbox, SyncSession)> {
    let mut all = Vec::new();
    for tree in TREES {
        let sandbox = Sandbox::unsynced(&parent.join(tree)).await;
        let live = sandbox.pair.start_session(sandbox.pair.opener());
        sync_quietly(&live, Direction::Up).await;
        all.push((sandbox, live));
    }
    all
}

async fn sync_quietly(live: &SyncSession, direction: Direction) {
    assert_eq!(barrier(&live.handle(), direction).await.lines(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn random_commands_in_several_worktrees_give_what_one_repository_gives() {
    for (seed, format) in seeds() {
        let [(synced, ..), (plain, ..)] = [(); 2].map(|()| layout(format, ADD_TREES));
        let mut sandboxes = start(synced.path()).await;
        let mut random = Random::new(seed);

        let steps = number("TOWLINE_GIT_STEPS").unwrap_or(sized(15, 60) as u64);
        for step in 0..usize::try_from(steps).unwrap() {
            let place = random.below(TREES.len() + 1);
            let tree = TREES.get(place).unwrap_or(&"main");
            let sandbox = if random.below(4) == 0 { None } else { sandboxes.get(place) };
            let script = command(&mut random, step);
            let script = format!("git update-index -q --refresh >/dev/null || true; {script}");
            eprintln!(
                "TOWLINE_GIT_SEED={seed}, in {tree}, sandbox: {}: {script}",
                sandbox.is_some()
            );

            let expected = try_sh(&plain.path().join(tree), &script);
            let output = match sandbox {
                Some((sandbox, live)) => {
                    let output = sandbox.try_sh(&script);
                    sync_quietly(live, Direction::Down).await;
                    output
                }
                None => try_sh(&synced.path().join(tree), &script),
            };
            assert_eq!(output.status, expected.status, "{output:?}\n{expected:?}");

            if random.below(6) == 0 {
                let (sandbox, live) = &mut sandboxes[random.below(TREES.len())];
                let next = sandbox.pair.start_session(sandbox.pair.opener());
                std::mem::replace(live, next).end().await;
            }

            for (tree, (sandbox, live)) in TREES.iter().zip(&sandboxes) {
                sync_quietly(live, Direction::Up).await;
                let expected = describe(&plain.path().join(tree));
                assert_eq!(describe(&synced.path().join(tree)), expected, "{tree} on the laptop");
                assert_eq!(sandbox.sh(DESCRIBE), expected, "{tree} in its sandbox");
            }
            assert_eq!(describe(&synced.path().join("main")), describe(&plain.path().join("main")));
        }

        for (sandbox, live) in sandboxes {
            verify(&live.handle()).await;
            live.end().await;
            sandbox.sh("git fsck --strict --no-dangling");
        }
        sh(&synced.path().join("main"), "git fsck --strict --no-dangling");
    }
}

/// Commits on the current branch between random other commands, and returns the subjects in order.
fn commit_often(name: &str, seed: u64, run: impl Fn(&str) -> Output) -> String {
    let mut random = Random::new(seed);
    let mut subjects = String::new();
    for number in 0..sized(8, 25) {
        let subject = format!("{name}-{number}");
        let output =
            run(&format!("echo {subject} >{subject}; git add {subject}; git commit -m {subject}"));
        // Git gives up on a lock after a tenth of a second, also without sync.
        if output.status.success() {
            subjects += &format!("{subject}\n");
        } else {
            assert!(String::from_utf8_lossy(&output.stderr).contains("lock"), "{output:?}");
        }

        let branch = format!("git branch topic/{subject}");
        let amend = "git commit --amend --no-edit --date=now";
        run(random.one_of(&[
            "sleep 0.05",
            "sleep 0.3",
            "git pack-refs --all",
            "git gc",
            amend,
            &branch,
        ]));
    }
    subjects
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_in_all_worktrees_at_once_arrive_on_their_own_branches() {
    for (seed, format) in seeds() {
        eprintln!("TOWLINE_GIT_SEED={seed}");
        let (scratch, main, _) = layout(format, &format!("{ADD_TREES}; git -C main tag start"));
        let sandboxes = start(scratch.path()).await;

        let subjects: Vec<String> = std::thread::scope(|scope| {
            let mut workers = Vec::new();
            for ((tree, (sandbox, _)), offset) in TREES.iter().zip(&sandboxes).zip(1..) {
                let seed = seed * 4 + offset;
                workers.push(
                    scope.spawn(move || commit_often(tree, seed, |script| sandbox.try_sh(script))),
                );
            }
            workers.push(
                scope.spawn(|| commit_often("main", seed * 4, |script| try_sh(&main, script))),
            );
            workers.into_iter().map(|worker| worker.join().unwrap()).collect()
        });

        for (_, live) in &sandboxes {
            sync_quietly(live, Direction::Down).await;
        }
        for (tree, subjects) in TREES.iter().chain(&["main"]).zip(subjects) {
            assert_eq!(
                sh(&main, &format!("git log --reverse --format=%s start..{tree}")),
                subjects
            );
        }

        for (sandbox, live) in sandboxes {
            sync_quietly(&live, Direction::Up).await;
            live.end().await;
            assert_eq!(sandbox.sh(DESCRIBE), describe(sandbox.pair.laptop()));
            sandbox.sh("git fsck --strict --no-dangling");
        }
        sh(&main, "git fsck --strict --no-dangling");
    }
}
