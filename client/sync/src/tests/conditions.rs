//! Harder conditions for the generated tests, which the environment selects:
//!
//! - `TOWLINE_SYSTEM_CALLS=portable`: the calls that macOS uses.
//! - `TOWLINE_SYNC_FOLDING=1`: the client's folder ignores case.
//! - `TOWLINE_SYNC_FAULTS=1`: the client's watcher delays, reorders and drops events.
//!
//! The tests here run a short form under them, each in a process of its own.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use towline_filesync::tree::HintSource;
use towline_system::CALLS_VARIABLE;
use towline_system::watch::{Hint, HintSink, TreeWatcher};
use towline_test_support::file_systems::FileSystem;

use super::support::Random;

const PORTABLE: (&str, &str) = (CALLS_VARIABLE, "portable");
const FOLDING: (&str, &str) = ("TOWLINE_SYNC_FOLDING", "1");
const FAULTS: (&str, &str) = ("TOWLINE_SYNC_FAULTS", "1");

const RANDOM_WORK: &str = "tests::random_work::random_work_converges_and_loses_nothing";
const SIEGE: &str = "tests::siege::a_hostile_guest_reaches_nothing_outside_and_nothing_guarded";
const GIT: &str = "tests::repositories::generated::random_commands_on_alternating_sides_give_what_one_repository_gives";

fn is_set((name, value): (&str, &str)) -> bool {
    std::env::var_os(name).is_some_and(|found| found == value)
}

/// Returns the file system for the client's folder; `None` is an ordinary one.
pub(super) fn file_system() -> Option<FileSystem> {
    is_set(FOLDING).then_some(FileSystem::Folding)
}

/// Returns a faulty watcher, if the environment asks for one.
pub(super) fn faulty_watcher(seed: u64) -> Option<FaultyWatcher> {
    is_set(FAULTS).then(|| FaultyWatcher::new(seed, &[10, 50, 90]))
}

/// A watcher of any file system that delays, reorders and drops events.
#[derive(Clone)]
pub(super) struct FaultyWatcher {
    random: Arc<Mutex<Random>>,
    /// Each session drops one of these percentages of its events.
    losses: &'static [usize],
    /// The folder and the receiver of the latest session.
    latest: Arc<Mutex<Option<Receiver>>>,
}

type Receiver = (PathBuf, Arc<HintSink>);

impl FaultyWatcher {
    pub(super) fn new(seed: u64, losses: &'static [usize]) -> Self {
        Self { random: Arc::new(Mutex::new(Random::new(seed))), losses, latest: Arc::default() }
    }

    pub(super) fn source(&self) -> HintSource {
        let this = self.clone();
        HintSource::new(move |top, sink| {
            let sink = Arc::new(sink);
            *this.latest.lock() = Some((top.to_owned(), sink.clone()));
            let mut random = Random::new(this.random.lock().below(usize::MAX) as u64);
            let loss = this.losses[random.below(this.losses.len())];
            let (sender, events) = mpsc::channel();
            std::thread::spawn(move || scramble(&events, &sink, random, loss));
            let forward = move |hint: Hint<'_>| {
                if let Hint::Path(path) = hint {
                    drop(sender.send(path.to_owned()));
                }
            };
            Ok(Box::new(TreeWatcher::start(top, Box::new(forward))?))
        })
    }

    /// Delivers a hint about a relative path at once.
    pub(super) fn report(&self, path: impl AsRef<Path>) {
        let (top, sink) = self.latest.lock().clone().unwrap();
        sink(Hint::Path(&top.join(path)));
    }
}

fn scramble(events: &mpsc::Receiver<PathBuf>, sink: &HintSink, mut random: Random, loss: usize) {
    let mut late: Vec<(Instant, PathBuf)> = Vec::new();
    loop {
        let first = late.iter().map(|(due, _)| due.saturating_duration_since(Instant::now())).min();
        match events.recv_timeout(first.unwrap_or(Duration::MAX)) {
            Ok(path) if random.below(100) >= loss => {
                let longest = [1, 5, 50, 500][random.below(4)];
                let delay = Duration::from_millis(random.below(longest) as u64);
                late.push((Instant::now() + delay, path));
            }
            Ok(_) | Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
        let now = Instant::now();
        late.extract_if(.., |(due, _)| *due <= now).for_each(|(_, path)| sink(Hint::Path(&path)));
    }
}

/// Runs the short forms of tests under conditions.
#[expect(clippy::print_stderr, reason = "skips are collected from the test output")]
fn run(conditions: &[(&str, &str)], tests: &[&str]) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "--nocapture"]).args(tests).envs(conditions.iter().copied());
    command.env("TOWLINE_SIEGE_S", "1").env("TOWLINE_SYNC_STEPS", "100");
    command.env("TOWLINE_GIT_SEEDS", "1").env("TOWLINE_GIT_STEPS", "6");
    let done = command.output().unwrap();
    eprintln!("{}", String::from_utf8_lossy(&done.stderr));
    let output = String::from_utf8_lossy(&done.stdout);
    let passed = format!("ok. {} passed", tests.len());
    assert!(done.status.success() && output.contains(&passed), "with {conditions:?}: {output}");
}

#[test]
fn the_generated_tests_pass_with_the_portable_calls() {
    run(&[PORTABLE], &[RANDOM_WORK, SIEGE, GIT]);
}

#[test]
fn the_generated_tests_pass_with_a_faulty_watcher() {
    run(&[FAULTS], &[RANDOM_WORK, SIEGE, GIT]);
}

/// The other two have tests of their own for such a folder.
#[test]
fn the_git_generator_passes_in_a_folding_folder() {
    run(&[FOLDING], &[GIT]);
}

#[test]
fn the_generated_tests_pass_under_all_conditions_together() {
    run(&[PORTABLE, FOLDING, FAULTS], &[RANDOM_WORK, SIEGE, GIT]);
}
