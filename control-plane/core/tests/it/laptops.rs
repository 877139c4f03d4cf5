//! The default images of projects, and the architectures of nodes and local images.

use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Input, Refusal, Request, SessionId};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, ResourceKind, TokenRole};

use crate::common::{World, assert_remedy, sandbox};
use crate::policies::with_member;
use crate::resources::{id, reason};

fn set_default(world: &mut World, caller: &str, image: &str) -> Result<v1::Resource, Refusal> {
    let spec = v1::ProjectSpec { default_image: image.into(), ..Default::default() };
    world.write(caller, &id(ResourceKind::Project, "ml"), Kind::Project(spec), None)
}

fn default_of(world: &mut World, user: &str) -> String {
    match world.ask(user, Request::GetOwnProject) {
        Ok(Answer::Project(project)) => project.default_image,
        other => panic!("not a project: {other:?}"),
    }
}

fn export(world: &mut World, architecture: &str) -> Result<v1::Sandbox, Refusal> {
    let local =
        v1::LocalImage { lent: true, architecture: architecture.into(), ..Default::default() };
    let image = Some(v1::ImageRef { source: Some(v1::image_ref::Source::Local(local)) });
    let spec = Some(v1::SandboxSpec { image, ..Default::default() });
    let request = v1::CreateSandboxRequest { idempotency_key: world.key(), spec };
    world.ask("ada", Request::CreateSandbox(request)).map(sandbox)
}

fn add_arm_node(world: &mut World) {
    let driver = v1::Driver { isolation: v1::Isolation::Vm.into(), ..Default::default() };
    let node = v1::RegisterNode {
        name: "arm".into(),
        capacity: Some(v1::Capacity { cpus: 16, memory_mib: 4096, disk_mib: 100_000 }),
        drivers: vec![driver],
        architecture: "arm64".into(),
        ..Default::default()
    };
    world.input(Input::OpenSession(SessionId(2), node));
}

fn snapshot_version(world: &World) -> Option<u32> {
    let bytes = snapshot::encode(world.core.state());
    v1::StateSnapshot::decode(&bytes[..]).ok().map(|snapshot| snapshot.version)
}

#[test]
fn only_an_operator_sets_a_default_and_only_its_project_gets_it() {
    let mut world = World::new();
    world.join_project("ml", TokenRole::User, "ada");
    assert_eq!(reason(set_default(&mut world, "ada", "evil:1")), Reason::Forbidden);
    for bad in ["local", "a b", "a\u{1b}[2J", &"a".repeat(513)] {
        assert_eq!(reason(set_default(&mut world, "root", bad)), Reason::InvalidArgument, "{bad}");
    }
    set_default(&mut world, "root", "registry.example:5000/ml/base:2").unwrap();
    assert_eq!(default_of(&mut world, "ada"), "registry.example:5000/ml/base:2");
    assert_eq!(default_of(&mut world, "bob"), "");
    assert_eq!(snapshot_version(&world), Some(22));
    set_default(&mut world, "root", "").unwrap();
    assert_eq!(default_of(&mut world, "ada"), "");
}

#[test]
fn a_default_waits_for_all_members_and_amd64_does_not() {
    let mut world = with_member(22);
    let refused = set_default(&mut world, "root", "debian:12").unwrap_err();
    assert!(refused.message.contains("`m2`"), "{refused}");
    set_default(&mut world, "root", "").unwrap();
    export(&mut world, "amd64").unwrap();
    assert!(snapshot_version(&world).unwrap() < 22);
    set_default(&mut with_member(23), "root", "debian:12").unwrap();
}

#[test]
fn a_local_image_runs_only_on_a_node_of_its_architecture() {
    let mut world = World::new();
    let refused = export(&mut world, "arm64").unwrap_err();
    let expected = "the local image is arm64, and node `n` is amd64";
    assert!(refused.message.starts_with(expected), "{refused}");
    assert_remedy(&refused, &Remedy::AvoidLocalImage);
    assert_eq!(reason(export(&mut world, "arm64\n")), Reason::InvalidArgument);

    // The new node is the best fit for every request.
    add_arm_node(&mut world);
    let [unstated, amd64, arm64] = ["", "amd64", "arm64"]
        .map(|architecture| export(&mut world, architecture).unwrap().node_id);
    assert_eq!(unstated, amd64);
    assert_ne!(amd64, arm64);
    assert_eq!(snapshot_version(&world), Some(22));
}

fn folder(path: &str) -> v1::Folder {
    v1::Folder { path: path.into(), device: 1, inode: 2 }
}

fn create_in(world: &mut World, user: &str, path: &str) -> Vec<u8> {
    let image = Some(v1::ImageRef {
        source: Some(v1::image_ref::Source::Local(v1::LocalImage {
            lent: true,
            ..Default::default()
        })),
    });
    let spec = Some(v1::SandboxSpec { image, folder: Some(folder(path)), ..Default::default() });
    let request = v1::CreateSandboxRequest { idempotency_key: world.key(), spec };
    world.ask(user, Request::CreateSandbox(request)).map(sandbox).expect("a sandbox").id
}

fn rename(world: &mut World, user: &str, from: &str, to: &str) -> Result<Answer, Refusal> {
    let request = v1::RenameFolderRequest {
        idempotency_key: world.key(),
        from: Some(folder(from)),
        to: Some(folder(to)),
    };
    world.ask(user, Request::RenameFolder(request))
}

#[test]
fn only_the_callers_sandboxes_of_a_folder_follow_its_rename() {
    let mut world = World::new();
    let all = [("ada", "/app"), ("ada", "/app"), ("ada", "/app/sub"), ("bob", "/app")];
    let ids = all.map(|(user, path)| create_in(&mut world, user, path));
    let paths = |world: &World| {
        let records = world.core.state().sandboxes.after(None);
        let sandboxes: Vec<_> = records.filter_map(|(_, record)| record.sandbox.clone()).collect();
        ids.clone().map(|id| {
            let found = sandboxes.iter().find(|found| found.id == id).unwrap();
            String::from_utf8(found.spec.clone().unwrap().folder.unwrap().path).unwrap()
        })
    };
    rename(&mut world, "root", "/app", "/taken").unwrap();
    for bad in ["", "relative", "/a\0b"] {
        assert!(rename(&mut world, "ada", "/app", bad).is_err(), "{bad}");
    }
    assert_eq!(paths(&world), all.map(|(_, path)| path));
    rename(&mut world, "ada", "/app", "/new").unwrap();
    assert_eq!(paths(&world), ["/new", "/new", "/app/sub", "/app"]);
}
