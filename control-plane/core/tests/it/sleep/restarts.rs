//! A restart that is refused changes nothing, and no stop starts a countdown to a deletion.

use towline_control_core::{Refusal, Request};
use towline_proto::lifecycle::{Lifecycle, Memory, Wakes};
use towline_proto::reason::Reason;
use towline_proto::v1::{self, Desired, NodeFeature};

use super::cluster::{UNTIL_STARTED, idle_spec};
use super::{ordered, timed};
use crate::common::{World, sandbox};

type Step = fn(v1::RestartStepRequest) -> Request;

fn ask(
    world: &mut World,
    step: Step,
    of: &v1::Sandbox,
    memory_mib: u64,
) -> Result<v1::Sandbox, Refusal> {
    let size = Some(v1::BootSize { cpus: 0, memory_mib });
    let request = v1::RestartStepRequest { idempotency_key: world.key(), id: of.id.clone(), size };
    world.ask("ada", step(request)).map(sandbox)
}

/// Returns a sleeping sandbox that its timeout would delete, as the E2B API pauses one.
fn paused(world: &mut World) -> v1::Sandbox {
    let running = world.boot(timed(true, None)).unwrap();
    world.sleep_as("ada", &running, UNTIL_STARTED).unwrap();
    world.settle(&running)
}

#[test]
fn a_boot_without_room_leaves_a_sleeping_sandbox_as_it_is() {
    let mut world = World::with_sleep();
    let asleep = paused(&mut world);
    assert_eq!(asleep.lifecycle(), Lifecycle::Asleep(Wakes::OnStart, Memory::Saved));
    let others: Vec<_> = (0..4).map(|_| world.boot(idle_spec()).unwrap()).collect();
    let reserved = world.reserved();
    // The same size, more than is free, and more than the node has.
    for memory_mib in [0, 2048, 8192] {
        for step in [Request::BootSandbox as Step, Request::StopForRestart] {
            let refusal = ask(&mut world, step, &asleep, memory_mib).unwrap_err();
            assert_eq!(refusal.reason, Reason::NoCapacity, "{refusal}");
        }
    }
    world.pass_seconds(30);
    assert_eq!(world.current(&asleep), asleep);
    assert_eq!(world.reserved(), reserved);

    for other in &others[..2] {
        world.set(&other.id, Desired::Stopped).unwrap();
        world.settle(other);
    }
    let booting = ask(&mut world, Request::BootSandbox, &asleep, 2048).unwrap();
    assert_eq!(booting.lifecycle(), Lifecycle::Starting);
    assert_eq!(booting.spec.unwrap().shape.unwrap().memory_mib, 2048);
    assert_eq!(ordered(&world, &asleep), (Desired::Running, 0, false));
    assert_eq!(world.reserved().memory_mib, 4096);
}

#[test]
fn a_stop_for_a_restart_counts_the_room_that_the_sandbox_frees() {
    let mut world = World::with_sleep();
    let all: Vec<_> = (0..3).map(|_| world.boot(idle_spec()).unwrap()).collect();
    let refusal = ask(&mut world, Request::StopForRestart, &all[0], 3072).unwrap_err();
    assert_eq!(refusal.reason, Reason::NoCapacity, "{refusal}");
    let refusal = ask(&mut world, Request::BootSandbox, &all[0], 2048).unwrap_err();
    assert_eq!(refusal.reason, Reason::FailedPrecondition, "{refusal}");
    assert_eq!(world.current(&all[0]), all[0]);
    let stopping = ask(&mut world, Request::StopForRestart, &all[0], 2048).unwrap();
    assert_eq!(stopping.lifecycle(), Lifecycle::Stopping);
}

#[test]
fn the_stop_of_a_sleeping_sandbox_does_not_start_the_timeout_that_deletes_it() {
    for can_hibernate in [true, false] {
        let mut world = World::new();
        world.register_for_sleep(can_hibernate, &[NodeFeature::Sleep]);
        let asleep = paused(&mut world);
        world.set(&asleep.id, Desired::Stopped).unwrap();
        world.settle(&asleep);
        world.pass_seconds(30);
        let state = world.current(&asleep).lifecycle();
        assert_eq!(state, Lifecycle::Asleep(Wakes::OnStart, Memory::Discarded));
        assert_eq!(world.reserved().memory_mib, 0);
    }
}
