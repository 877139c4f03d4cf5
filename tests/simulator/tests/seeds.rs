//! Simulator runs: many seeds with faults must pass, the same seed must give the same trace, and
//! every planted bug must be caught. `TOWLINE_SIM_SEEDS` sets the number of seeds, and
//! `TOWLINE_SIM_SEED` replays one.

use std::collections::BTreeSet;

use towline_control_core::planted::Planted::*;
use towline_simulator::{Bug, Setup, run, run_day};

fn seeds(usual: u64) -> u64 {
    std::env::var("TOWLINE_SIM_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(usual)
}

fn play(members: usize, count: u64) {
    let mut events = 0;
    let mut crashes = 0;
    for seed in 1..=count {
        match run(Setup::new(seed, members)) {
            Ok(report) => {
                assert!(report.acknowledged > 0, "seed {seed:#x}: nothing was done");
                events += report.events;
                crashes += report.crashes;
            }
            Err(failure) => panic!("{members} members: {failure}"),
        }
    }
    assert!(crashes > count, "faults happened: {crashes} in {count} runs");
    assert!(events > 1000);
}

#[test]
fn one_member_loses_no_acknowledged_change() {
    play(1, seeds(16));
}

#[test]
fn three_members_agree_and_lose_no_acknowledged_change() {
    play(3, seeds(16));
}

#[test]
fn membership_changes_lose_no_acknowledged_change() {
    let mut changes = 0;
    for seed in 1..=seeds(16) {
        match run(Setup::changing(seed)) {
            Ok(report) => changes += report.changes,
            Err(failure) => panic!("membership changes: {failure}"),
        }
    }
    assert!(changes >= 3 * seeds(16), "only {changes} membership changes");
}

#[test]
fn nodes_are_lost_and_nothing_runs_twice() {
    let mut replaced = 0;
    for seed in 1..=seeds(16) {
        match run(Setup::losing(seed)) {
            Ok(report) => replaced += report.replaced,
            Err(failure) => panic!("nodes are lost: {failure}"),
        }
    }
    assert!(replaced > 0, "no sandbox was rescheduled");
}

#[test]
fn run_sets_end_and_no_attempt_runs_twice() {
    let play = |seed| run(Setup::fanning(seed)).unwrap_or_else(|it| panic!("run sets: {it}"));
    let mut attempts: Vec<_> = (1..=seeds(8)).flat_map(|seed| play(seed).attempts).collect();
    // Few forks last until their check, so further seeds may be needed to cover one.
    for seed in (seeds(8) + 1..).take(24) {
        if attempts.iter().any(|attempt| attempt.forked && attempt.check_exit.is_some()) {
            break;
        }
        attempts.extend(play(seed).attempts);
    }
    let states: BTreeSet<_> = attempts.iter().map(|it| it.state().as_str_name()).collect();
    assert_eq!(states.len(), 5, "each final state occurs: {states:?}");
    let checked = || attempts.iter().filter(|it| it.check_exit.is_some());
    assert!(checked().any(|it| it.forked) && checked().any(|it| !it.forked), "{attempts:?}");
    assert!(attempts.iter().any(|it| it.retries > 0 && it.command_exit.is_some()), "{attempts:?}");
}

#[test]
fn disks_lose_only_what_a_recovery_permits() {
    let mut unseen = BTreeSet::from([
        "moved",
        "restored",
        "recovered",
        "received",
        "created from a checkpoint",
        "given a written disk",
        "given a clone of a disk",
    ]);
    // A short run continues until each kind of start has been checked.
    for seed in 1.. {
        let report =
            run(Setup::storing(seed)).unwrap_or_else(|failure| panic!("storage: {failure}"));
        unseen.retain(|origin| !report.disks.contains_key(origin));
        if unseen.is_empty() && seed >= seeds(8) {
            break;
        }
        assert!(unseen.is_empty() || seed < 30, "no sandbox was {unseen:?}");
    }
}

#[test]
fn memory_is_resumed_once_and_only_with_its_disk() {
    let mut unseen = BTreeSet::from(["refused", "not saved", "saved", "resumed"]);
    for seed in 1.. {
        let report =
            run(Setup::sleeping(seed)).unwrap_or_else(|failure| panic!("sleep: {failure}"));
        unseen.retain(|outcome| !report.sleeps.contains_key(outcome));
        if unseen.is_empty() && seed >= seeds(8).div_ceil(2) {
            break;
        }
        assert!(unseen.is_empty() || seed < 30, "no hibernation was {unseen:?}");
    }
}

#[test]
fn nothing_is_placed_on_a_full_node() {
    for seed in 1..=seeds(8).div_ceil(4) {
        run(Setup::filling(seed)).unwrap_or_else(|failure| panic!("full disks: {failure}"));
    }
    caught(&[(Bug::Core(PressureIgnored), Setup::filling, 1, &["on a full node"])]);
}

#[test]
fn machine_faults_lose_no_acknowledged_change() {
    for members in [3, 5] {
        let mut ailments = 0;
        for seed in 1..=seeds(8) {
            match run(Setup::ailing(seed, members)) {
                Ok(report) => ailments += report.ailments,
                Err(failure) => panic!("machine faults with {members} members: {failure}"),
            }
        }
        assert!(ailments >= 3 * seeds(8), "only {ailments} machine faults");
    }
}

#[test]
fn follower_reads_are_not_stale() {
    let mut answers = 0;
    for seed in 1..=seeds(16) {
        match run(Setup::reading(seed)) {
            Ok(report) => answers += report.read_elsewhere,
            Err(failure) => panic!("clients read anywhere: {failure}"),
        }
    }
    assert!(answers >= seeds(16), "followers served only {answers} reads");
}

#[test]
fn without_faults_everything_is_answered() {
    let setup = Setup { faults: false, ..Setup::new(7, 3) };
    run(setup).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for setup in [one(42), three(42), Setup::changing(42), Setup::losing(42), three_ailing(42)] {
        let first = run(setup).unwrap_or_else(|failure| panic!("{failure}"));
        let second = run(setup).unwrap_or_else(|failure| panic!("{failure}"));
        let other = Setup { seed: 43, ..setup };
        let other = run(other).unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(first, second);
        assert_ne!(first.trace, other.trace);
    }
}

#[test]
fn the_same_seed_gives_the_same_trace_in_another_process() {
    let trace = |seed: &str| {
        let mut program = std::process::Command::new(env!("CARGO_BIN_EXE_towline-simulator"));
        let output = program.args(["--seed", seed, "--until", seed]).output().expect("it runs");
        let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
        assert!(output.status.success(), "{text}");
        let line = text.lines().find(|line| line.starts_with("trace: "));
        line.expect("the output has a trace").to_owned()
    };
    let first = trace("42");
    assert_eq!(first, trace("42"));
    assert_ne!(first, trace("43"));
}

/// A constructor of the setup that exposes a bug.
type Kind = fn(u64) -> Setup;

fn one(seed: u64) -> Setup {
    Setup::new(seed, 1)
}

fn three(seed: u64) -> Setup {
    Setup::new(seed, 3)
}

fn one_ailing(seed: u64) -> Setup {
    Setup::ailing(seed, 1)
}

fn three_ailing(seed: u64) -> Setup {
    Setup::ailing(seed, 3)
}

/// Checks that some seed within a bound catches each bug, for one of the expected reasons. The
/// hint, which is tried first, is a seed that has caught it before.
#[expect(clippy::print_stdout, reason = "reports how soon each bug is found")]
fn caught(bugs: &[(Bug, Kind, u64, &[&str])]) {
    for (bug, kind, hint, reasons) in bugs {
        let began = std::time::Instant::now();
        let seeds = std::iter::once(*hint).chain(1..=100);
        let failure = seeds.map(kind).find_map(|setup| run(Setup { bug: *bug, ..setup }).err());
        let Some(failure) = failure else { panic!("{bug:?} was not caught") };
        let right = reasons.iter().any(|reason| failure.what.contains(reason));
        assert!(right, "{bug:?} was caught by accident: {failure}");
        println!("{bug:?}: seed {}, {:.1} s", failure.seed, began.elapsed().as_secs_f64());
    }
}

const LOST: &[&str] = &["do not agree", "acknowledged", "is lost", "after a crash"];
const STUCK: &[&str] = &["does not settle"];

#[test]
fn planted_bugs_of_storage_and_raft_are_caught() {
    let grouped: &[&str] = &["membership has not converged", "removed all voters"];
    let forgotten = [LOST, grouped].concat();
    caught(&[
        (Bug::AckBeforePersist, one, 1, LOST),
        (Bug::SyncIgnored, one, 1, LOST),
        (Bug::TailDropped, one, 1, LOST),
        (Bug::QuorumOfOne, three, 1, LOST),
        (Bug::GroupForgotten, Setup::changing, 9, &forgotten),
        (Bug::Core(SnapshotKept), Setup::changing, 14, grouped),
        (Bug::Core(ReadUnconfirmed), three, 25, &["a stale read", "was deposed"]),
        (Bug::Core(LeaderUnasked), Setup::reading, 24, &["a stale read", "is lost"]),
    ]);
}

#[test]
fn planted_bugs_of_the_state_are_caught() {
    let twice: &[&str] = &["created twice", "is taken", "acknowledged"];
    let repeated = [LOST, twice].concat();
    caught(&[
        (Bug::Core(FitsSkipped), one, 1, &["oversold"]),
        (Bug::Core(ExpirySkipped), one, 1, &["not stopped by its timeout"]),
        (Bug::Core(ResizeUnguarded), one, 2, &["reserved", "is counted"]),
        (Bug::Core(DedupSkipped), one, 2, twice),
        (Bug::Core(SnapshotPartial), one, 69, &repeated),
        (Bug::Core(PauseFreesRoom), one, 1, &["reserved"]),
        (Bug::Core(RoomKept), one, 1, &["reserved"]),
        (Bug::Core(ReleasedTwice), one, 1, &["reserved"]),
        (Bug::Core(TimeoutUncounted), one, 1, &["has a timeout"]),
        (Bug::Core(WatchGap), one, 10, &["the watcher sees"]),
        (Bug::Core(RemovalUntold), one, 1, &["the watcher sees"]),
        (Bug::Core(ChangeUntold), one, 10, STUCK),
        (Bug::Core(ReportUnanswered), one, 2, STUCK),
        (Bug::Core(GangPartial), Setup::losing, 4, &["requested ["]),
        (Bug::Core(PriorityIgnored), one, 1, &["was acknowledged", "a stale read"]),
    ]);
}

#[test]
fn planted_bugs_of_leases_are_caught() {
    let twice: &[&str] = &["runs on two nodes"];
    caught(&[
        (Bug::Core(LeaseUnconfirmed), Setup::losing, 8, &["was deposed and grants leases"]),
        (Bug::Core(LeaseIgnored), Setup::losing, 157, twice),
        (Bug::LeaseUnchecked, Setup::losing, 28, twice),
        (Bug::Core(StaleNodeHeard), Setup::losing, 269, twice),
        (Bug::Core(EpochKept), Setup::losing, 1, &["placed twice in one epoch"]),
        (Bug::Core(DrainUnbounded), Setup::losing, 3, &["leave drained nodes at once"]),
        (Bug::Core(MovedEarly), Setup::losing, 44, twice),
        (Bug::Core(RetryUnproven), Setup::fanning, 24, &["runs twice"]),
    ]);
}

#[test]
fn planted_bugs_of_checkpoints_are_caught() {
    caught(&[
        (Bug::Core(StaleCheckpointAccepted), Setup::storing, 4, &["from the stale epoch"]),
        (Bug::Core(SourceRemovedEarly), Setup::storing, 4, &["before another node had it"]),
    ]);
}

#[test]
fn a_restored_backup_and_a_replaced_node_destroy_nothing() {
    let play = |seed| run(Setup::rolling_back(seed)).unwrap_or_else(|it| panic!("rollbacks: {it}"));
    // The fixed seeds restore backups repeatedly, lose a moving writer, and have a node that reports late.
    let reports = (1..=seeds(8))
        .chain([880_026, 880_042, 880_198, 880_361, 880_555, 890_155, 891_004, 891_270, 891_317])
        .map(play);
    let counts = reports.flat_map(|report| report.rollbacks).filter(|(_, count)| *count > 0);
    let seen: BTreeSet<&str> = counts.map(|(what, _)| what).collect();
    assert_eq!(seen, ["checkpoints", "placements", "removed nodes", "rollbacks"].into());
}

#[test]
fn planted_bugs_of_recoveries_and_removals_are_caught() {
    caught(&[
        (Bug::Core(OfferedEpochIgnored), Setup::rolling_back, 1, &["adopted"]),
        (Bug::Core(NewerContentIgnored), Setup::rolling_back, 1, &["was not adopted"]),
        (Bug::Core(LastCopyIgnored), Setup::rolling_back, 132, &["with the last copy"]),
    ]);
}

#[test]
fn planted_bugs_of_sleep_are_caught() {
    caught(&[
        (Bug::Core(StopKeepsSleep), Setup::sleeping, 1, &["after its owner stopped it"]),
        (Bug::Core(MemoryKept), Setup::sleeping, 3, &["with another size"]),
    ]);
}

#[test]
fn planted_bugs_of_machine_faults_are_caught() {
    caught(&[
        (Bug::FailureIgnored, one_ailing, 1, LOST),
        (Bug::Core(ClockTrusted), three_ailing, 1, &["ahead of the true one"]),
        (Bug::Core(SlowLeaderKept), three_ailing, 1, &["a stalled disk"]),
    ]);
}

#[test]
#[expect(clippy::print_stdout, reason = "a replay prints its reports")]
fn replay() {
    let Ok(text) = std::env::var("TOWLINE_SIM_SEED") else {
        println!("SKIPPED: TOWLINE_SIM_SEED names no seed to replay");
        return;
    };
    let seed =
        text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| u64::from_str_radix(hex, 16));
    let seed = seed.expect("TOWLINE_SIM_SEED is a number");
    for setup in Setup::all(seed).into_iter().chain([
        Setup::fanning(seed),
        Setup::storing(seed),
        Setup::sleeping(seed),
        Setup::filling(seed),
        Setup::rolling_back(seed),
    ]) {
        match run(setup) {
            Ok(report) => println!("{setup:?}: {report:?}"),
            Err(failure) => panic!("{setup:?}: {failure}"),
        }
    }
}

#[test]
fn a_bursty_day_scales_a_pool_up_and_down_without_flapping_or_losing_a_sandbox() {
    for seed in 1..=seeds(16).div_ceil(16) {
        let day = run_day(seed)
            .unwrap_or_else(|it| panic!("seed {seed}, round {}: {}", it.event, it.what));
        assert_eq!(day.peak_size, 6, "the pool reaches its maximum: {day:?}");
        assert!((2..=day.bursts).contains(&day.rises), "one rise per burst at most: {day:?}");
        assert!(day.longest_wait_ms < 2 * 3600 * 1000 && day.crashes > 1, "{day:?}");
    }
}
