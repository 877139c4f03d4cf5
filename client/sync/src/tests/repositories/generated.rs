//! Random git commands on both sides, with pauses, outages and killed daemons.
//!
//! `TOWLINE_GIT_SEEDS` sets the number of seeds; `TOWLINE_GIT_SEED` replays one.
//! `TOWLINE_GIT_STEPS` shortens the first two tests, and `conditions.rs` has further variables.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use towline_test_support::file_systems::Mount;

use super::whole::ADD_WORKTREE;
use super::{
    accept, assert_same, create, describe, describe_layout, held, ref_formats, sh, sides, try_sh,
};
use crate::tests::conditions;
use crate::tests::faults::cut_after;
use crate::tests::restores::{Checkpoint, boot};
use crate::tests::support::{Pair, Random, barrier, first_seeds, number, sized};
use crate::{Direction, Report, SyncSession};

const FILES: [&str; 5] = ["shared", "library", "added", "d/one", "d/two"];
const BRANCHES: [&str; 5] = ["main", "feature", "fix", "fix/one", "topic/a"];
const OPERATIONS: [&str; 5] = ["merge", "rebase", "cherry-pick", "revert", "am"];
const FLAGS: [&str; 2] = ["skip-worktree", "assume-unchanged"];

/// Ends every operation, and keeps the commits that it has made.
const QUIT: &str =
    "for command in am rebase cherry-pick revert merge; do git $command --quit || true; done
    git reset -q; git bisect reset HEAD || true";

/// Returns each seed to play, with the options of `git init` for it.
pub(super) fn seeds() -> Vec<(u64, &'static str)> {
    let all = first_seeds(number("TOWLINE_GIT_SEEDS").unwrap_or(2));
    let seeds = number("TOWLINE_GIT_SEED").map_or(all, |seed| seed..seed + 1);
    let mut formats = ref_formats();
    formats.extend(["", "--object-format=sha256"]);
    seeds.map(|seed| (seed, formats[usize::try_from(seed - 1).unwrap() % formats.len()])).collect()
}

/// Returns a random script. It may fail, as many do during an operation.
pub(super) fn command(random: &mut Random, step: usize) -> String {
    let file = random.one_of(&FILES);
    let branch = random.one_of(&BRANCHES);
    let other = random.one_of(&BRANCHES);
    // Each version has its own length, so that git notices it within the same second.
    let edit = format!("mkdir -p d; echo {} >{file}", "x".repeat(step + 10));
    let each_operation =
        |option: &str| OPERATIONS.map(|name| format!("git {name} {option}")).join(" || ");
    match random.below(36) {
        0..=5 => format!("{edit}; git add -A; git commit -m 'step {step}'"),
        6 => edit,
        7 => format!("{edit}; git add {file}"),
        8 => {
            format!("git {} {file}", random.one_of(&["rm -f", "rm --cached", "reset --", "add -N"]))
        }
        9 => format!("git commit --amend -m 'amended in step {step}'"),
        10 | 11 => format!("git switch {branch}"),
        12 => format!("git switch -c {branch} || git switch --detach {other}~"),
        13 => format!("git branch {} {branch}", random.one_of(&["-D", "-f", "-m"])),
        14 => format!("git tag -d v1 || git tag -am 'step {step}' v1 {branch}"),
        15 => {
            format!("git reset {} HEAD~", random.one_of(&["--soft", "--mixed", "--hard"]))
        }
        16 | 17 => format!(
            "git merge {} {branch}",
            random.one_of(&["", "--no-ff", "--squash", "--autostash"])
        ),
        18 | 19 => format!(
            "git rebase {} {branch}",
            random.one_of(&["", "--apply", "-ir", "--autostash", "-Xtheirs"])
        ),
        20 => "GIT_SEQUENCE_EDITOR='sed -i 1s/pick/edit/' git rebase -i HEAD~2".to_owned(),
        21 => format!("git cherry-pick {branch} {}", random.one_of(&["", other])),
        22 => format!("git revert {}", random.one_of(&["HEAD~", "HEAD~ HEAD"])),
        23 => {
            format!("git format-patch -2 --stdout {branch} | git am {}", random.one_of(&["", "-3"]))
        }
        24 => "git bisect good || git bisect start HEAD $(git rev-list --max-parents=0 HEAD)"
            .to_owned(),
        25 => "git bisect reset".to_owned(),
        26 => format!("git stash {}", random.one_of(&["", "-u", "pop", "drop"])),
        27 => format!("{edit}; git stash -u"),
        28 => {
            format!("git {}", random.one_of(&["gc --prune=now", "pack-refs --all", "repack -Ad"]))
        }
        29 => format!(
            "git {}",
            random.one_of(&[
                "status",
                "update-index --split-index",
                "update-index --index-version 4"
            ])
        ),
        30 | 31 => each_operation("--abort"),
        _ => format!("git add -A; {}", each_operation("--continue")),
    }
}

/// The run of one seed.
struct Game {
    seed: u64,
    random: Random,
    pair: Pair,
    live: Option<SyncSession>,
    /// The steps so far, which a failure prints.
    history: Vec<String>,
    /// The file system of the laptop's folder, which must outlive the pair.
    _mount: Option<Mount>,
}

impl Drop for Game {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}\nTOWLINE_GIT_SEED={} replays this failure",
                self.history.join("\n"),
                self.seed
            );
        }
    }
}

impl Game {
    async fn new(seed: u64, format: &str) -> Self {
        let mount = conditions::file_system().and_then(Mount::new);
        let pair = Pair::for_seed(seed, mount.as_ref());
        create(pair.laptop(), format);
        pair.push().await;
        Self {
            seed,
            random: Random::new(seed),
            pair,
            live: None,
            history: Vec::new(),
            _mount: mount,
        }
    }

    fn command(&mut self) -> String {
        command(&mut self.random, self.history.len())
    }

    /// Returns a random script that changes settings, flags or the set of checkouts, and whether a
    /// sandbox's run of it may be held. `url` is that of another repository.
    fn layout_command(&mut self, url: &str) -> (String, bool) {
        let step = self.history.len();
        let file = self.random.one_of(&FILES);
        let branch = self.random.one_of(&BRANCHES);
        let submodule = "git -c protocol.file.allow=always submodule";
        let edit = format!("echo {} >", "x".repeat(step + 10));
        let harmless = match self.random.below(22) {
            0..=2 => format!(
                "git sparse-checkout set {}",
                self.random.one_of(&[
                    "--cone d",
                    "--cone --sparse-index e",
                    "--no-cone /d/one /.gitmodules"
                ])
            ),
            3 => format!("git sparse-checkout {}", self.random.one_of(&["add d", "reapply"])),
            4 | 5 => "git sparse-checkout disable".to_owned(),
            6 => format!("git switch -c {branch}-{step} --track {branch}"),
            7 => format!("git branch -m {branch}"),
            8 => format!("git init -q inner; cd inner; {edit}a; git add a; git commit -m {step}"),
            9 => format!("rm -rf {}", self.random.one_of(&["inner", "copy"])),
            10 => ADD_WORKTREE.to_owned(),
            11 => "test -d tree; git worktree repair tree; git worktree remove --force tree"
                .to_owned(),
            12 => format!("{submodule} deinit --force lib"),
            13 => format!("{edit}new-{step}; git add --sparse -N new-{step}"),
            14 | 15 => format!(
                "mkdir -p d e; {edit}{file}; {edit}e/f; git add --sparse {file} e; git commit -am {step}"
            ),
            16 => format!("git update-index --no-{} {file}", self.random.one_of(&FLAGS)),
            17 => {
                return (format!("git update-index --{} {file}", self.random.one_of(&FLAGS)), true);
            }
            18 => return (format!("git remote add remote-{step} {url}"), true),
            19 => return (format!("git clone {url} copy"), true),
            _ => {
                return (
                    format!("{submodule} update --init lib || {submodule} add {url} lib"),
                    true,
                );
            }
        };
        (harmless, false)
    }

    fn run(&mut self, on_laptop: bool, script: &str) -> std::process::Output {
        self.history.push(format!("{}: {script}", if on_laptop { "laptop" } else { "sandbox" }));
        try_sh(sides(&self.pair, on_laptop).0, script)
    }

    async fn pause(&mut self) {
        if let Some(live) = self.live.take() {
            self.history.push("pause".to_owned());
            live.end().await;
        }
    }

    /// Runs a barrier, sometimes after one whose stream breaks, or whose daemon dies before it saves.
    async fn sync(&mut self) -> Report {
        let mut conflicts = Vec::new();
        match self.random.below(8) {
            0 => {
                self.pause().await;
                let bytes = self.random.below(4000) as u64;
                let is_up = self.random.below(2) == 0;
                self.history.push(format!("cut after {bytes} bytes; up: {is_up}"));
                let opened = AtomicU32::new(0);
                let guest = self.pair.guest().to_owned();
                let open = move |open| match opened.fetch_add(1, Ordering::Relaxed) {
                    0 => Ok(cut_after(guest.clone(), open, bytes, is_up)),
                    _ => Err(anyhow::anyhow!("the link is down")),
                };
                let report = self.pair.attempt(Direction::Down, open).await;
                conflicts = report.map(|report| report.conflicts).unwrap_or_default();
            }
            1 => {
                self.pause().await;
                self.history.push("kill the daemon".to_owned());
                let saved = self.pair.saved_state();
                conflicts = self.pair.pull().await.conflicts;
                self.pair.restore_state(saved);
            }
            _ => {}
        }
        self.history.push("sync".to_owned());
        let live = self.live.get_or_insert_with(|| self.pair.start_session(self.pair.opener()));
        let mut report = match self.history.len() % 3 {
            0 => crate::tests::support::verify(&live.handle()).await,
            _ => barrier(&live.handle(), Direction::Down).await,
        };
        report.conflicts.extend(conflicts);
        report
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_commands_on_alternating_sides_give_what_one_repository_gives() {
    for (seed, format) in seeds() {
        let mut game = Game::new(seed, format).await;
        let plain = tempfile::tempdir().unwrap();
        create(plain.path(), format);
        for _ in 0..number("TOWLINE_GIT_STEPS").unwrap_or(30) {
            if game.random.below(3) == 0 {
                game.pause().await;
            }
            let on_laptop = game.random.below(2) == 0;
            for _ in 0..=game.random.below(3) {
                // Git's cache of the files' status depends on timing, and some commands depend on it.
                let script =
                    format!("git update-index -q --refresh >/dev/null || true; {}", game.command());
                let output = game.run(on_laptop, &script);
                let expected = try_sh(plain.path(), &script);
                assert_eq!(output.status, expected.status, "{output:?}\n{expected:?}");
            }
            assert_eq!(game.sync().await.lines(), Vec::<String>::new());
            let expected = describe(plain.path());
            assert_eq!(describe(game.pair.laptop()), expected, "on the laptop");
            assert_eq!(describe(game.pair.guest()), expected, "in the sandbox");
        }
        // Whatever one side's history has left in its index, the other side can prune.
        let laptop_prunes = game.random.below(2) == 0;
        game.run(!laptop_prunes, "git write-tree");
        game.sync().await;
        game.run(laptop_prunes, "git gc --prune=now");
        assert_eq!(game.sync().await.lines(), Vec::<String>::new());
        game.pause().await;
        assert_same(&game.pair);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_changes_of_the_layout_give_what_one_repository_gives_after_one_acceptance() {
    for (seed, format) in seeds() {
        let mut game = Game::new(seed, format).await;
        let [plain, library] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        create(plain.path(), format);
        create(library.path(), format);
        for _ in 0..number("TOWLINE_GIT_STEPS").unwrap_or(sized(10, 40) as u64) {
            let on_laptop = game.random.below(3) == 0;
            let (script, may_be_held) = game.layout_command(library.path().to_str().unwrap());
            let script = format!("git update-index -q --refresh >/dev/null || true; {script}");
            let output = game.run(on_laptop, &script);
            let expected = try_sh(plain.path(), &script);
            assert_eq!(output.status, expected.status, "{output:?}\n{expected:?}");
            let mut lines = game.sync().await.lines();
            if may_be_held && !on_laptop {
                game.pause().await;
                let waiting = held(&game.pair).await;
                assert!(waiting.len() <= 1, "{waiting:?}");
                let state =
                    accept(&game.pair, waiting.into_iter().map(|(path, _)| path).collect()).await;
                assert_eq!(state.held, []);
                lines = state.report.lines();
            }
            assert_eq!(lines, Vec::<String>::new());
            let expected = describe_layout(plain.path());
            assert_eq!(describe_layout(game.pair.laptop()), expected, "on the laptop");
            assert_eq!(describe_layout(game.pair.guest()), expected, "in the sandbox");
        }
        game.pause().await;
    }
}

/// Returns the name and commit of each branch, tag and stash entry, and of a detached HEAD.
fn tips(folder: &Path) -> BTreeSet<String> {
    let script = "git for-each-ref --format='%(refname) %(objectname)' refs/heads refs/tags
        git stash list --format='stash %H'; git symbolic-ref -q HEAD >/dev/null || echo HEAD $(git rev-parse HEAD)";
    sh(folder, script).lines().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn random_commands_on_both_sides_between_syncs_lose_no_commit() {
    for (seed, format) in seeds() {
        let mut game = Game::new(seed, format).await;
        for _ in 0..15 {
            game.pause().await;
            let before = tips(game.pair.laptop());
            for _ in 0..2 + game.random.below(6) {
                let on_laptop = game.random.below(2) == 0;
                let script = game.command();
                game.run(on_laptop, &script);
            }
            let mut all = [game.pair.laptop(), game.pair.guest()].map(tips);
            let mut report = game.sync().await;
            if !report.failed.is_empty() {
                game.pause().await;
                game.run(true, QUIT);
                game.run(false, QUIT);
                all = [game.pair.laptop(), game.pair.guest()].map(tips);
                report = game.sync().await;
            }
            assert!(
                report.failed.is_empty() && report.unsettled.is_empty() && report.held.is_empty(),
                "{report:?}"
            );
            assert_same(&game.pair);
            // A tip may go only if one side removed it and the other left it alone.
            let needed = all[0]
                .union(&all[1])
                .filter(|tip| !before.contains(*tip) || all.iter().all(|side| side.contains(*tip)));
            let list =
                "git rev-list --objects --no-object-names --all $(git stash list --format=%H)";
            let reachable = sh(game.pair.laptop(), list);
            for tip in needed {
                assert!(reachable.contains(tip.split(' ').nth(1).unwrap()), "{tip} is lost");
            }
        }
        game.pause().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_moves_no_local_ref_or_index_and_loses_no_unsynced_commit() {
    const LOCAL: &str = "git for-each-ref --format='%(refname) %(objectname)'; git ls-files --stage
        git stash list --format=%H; git rev-parse --symbolic-full-name HEAD; git rev-parse HEAD";
    for (seed, format) in seeds() {
        let mut game = Game::new(seed, format).await;
        boot(&mut game.pair, 0);
        let mut synced = tips(game.pair.laptop());
        let mut checkpoints = Vec::new();
        for round in 0..12 {
            let on_laptop = game.random.below(2) == 0;
            for _ in 0..=game.random.below(3) {
                let script = game.command();
                game.run(on_laptop, &script);
                game.history.push(format!("checkpoint {}", checkpoints.len()));
                checkpoints.push(Checkpoint::take(&game.pair));
            }
            game.pair.pull().await;
            // Every checkpoint so far is older than this sync.
            game.run(true, &format!("echo {round} >round"));
            game.pair.pull().await;
            synced.extend(tips(game.pair.laptop()));
            if game.random.below(2) == 0 {
                continue;
            }
            let number = game.random.below(checkpoints.len());
            game.history.push(format!("restore {number}"));
            checkpoints[number].restore(&mut game.pair);
            let before = sh(game.pair.laptop(), LOCAL);
            let restored = tips(game.pair.guest());
            let report = game.pair.pull().await;
            assert!(report.failed.is_empty() && report.unsettled.is_empty(), "{report:?}");
            assert_same(&game.pair);
            let after = sh(game.pair.laptop(), LOCAL);
            let is_kept =
                |line: &&str| !line.starts_with("refs/") || before.lines().any(|old| old == *line);
            assert!(after.lines().filter(is_kept).eq(before.lines()), "{before}\n{after}");
            let list =
                "git rev-list --objects --no-object-names --all $(git stash list --format=%H)";
            let reachable = sh(game.pair.laptop(), list);
            // Of the stash, only the newest entry has a ref.
            for tip in restored.difference(&synced).filter(|tip| !tip.starts_with("stash ")) {
                assert!(reachable.contains(tip.split(' ').nth(1).unwrap()), "{tip} is lost");
            }
            synced.extend(tips(game.pair.laptop()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_race_with_live_sync_all_stay_reachable() {
    for (seed, format) in seeds() {
        let mut game = Game::new(seed, format).await;
        game.sync().await;
        let commit_often = |folder: &Path, name: &str, seed: u64| {
            let mut random = Random::new(seed);
            let mut made = Vec::new();
            for number in 0..20 {
                let subject = format!("{name} {number}");
                if try_sh(folder, &format!("git commit --allow-empty -m '{subject}'"))
                    .status
                    .success()
                {
                    made.push(subject);
                }
                let branch = random.one_of(&BRANCHES);
                let switch = format!("git switch -c {branch}-{name}-{number}");
                try_sh(
                    folder,
                    random.one_of(&["true", "sleep 0.05", "git pack-refs --all", &switch]),
                );
            }
            made
        };
        let made = std::thread::scope(|scope| {
            let remote = scope.spawn(|| commit_often(game.pair.guest(), "there", seed + 1));
            [commit_often(game.pair.laptop(), "here", seed), remote.join().unwrap()].concat()
        });
        let report = game.sync().await;
        assert!(report.failed.is_empty() && report.unsettled.is_empty(), "{report:?}");
        game.pause().await;
        assert_same(&game.pair);
        let subjects = sh(game.pair.laptop(), "git log --all --format=%s");
        for subject in made {
            assert!(subjects.lines().any(|line| line == subject), "`{subject}` is lost");
        }
    }
}
