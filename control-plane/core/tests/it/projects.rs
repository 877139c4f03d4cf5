//! Requests that name a project.

use towline_control_core::raft::command::VERSION;
use towline_control_core::{Answer, Refusal, Request, Role, SupplyChainRequest};
use towline_proto::reason::Reason;
use towline_proto::v1::{self, ResourceKind, TokenRole};

use crate::common::{World, sandbox};
use crate::images::{Tenants, digest};
use crate::resources::reason;

fn spec(project: &str) -> v1::SandboxSpec {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(v1::Shape { cpus: 1, memory_mib: 256, disk_mib: 256, processes_max: 0 }),
        project: project.into(),
        ..Default::default()
    }
}

fn create(world: &mut World, project: &str) -> Request {
    Request::CreateSandbox(v1::CreateSandboxRequest {
        idempotency_key: world.key(),
        spec: Some(spec(project)),
    })
}

fn gang(world: &mut World, projects: [&str; 2]) -> Request {
    Request::CreateGang(v1::CreateGangRequest {
        idempotency_key: world.key(),
        specs: projects.map(spec).into(),
    })
}

fn with_operator() -> World {
    let mut world = World::new();
    world.join_project("default", TokenRole::Operator, "root");
    world.join_project("red", TokenRole::User, "ada");
    world.join_project("blue", TokenRole::User, "bob");
    world
}

/// Sends each request that can name a project.
fn answers(world: &mut World, caller: &str, project: &str) -> Vec<Result<Answer, Refusal>> {
    let images = v1::ListImageTrustRequest { project: project.into(), ..Default::default() };
    let requests = [
        Request::SelectProject(project.into()),
        Request::ListResourcesIn(ResourceKind::Secret, project.into()),
        Request::SupplyChain(SupplyChainRequest::ListImages(images)),
        Request::ListOffers(v1::ListOffersRequest { spec: Some(spec(project)) }),
        Request::ExplainPlacement(v1::ExplainPlacementRequest { spec: Some(spec(project)) }),
        create(world, project),
        gang(world, [project; 2]),
    ];
    let mut answers = Vec::from(requests.map(|request| world.ask(caller, request)));
    let actor =
        v1::ImageActor { name: caller.into(), operator: caller == "root", project: project.into() };
    let sign = Request::SupplyChain(SupplyChainRequest::KeyFor(actor, digest(1)));
    answers.push(world.ask_as(Role::Node, "n", sign));
    answers
}

#[test]
fn only_an_operator_acts_in_another_project_or_learns_that_it_exists() {
    let mut world = with_operator();
    let refused = answers(&mut world, "ada", "blue");
    assert_eq!(refused, answers(&mut world, "ada", "missing"));
    for answer in refused {
        assert_eq!(reason(answer), Reason::Forbidden);
    }
    for answer in answers(&mut world, "root", "missing") {
        assert_eq!(reason(answer), Reason::NotFound);
    }
    for answer in answers(&mut world, "root", "blue") {
        answer.unwrap();
    }
    let mixed = gang(&mut world, ["red", "blue"]);
    assert_eq!(reason(world.ask("ada", mixed)), Reason::InvalidArgument);
}

#[test]
fn a_sandbox_counts_against_the_named_project_and_its_spec_does_not_store_the_name() {
    let mut world = with_operator();
    let quota = Some(v1::Amounts { sandboxes: Some(1), ..Default::default() });
    let set = v1::SetQuotaRequest { idempotency_key: world.key(), project: "red".into(), quota };
    world.ask("root", Request::SetQuota(set)).unwrap();
    let first = create(&mut world, "red");
    let created = sandbox(world.ask("root", first).unwrap());
    assert_eq!([created.project, created.spec.unwrap().project], ["red", ""]);
    let second = create(&mut world, "red");
    assert!(world.ask("root", second).unwrap_err().message.contains("quota"));
}

#[test]
fn an_operator_whose_role_is_not_recorded_gets_no_sandbox_without_access() {
    let Tenants(mut world) = Tenants::new();
    let request = create(&mut world, "red");
    assert!(world.ask("root", request).unwrap_err().message.contains("assign them"));
}

#[test]
fn no_project_is_selected_while_a_member_would_ignore_it() {
    let mut world = with_operator();
    let select = || Request::SelectProject("red".into());
    world.with_member_of_version(25);
    assert!(world.ask("root", select()).unwrap_err().message.contains("older version"));
    world.with_member_of_version(VERSION);
    world.ask("root", select()).unwrap();
}
