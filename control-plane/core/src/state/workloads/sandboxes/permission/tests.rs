//! Compares the table with the rules of release 0.3.0, over every record that can exist.

use towline_proto::v1::{Desired, Phase, RelocationStep, TransitState};

use super::*;

/// Returns each combination of the fields that a state depends on, if the invariants allow it.
fn records() -> Vec<SandboxRecord> {
    type Edit = fn(&mut SandboxRecord, usize);
    fn sandbox(record: &mut SandboxRecord) -> &mut v1::Sandbox {
        record.sandbox.get_or_insert_default()
    }
    let dimensions: [(usize, Edit); 6] = [
        (4, |record, number| sandbox(record).desired = i32::try_from(number).unwrap() + 1),
        (24, |record, number| {
            sandbox(record).generation = 2;
            sandbox(record).observed = Some(v1::Observed {
                phase: i32::try_from(number / 2).unwrap() + 1,
                generation: 1 + number as u64 % 2,
                ..Default::default()
            });
        }),
        (3, |record, number| {
            let sleep = v1::Sleep { until_started: number == 2, ..Default::default() };
            sandbox(record).sleep = (number != 0).then(|| Box::new(sleep));
        }),
        (2, |record, number| record.computing = number == 1),
        (3, |record, number| {
            let to = if number == 2 { vec![1; 16] } else { Vec::new() };
            record.r#move = (number != 0).then(|| v1::Move { to, ..Default::default() });
        }),
        (7, |record, number| {
            let relocation = |step: RelocationStep, restore_id| {
                Some(v1::Relocation { step: step.into(), restore_id, ..Default::default() })
            };
            let transit = |state: TransitState| {
                Some(v1::Transit { state: state.into(), ..Default::default() })
            };
            let storage = sandbox(record).storage.get_or_insert_default();
            match number {
                1 => storage.relocation = relocation(RelocationStep::Copying, Vec::new()),
                2 => storage.relocation = relocation(RelocationStep::Stopping, Vec::new()),
                3 => storage.relocation = relocation(RelocationStep::Sending, Vec::new()),
                4 => storage.relocation = relocation(RelocationStep::Stopping, vec![1]),
                5 => storage.transit = transit(TransitState::Leaving),
                6 => storage.transit = transit(TransitState::Arriving),
                _ => {}
            }
        }),
    ];
    let mut all = vec![SandboxRecord::default()];
    for (count, edit) in dimensions {
        let vary = |record: SandboxRecord| {
            (0..count).map(move |number| {
                let mut varied = record.clone();
                edit(&mut varied, number);
                varied
            })
        };
        all = all.into_iter().flat_map(vary).collect();
    }
    all.retain(can_exist);
    all
}

fn can_exist(record: &SandboxRecord) -> bool {
    let sandbox = record.sandbox.as_ref().unwrap();
    let desired = sandbox.desired();
    let step = sandbox.relocation().map(v1::Relocation::step);
    let is_halted = desired.is_up() && step.is_some_and(|step| step != RelocationStep::Copying);
    let implications = [
        (sandbox.sleep.is_some(), matches!(desired, Desired::Stopped | Desired::Paused)),
        (sandbox.phase().uses_compute() || sandbox.is_live(), record.computing),
        (sandbox.has_ended() && record.computing, is_halted),
        (
            step == Some(RelocationStep::Copying),
            sandbox.desired() == Desired::Running && !sandbox.has_ended(),
        ),
        (step.is_some(), !sandbox.is_deleted()),
        (sandbox.transit().is_some(), !desired.is_up() && sandbox.sleep.is_none()),
        (
            record.r#move.is_some() && step.is_none(),
            sandbox.desired() == Desired::Running && !sandbox.has_ended(),
        ),
    ];
    implications.into_iter().all(|(condition, consequence)| !condition || consequence)
}

/// Returns whether release 0.3.0 accepts an action.
fn was_accepted(record: &SandboxRecord, action: Action) -> bool {
    let sandbox = record.sandbox.as_ref().unwrap();
    let desired = sandbox.desired();
    let observed = sandbox.observed.as_ref().unwrap();
    let phase = observed.phase();
    let is_current = observed.generation == sandbox.generation;
    let has_ended = is_current && matches!(phase, Phase::Stopped | Phase::Failed | Phase::Lost);
    let step = sandbox.relocation().map(v1::Relocation::step);
    let is_halted = record.computing
        && desired.is_up()
        && step.is_some_and(|step| step != RelocationStep::Copying);
    let is_leaving = sandbox.transit().is_some_and(|side| side.state() == TransitState::Leaving);
    let is_in_place = step.is_none() && sandbox.transit().is_none();
    let stays = is_in_place && move_target(record).is_none();
    let is_up = desired.is_up() && !has_ended;
    match action {
        Action::Delete => desired == Desired::Deleted || !is_leaving,
        _ if desired == Desired::Deleted => false,
        Action::Start => desired == Desired::Running && (!has_ended || is_halted) || is_in_place,
        Action::Pause => desired == Desired::Paused || (stays && is_up),
        Action::Sleep => {
            let has_guest = matches!(phase, Phase::Running | Phase::Paused | Phase::Unknown);
            stays && (sandbox.sleep.is_some() || (is_up && has_guest))
        }
        Action::SetIdleTimeout => stays,
        Action::Fork => stays && desired == Desired::Running && phase == Phase::Running,
        Action::Resize => !record.computing,
        Action::Restore | Action::Leave => is_in_place,
        Action::Move => {
            let runs = is_current && matches!(phase, Phase::Running | Phase::Unknown);
            let is_settled =
                if record.computing { desired == Desired::Running && runs } else { has_ended };
            is_in_place && is_settled && record.r#move.is_none()
        }
        Action::AddService => step.is_none() && is_up && sandbox.sleep.is_none(),
        Action::Stop | Action::Checkpoint | Action::Configure | Action::Use => true,
    }
}

#[test]
fn the_state_machine_accepts_exactly_what_the_release_accepted() {
    let records = records();
    assert!(records.len() > 1000, "only {} records", records.len());
    // No command of the log uses a sandbox.
    for action in Action::ALL.iter().copied().filter(|action| *action != Action::Use) {
        for record in &records {
            let accepts = is_repeated(record, action) || check_logged(record, action).is_ok();
            assert_eq!(accepts, was_accepted(record, action), "{action:?} on {record:?}");
        }
    }
}

#[test]
fn the_records_reach_every_state() {
    let records = records();
    let sandboxes = || records.iter().filter_map(|record| record.sandbox.as_ref());
    for name in Lifecycle::NAMES {
        assert!(sandboxes().any(|sandbox| sandbox.lifecycle().name() == *name), "{name}");
    }
    assert!(sandboxes().all(|sandbox| Lifecycle::NAMES.contains(&sandbox.lifecycle().name())));
}
