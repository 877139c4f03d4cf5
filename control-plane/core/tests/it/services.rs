//! Services follow their owner.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{Refusal, Request};
use towline_proto::reason::Reason;
use towline_proto::v1::{self, Desired, Phase};

use crate::common::{World, sandbox};

impl World {
    fn add_service(
        &mut self,
        user: &str,
        owner: &v1::Sandbox,
        name: &str,
    ) -> Result<v1::Sandbox, Refusal> {
        let owner_id = owner.id.clone();
        let name = name.to_owned();
        let service = v1::ServiceSpec { owner_id, name, ports: vec![80], ..Default::default() };
        let like_owner = owner.spec.clone().unwrap();
        let spec = v1::SandboxSpec { name: String::new(), service: Some(service), ..like_owner };
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };
        self.ask(user, Request::CreateSandbox(request)).map(sandbox)
    }

    fn desired_of(&mut self, of: &v1::Sandbox) -> Desired {
        self.get(&of.id).unwrap().desired()
    }
}

#[test]
fn a_service_stops_starts_and_ends_with_its_owner() {
    let mut world = World::new();
    let owner = world.create("web", 128).unwrap();
    let service = world.add_service(&owner.owner, &owner, "db").unwrap();
    assert_eq!(world.get(&owner.id).unwrap().services[0].sandbox_id, service.id);

    // The node stops the owner, as for an idle limit.
    world.report(&owner, Phase::Stopped);
    assert_eq!(world.desired_of(&service), Desired::Stopped);
    for desired in [Desired::Running, Desired::Stopped, Desired::Deleted] {
        world.set(&owner.id, desired).unwrap();
        assert_eq!(world.desired_of(&service), desired);
    }
}

#[test]
fn a_removed_service_frees_its_name() {
    let mut world = World::new();
    let owner = world.create("web", 128).unwrap();
    let service = world.add_service(&owner.owner, &owner, "db").unwrap();
    let taken = world.add_service(&owner.owner, &owner, "db").unwrap_err();
    assert_eq!(taken.reason, Reason::AlreadyExists);
    world.set(&service.id, Desired::Deleted).unwrap();
    world.add_service(&owner.owner, &owner, "db").unwrap();
    assert_eq!(world.get(&owner.id).unwrap().services.len(), 1);
}

#[test]
fn only_the_user_of_an_ordinary_sandbox_adds_services() {
    let mut world = World::new();
    let owner = world.create("web", 128).unwrap();
    assert_eq!(world.add_service("stranger", &owner, "db").unwrap_err().reason, Reason::NotFound);
    let service = world.add_service(&owner.owner, &owner, "db").unwrap();
    let nested = world.add_service(&owner.owner, &service, "cache").unwrap_err();
    assert!(nested.message.contains("a service itself"), "{nested}");
}
