//! Preparing a sandbox may take any time, as long as it makes progress.

use std::time::Duration;

use proptest::prelude::*;
use towline_node_core::bounds::PREPARE_TIMEOUT;
use towline_node_core::{Assignment, Effect, Input};
use towline_proto::v1::{Desired, Phase};

use crate::common::{World, assignment, cloned, id};

const SECOND: Duration = Duration::from_secs(1);

/// Generates a new sandbox, a fork, or a sandbox whose disk is built from a checkpoint.
fn any_assignment() -> impl Strategy<Value = Assignment> {
    let new = assignment(1, 1, 1, Desired::Running);
    let mut restored = new.clone();
    restored.storage.source_ids = vec![vec![5; 16]];
    prop::sample::select(vec![new, cloned(1, 1, 1, Desired::Running), restored])
}

/// Returns a node on which the sandbox's preparation has begun and is not answered.
fn preparing(assignment: Assignment) -> World {
    let mut world = World::new();
    world.connect();
    world.assign(assignment);
    while !world.pending.iter().any(|effect| matches!(effect, Effect::Prepare { .. })) {
        world.answer(0, true);
    }
    world
}

fn report_after(world: &mut World, delay: Duration, text: &str) {
    let run = world.core.run(id(1)).expect("the sandbox is on the node");
    world.now += delay;
    world.input(Input::Tick);
    world.input(Input::PrepareProgress { sandbox: id(1), run, text: text.into() });
}

fn is_aborted(world: &World) -> bool {
    world.pending.iter().any(|effect| matches!(effect, Effect::KillVm { .. }))
}

proptest! {
    #[test]
    fn a_preparation_is_aborted_only_when_it_stalls(
        assignment in any_assignment(),
        delays_s in prop::collection::vec(0..PREPARE_TIMEOUT.as_secs(), 0..30),
    ) {
        let mut world = preparing(assignment);
        for (mib, delay_s) in delays_s.into_iter().enumerate() {
            report_after(&mut world, Duration::from_secs(delay_s), &format!("{mib} MiB"));
        }
        report_after(&mut world, Duration::ZERO, "the last step");

        // Repeating a report is no progress.
        report_after(&mut world, PREPARE_TIMEOUT - SECOND, "the last step");
        prop_assert!(!is_aborted(&world));
        report_after(&mut world, SECOND, "the last step");
        prop_assert!(is_aborted(&world));

        world.pending.retain(|effect| !matches!(effect, Effect::Prepare { .. }));
        world.settle();
        prop_assert_eq!(world.phase(1), Some(Phase::Failed));
        prop_assert!(world.reason(1).contains("no progress for 600 s"), "{}", world.reason(1));
    }
}
