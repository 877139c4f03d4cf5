//! Property test: the invariants hold for any sequence of events, and the node converges on the
//! desired state once faults stop.

use crate::common::{World, assignment, cloned, id, leased};
use proptest::prelude::*;
use towline_node_core::{Assignment, Effect, Gate, Input};
use towline_proto::v1::{Desired, Phase};

const DAY: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

#[derive(Debug, Clone)]
enum Action {
    Assign {
        n: u8,
        epoch: u64,
        generation: u64,
        desired: Desired,
    },
    Answer {
        index: usize,
        succeed: bool,
    },
    Die(u8),
    Tick(u64),
    Disconnect,
    Connect,
    Restart,
    Heartbeat,
    Bookmark,
    /// A shutdown, with the index and the success of the effects that complete before the exit.
    Shutdown(Vec<(usize, bool)>),
}

fn acts() -> impl Strategy<Value = Vec<Action>> {
    let desired = prop_oneof![
        4 => Just(Desired::Running),
        2 => Just(Desired::Stopped),
        2 => Just(Desired::Paused),
        1 => Just(Desired::Deleted),
    ];
    let act = prop_oneof![
        4 => (1..5u8, 1..3u64, 1..8u64, desired).prop_map(|(n, epoch, generation, desired)| {
            Action::Assign { n, epoch, generation, desired }
        }),
        12 => (0..8usize, prop::bool::weighted(0.8))
            .prop_map(|(index, succeed)| Action::Answer { index, succeed }),
        1 => (1..5u8).prop_map(Action::Die),
        2 => (0..200u64).prop_map(Action::Tick),
        1 => Just(Action::Disconnect),
        1 => Just(Action::Connect),
        1 => Just(Action::Restart),
        3 => Just(Action::Heartbeat),
        1 => Just(Action::Bookmark),
        1 => prop::collection::vec((0..8usize, prop::bool::weighted(0.8)), 0..20).prop_map(Action::Shutdown),
    ];
    prop::collection::vec(act, 0..120)
}

/// Sandbox 3 is a clone and sandbox 4 needs a lease.
fn kind(n: u8) -> fn(u8, u64, u64, Desired) -> Assignment {
    match n {
        3 => cloned,
        4 => leased,
        _ => assignment,
    }
}

fn act(world: &mut World, act: Action) {
    match act {
        Action::Assign { n, epoch, generation, desired } => {
            world.assign(kind(n)(n, epoch, generation, desired));
        }
        Action::Answer { index, succeed } if !world.pending.is_empty() => {
            world.answer(index % world.pending.len(), succeed);
        }
        Action::Answer { .. } => {}
        Action::Die(n) => {
            world.paused.remove(&id(n));
            if world.alive.remove(&id(n))
                && let Some(run) = world.core.run(id(n))
            {
                let reason = "killed".into();
                world.input(Input::VmExited { sandbox: id(n), run, reason });
            }
        }
        Action::Tick(seconds) => {
            world.now += std::time::Duration::from_secs(seconds);
            world.input(Input::Tick);
        }
        Action::Disconnect => world.disconnect(),
        Action::Connect => world.connect(),
        Action::Restart => world.restart(),
        Action::Heartbeat => world.heartbeat(),
        Action::Bookmark => world.bookmark(),
        Action::Shutdown(answers) => {
            world.input(Input::Shutdown);
            for (index, succeed) in answers {
                self::act(world, Action::Answer { index, succeed });
            }
            world.restart();
        }
    }
}

#[test]
fn a_late_adoption_does_not_affect_the_next_vm() {
    let mut world = World::new();
    world.connect();
    world.assign(assignment(2, 1, 1, Desired::Running));
    while !world.alive.contains(&id(2)) {
        world.answer(0, true);
    }
    world.restart();
    act(&mut world, Action::Die(2));
    act(&mut world, Action::Tick(1));
    // The adoption stays first in the queue while a new VM starts.
    while !world.alive.contains(&id(2)) {
        world.answer(1, true);
    }
    assert!(matches!(world.pending[0], Effect::AdoptVm { .. }));
    world.connect();
    world.assign(assignment(2, 1, 2, Desired::Paused));
    world.settle_with_time();
    assert_eq!(world.phase(2), Some(Phase::Paused));
}

#[test]
fn a_late_probe_does_not_affect_the_next_vm() {
    let mut world = World::new();
    world.connect();
    world.assign(assignment(1, 1, 1, Desired::Paused));
    while !world.alive.contains(&id(1)) {
        world.answer(0, true);
    }
    let late = world.pending.remove(world.find(|effect| matches!(effect, Effect::Probe { .. })));
    act(&mut world, Action::Die(1));
    act(&mut world, Action::Tick(1));
    let is_pause = |effect: &Effect| matches!(effect, Effect::PauseVm { .. });
    while !world.pending.iter().any(is_pause) {
        world.answer(0, true);
    }
    world.pending.insert(0, late);
    world.answer(0, true);
    world.answer(world.find(is_pause), false);
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 1 });
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_shutdown_ends_every_vm_from_any_state(acts in acts()) {
        let mut world = World::new();
        world.connect();
        acts.into_iter().for_each(|one| act(&mut world, one));
        world.input(Input::Shutdown);
        world.settle_with_time();
        prop_assert!(world.core.has_shut_down());
        prop_assert!(world.core.sandboxes().all(|id| !world.alive.contains(&id)));
    }

    #[test]
    fn invariants_hold_and_node_converges(acts in acts(), last in prop::sample::subsequence(vec![1u8, 2, 3, 4], 0..=4)) {
        let mut world = World::new();
        world.connect();
        acts.into_iter().for_each(|one| act(&mut world, one));

        world.committed.clear();
        world.connect();
        for &n in &last {
            world.assign(kind(n)(n, 9, 9, if n == 2 { Desired::Paused } else { Desired::Running }));
        }
        world.bookmark();
        world.heartbeat();
        // The lease outlasts every operation in progress.
        world.input(Input::Lease { session: world.session, until: world.now * 2 + DAY });
        world.settle_with_time();
        let here: Vec<_> = world.core.sandboxes().collect();
        let wanted: Vec<_> = last.iter().map(|&n| id(n)).collect();
        prop_assert_eq!(&here, &wanted);
        for &n in &last {
            prop_assert_eq!(world.phase(n), world.core.observed(id(n)).map(|status| status.phase()));
            let phase = world.phase(n).unwrap();
            // A sandbox assigned again during its removal has lost its disk and reports that.
            let wanted = if n == 2 { Phase::Paused } else { Phase::Running };
            let lost = phase == Phase::Failed && world.reason(n).contains("removed")
                || n == 3 && phase == Phase::Failed && world.reason(n).contains("fork again")
                // An exited sandbox cannot be paused.
                || n == 2 && matches!(phase, Phase::Stopped | Phase::Failed);
            prop_assert!(phase == wanted || lost, "{phase:?} {}", world.reason(n));
            prop_assert_eq!(world.alive.contains(&id(n)), phase == wanted);
            prop_assert_eq!(world.paused.contains(&id(n)), phase == Phase::Paused);
            let open = world.gates.get(&id(n)) == Some(&Gate::Open { epoch: 9 });
            prop_assert_eq!(open, phase == Phase::Running);
        }
        // No fork snapshot outlives its pending clones.
        prop_assert_eq!(world.forks.as_ref().map(|forks| forks.len()), Some(0));
        prop_assert!(world.disk.keys().all(|id| wanted.contains(id)));
    }
}
