//! The decisions about checkpoint work.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use towline_node_core::{Duties, Duty, DutyEffect, DutyInput, JobId};
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{
    Checkpoint, CheckpointCopy, CheckpointDuties, CheckpointKind, CheckpointOrder, CheckpointPart,
    CheckpointTaken,
};

fn part(manifest: u8) -> CheckpointPart {
    CheckpointPart { manifest: vec![manifest], ..CheckpointPart::default() }
}

fn order(id: u8) -> CheckpointOrder {
    CheckpointOrder { checkpoint_id: vec![id], parents: vec![part(0)], ..Default::default() }
}

fn copy(id: u8, fetch: bool, is_ready: bool) -> CheckpointCopy {
    let ready_for = if is_ready { vec![7] } else { vec![] };
    CheckpointCopy {
        checkpoint_id: vec![id],
        parts: vec![part(id)],
        fetch,
        ready_for,
        ..Default::default()
    }
}

fn list(take: Vec<CheckpointOrder>, hold: Vec<CheckpointCopy>) -> DutyInput {
    DutyInput::Listed(CheckpointDuties { take, hold, removed_disks: Vec::new() })
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn taken(manifest: u8) -> Outcome {
    Outcome::Taken(CheckpointTaken { parts: vec![part(manifest)], ..Default::default() })
}

#[test]
fn nothing_is_collected_before_the_first_list_and_a_result_stays_until_it_is_held() {
    let mut duties = Duties::default();
    assert_eq!(duties.roots(), None);
    duties.step(at(0), list(vec![order(1)], vec![]));
    duties.step(at(1), DutyInput::Finished { job: 1, outcome: taken(1) });
    duties.step(at(1), DutyInput::Reported { job: 1, is_answered: true });
    assert_eq!(duties.roots(), Some(vec![part(0), part(1)]));
    duties.step(at(2), list(vec![], vec![copy(1, false, false)]));
    assert_eq!((duties.roots(), duties.next_deadline()), (Some(vec![part(1)]), None));
}

#[test]
fn a_success_is_reported_again_until_it_is_too_old_and_a_failure_is_redone() {
    let mut duties = Duties::default();
    duties.step(at(0), list(vec![order(1)], vec![]));
    let report = duties.step(at(0), DutyInput::Finished { job: 1, outcome: taken(1) });
    for (second, is_answered) in [(10, false), (20, true)] {
        assert_eq!(duties.step(at(second), DutyInput::Reported { job: 1, is_answered }), []);
        assert_eq!(duties.step(at(second + 5), DutyInput::Tick), report);
    }
    duties.step(at(3600), DutyInput::Reported { job: 1, is_answered: false });
    let start = |job| [DutyEffect::Start { job, duty: Duty::Take(order(1)) }];
    assert_eq!(duties.step(at(3601), DutyInput::Tick), start(2));
    duties.step(at(3602), DutyInput::Finished { job: 2, outcome: Outcome::Failed("full".into()) });
    duties.step(at(3602), DutyInput::Reported { job: 2, is_answered: true });
    assert_eq!(duties.step(at(3607), DutyInput::Tick), start(3));
}

#[test]
fn a_ready_disk_follows_only_the_newest_checkpoint() {
    let mut duties = Duties::default();
    let hold = vec![copy(3, false, true), copy(2, true, true), copy(1, false, true)];
    let expected = [
        DutyEffect::Start { job: 1, duty: Duty::Fetch(copy(2, true, false)) },
        DutyEffect::Start { job: 2, duty: Duty::Ready(copy(3, false, true)) },
    ];
    assert_eq!(duties.step(at(0), list(vec![], hold)), expected);
    assert_eq!(
        duties.step(at(0), DutyInput::Finished { job: 2, outcome: Outcome::Held(true) }),
        []
    );
}

#[test]
fn a_copy_that_becomes_the_target_of_a_move_is_not_reported_without_its_ready_disk() {
    let mut duties = Duties::default();
    duties.step(at(0), list(vec![], vec![copy(1, true, false)]));
    let expected = [
        DutyEffect::Cancel { job: 1 },
        DutyEffect::Start { job: 2, duty: Duty::Fetch(copy(1, true, true)) },
    ];
    assert_eq!(duties.step(at(0), list(vec![], vec![copy(1, true, true)])), expected);
    assert_eq!(
        duties.step(at(0), DutyInput::Finished { job: 1, outcome: Outcome::Held(true) }),
        []
    );
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Each step sends a list, ends a job or a report (perhaps a cancelled one), or lets time pass.
    #[test]
    fn each_duty_has_at_most_one_job_and_is_never_abandoned(
        steps in prop::collection::vec((0..4_u8, any::<[u8; 4]>()), 1..60),
    ) {
        let mut duties = Duties::default();
        let mut now = at(0);
        let mut listed = CheckpointDuties::default();
        // The checkpoint of each job in progress, and whether it is being reported.
        let mut busy = BTreeMap::<JobId, (Vec<u8>, bool)>::new();
        let mut cancelled = Vec::new();
        for (kind, dice) in steps {
            let succeeds = dice[1] % 2 == 0;
            let outcome = if succeeds { Outcome::Held(true) } else { Outcome::Failed(String::new()) };
            let chosen = busy.keys().copied().nth(usize::from(dice[0]) % busy.len().max(1));
            let input = match (kind, chosen, cancelled.last()) {
                (0, ..) => {
                    listed = CheckpointDuties::default();
                    for (id, die) in (1..).zip(dice) {
                        match die % 3 {
                            0 => listed.take.push(order(id)),
                            1 => listed.hold.push(copy(id, die & 16 != 0, die & 32 != 0)),
                            _ => {}
                        }
                    }
                    DutyInput::Listed(listed.clone())
                }
                (1, Some(job), _) => {
                    if busy.remove(&job).unwrap().1 {
                        DutyInput::Reported { job, is_answered: succeeds }
                    } else {
                        DutyInput::Finished { job, outcome }
                    }
                }
                (2, _, Some(job)) => DutyInput::Finished { job: *job, outcome },
                _ => {
                    now += at(dice[0].into());
                    DutyInput::Tick
                }
            };
            for effect in duties.step(now, input) {
                let (job, work) = match effect {
                    DutyEffect::Cancel { job } => {
                        busy.remove(&job);
                        cancelled.push(job);
                        continue;
                    }
                    DutyEffect::Start { job, duty } => (job, (duty.checkpoint_id().to_vec(), false)),
                    DutyEffect::Report { job, request } => (job, (request.checkpoint_id, true)),
                };
                prop_assert!(!cancelled.contains(&job));
                prop_assert!(busy.values().all(|other| other.0 != work.0));
                busy.insert(job, work);
            }
            let orders = listed.take.iter().map(|order| (&order.checkpoint_id, true));
            let copies = listed.hold.iter().map(|copy| (&copy.checkpoint_id, copy.fetch));
            let owed: BTreeMap<_, _> = orders.chain(copies).collect();
            prop_assert!(busy.values().all(|work| owed.contains_key(&work.0)));
            let is_busy = |id: &Vec<u8>| busy.values().any(|work| work.0 == *id);
            let has_idle = owed.iter().any(|(id, is_owed)| *is_owed && !is_busy(id));
            prop_assert!(!has_idle || duties.next_deadline().is_some_and(|due| due > now));
        }
    }
}

/// Returns the ids of the requests that the effects answer.
fn answered_requests(effects: &[DutyEffect]) -> Vec<u64> {
    let reports = effects.iter().filter_map(|effect| match effect {
        DutyEffect::Report { request, .. } => Some(request.fetch_id),
        DutyEffect::Start { .. } | DutyEffect::Cancel { .. } => None,
    });
    reports.collect()
}

#[test]
fn a_renewed_request_for_a_copy_is_answered_at_once_without_new_work() {
    let mut duties = Duties::default();
    duties.step(at(0), list(vec![], vec![CheckpointCopy { fetch_id: 7, ..copy(1, true, false) }]));
    let first = duties.step(at(1), DutyInput::Finished { job: 1, outcome: Outcome::Held(true) });
    assert_eq!(answered_requests(&first), [7]);
    duties.step(at(1), DutyInput::Reported { job: 1, is_answered: true });

    let renewed = CheckpointCopy { fetch_id: 9, ..copy(1, true, false) };
    let second = duties.step(at(2), list(vec![], vec![renewed]));
    assert_eq!((answered_requests(&second), second.len()), (vec![9], 1));
}

#[test]
fn a_whole_copy_completes_every_fetch_but_that_of_a_move() {
    let cases = [
        (CheckpointKind::Manual, false, false, true),
        (CheckpointKind::Automatic, true, false, true),
        (CheckpointKind::Move, false, false, true),
        (CheckpointKind::Move, true, true, true),
        (CheckpointKind::Move, true, false, false),
    ];
    for (kind, is_ready, is_holder, suffices) in cases {
        let holders = if is_holder { vec![vec![1]] } else { Vec::new() };
        let record = Some(Checkpoint { kind: kind.into(), holders, ..Default::default() });
        let duty = Duty::Fetch(CheckpointCopy { record, ..copy(1, true, is_ready) });
        assert_eq!(duty.sufficient_parts().is_some(), suffices, "{duty:?}");
    }
    assert_eq!(Duty::Take(order(1)).sufficient_parts(), None);
}
