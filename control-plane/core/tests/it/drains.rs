//! Starting sandboxes on a drained node.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{RefusalKind, Request};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Desired, Phase};

use crate::common::{World, assert_remedy};

fn drain(world: &mut World) {
    let idempotency_key = world.key();
    let names = vec!["n".to_owned()];
    let request =
        v1::DrainNodesRequest { idempotency_key, names, moves_disks: true, ..Default::default() };
    world.ask("root", Request::DrainNodes(request)).unwrap();
}

fn cordon(world: &mut World, cordoned: bool) {
    let request =
        v1::CordonNodeRequest { idempotency_key: world.key(), name: "n".into(), cordoned };
    world.ask("root", Request::CordonNode(request)).unwrap();
}

fn start(world: &mut World, sandbox: &v1::Sandbox) -> Request {
    Request::SetDesired(v1::SetDesiredRequest {
        idempotency_key: world.key(),
        id: sandbox.id.clone(),
        desired: Desired::Running.into(),
        expect_generation: 0,
        knows_sleep: true,
        keep_disk: false,
    })
}

#[test]
fn a_drained_node_starts_no_sandbox_until_it_is_uncordoned() {
    let mut world = World::new();
    let stopped = world.create("stopped", 500).unwrap();
    let stopped = world.set(&stopped.id, Desired::Stopped).unwrap();
    world.report(&stopped, Phase::Stopped);
    let failed = world.create("failed", 500).unwrap();
    world.report(&failed, Phase::Failed);
    drain(&mut world);

    for sandbox in [&stopped, &failed] {
        let refused = world.set(&sandbox.id, Desired::Running).unwrap_err();
        assert_remedy(&refused, &Remedy::UncordonNode { node: "n".into() });
    }
    let request = start(&mut world, &stopped);
    assert_eq!(world.ask("eve", request).unwrap_err().kind, RefusalKind::NotFound);
    world.set(&failed.id, Desired::Deleted).unwrap();

    cordon(&mut world, false);
    cordon(&mut world, true);
    world.set(&stopped.id, Desired::Running).expect("a cordon alone does not prevent a start");
}

#[test]
fn a_drain_permits_a_resume_and_the_retry_of_an_earlier_start() {
    let mut world = World::new();
    let paused = world.create("paused", 500).unwrap();
    world.report(&paused, Phase::Running);
    world.set(&paused.id, Desired::Paused).unwrap();
    let other = world.create("other", 500).unwrap();
    world.set(&other.id, Desired::Stopped).unwrap();
    let request = start(&mut world, &other);
    let first = world.ask("ada", request.clone()).unwrap();
    world.set(&other.id, Desired::Stopped).unwrap();
    drain(&mut world);

    world.set(&paused.id, Desired::Running).unwrap();
    assert_eq!(world.ask("ada", request), Ok(first));
}
