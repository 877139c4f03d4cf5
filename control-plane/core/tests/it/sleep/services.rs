//! Services sleep and wake with their owner.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_proto::reason::Reason;
use towline_proto::v1::{self, Desired, Phase, Use};

use super::cluster::{DISCARD, KEEP, idle_spec};
use super::{name, ordered};
use crate::common::World;
use crate::resources::reason;

fn with_services() -> (World, [v1::Sandbox; 3]) {
    let mut world = World::with_sleep();
    let owner = world.boot(idle_spec()).unwrap();
    let [first, second] = [("db", 1), ("cache", 2)].map(|(name, port)| {
        let owner_id = owner.id.clone();
        let name = name.to_owned();
        let service = v1::ServiceSpec { owner_id, name, ports: vec![port], ..Default::default() };
        world.boot(v1::SandboxSpec { service: Some(service), ..idle_spec() }).unwrap()
    });
    (world, [owner, first, second])
}

#[test]
fn a_service_sleeps_only_once_its_owner_has() {
    let (mut world, [owner, db, _]) = with_services();
    assert_eq!(world.report_idle(&db).desired(), Desired::Running);
    assert_eq!(reason(world.sleep_as("ada", &db, KEEP)), Reason::FailedPrecondition);
    let falling = world.report_idle(&owner);
    world.report_use(&falling, Phase::Running, Use::Resumed);
    assert_eq!(world.current(&db).generation, db.generation);

    world.doze(&owner);
    let memory_id = world.current(&db).generation;
    assert_eq!(ordered(&world, &db), (Desired::Stopped, memory_id, false));
    world.settle(&db);
    assert_eq!(world.wake_as("ada", &db).unwrap().desired(), Desired::Running);
    assert_eq!(ordered(&world, &db), (Desired::Running, memory_id, false));
    assert_eq!(world.current(&owner).desired(), Desired::Running);
}

#[test]
fn a_stopped_or_paused_service_stays_so_until_its_owner_is_started() {
    let (mut world, [owner, db, cache]) = with_services();
    world.set(&db.id, Desired::Paused).unwrap();
    world.set(&cache.id, Desired::Stopped).unwrap();
    world.set_idle_as("ada", &owner, 30).unwrap();
    let falling = world.report_idle(&owner);
    world.report_use(&falling, Phase::Running, Use::Resumed);
    world.doze(&owner);
    assert_eq!(reason(world.wake_as("ada", &cache)), Reason::FailedPrecondition);
    world.wake_as("ada", &owner).unwrap();
    assert_eq!(world.current(&cache).desired(), Desired::Stopped);
    assert_eq!(world.current(&db).desired(), Desired::Paused);
    world.settle(&owner);
    world.doze(&owner);
    world.set(&owner.id, Desired::Running).unwrap();
    assert_eq!(world.current(&cache).desired(), Desired::Running);
}

#[test]
fn services_follow_each_change_of_their_owners_sleep() {
    let (mut world, [owner, db, _]) = with_services();
    world.sleep_as("ada", &owner, KEEP).unwrap();
    assert_ne!(world.settle(&db).memory_id, 0);
    world.sleep_as("ada", &owner, DISCARD).unwrap();
    let asleep = world.settle(&db);
    assert_eq!((asleep.wakes_on_use(), asleep.memory_id), (true, 0));
    world.set(&owner.id, Desired::Stopped).unwrap();
    assert_eq!(world.current(&db).sleep, None);
}

#[test]
fn an_owner_wakes_with_all_of_its_services_or_not_at_all() {
    let (mut world, all) = with_services();
    world.doze(&all[0]);
    let asleep = all.each_ref().map(|sandbox| world.settle(sandbox));
    let others = [(); 2].map(|()| world.boot(idle_spec()).unwrap());
    for refused in [world.wake_as("ada", &all[0]), world.set(&all[0].id, Desired::Running)] {
        let refused = refused.unwrap_err();
        assert!(
            refused.message.starts_with(&format!("cannot wake `{}`, a service", name(&all[2]))),
            "{refused}"
        );
        assert_eq!((refused.reason, refused.remedy), (Reason::NoCapacity, None), "it cannot move");
    }
    assert_eq!(all.each_ref().map(|sandbox| world.current(sandbox)), asleep);
    assert_eq!(world.reserved().memory_mib, 2048);
    world.doze(&others[0]);
    world.wake_as("ada", &all[0]).unwrap();
    assert_eq!(world.reserved().memory_mib, 4096);
}
