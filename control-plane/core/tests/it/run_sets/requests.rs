//! The API of run sets, and the placement of sandboxes that need features of a node.

use towline_control_core::{Answer, RefusalKind, Request, Role};
use towline_proto::v1::AttemptState::{Cancelled, Passed};
use towline_proto::v1::{self, NodeFeature, RunSetSpec, RunSetState, SandboxSpec};

use super::cluster::Cluster;

fn cancel(cluster: &mut Cluster) -> Request {
    let idempotency_key = cluster.world.key();
    let id = cluster.set().id;
    Request::CancelRunSet(v1::CancelRunSetRequest { idempotency_key, id })
}

fn delete(cluster: &mut Cluster) -> Request {
    let idempotency_key = cluster.world.key();
    let id = cluster.set().id;
    Request::DeleteRunSet(v1::DeleteRunSetRequest { idempotency_key, id })
}

#[test]
fn cancelling_keeps_only_finished_attempts_and_deleting_keeps_nothing() {
    let mut cluster = Cluster::new(&[4]);
    cluster.fan(cluster.spec(4));
    cluster.exit(1, 0);
    let request = cancel(&mut cluster);
    assert_eq!(cluster.ask("ada", request).unwrap().state(), RunSetState::Cancelling);
    cluster.pass(1000);
    assert_eq!(cluster.set().state(), RunSetState::Cancelled);
    assert_eq!(cluster.states(), [Passed, Cancelled, Cancelled, Cancelled]);
    assert_eq!(cluster.names(), ["fan-1", "source"]);
    for _ in 0..2 {
        let request = delete(&mut cluster);
        cluster.ask("ada", request).unwrap();
        cluster.pass(200);
        assert_eq!(cluster.names(), ["source"]);
        cluster.fan(cluster.spec(2));
    }
}

#[test]
fn a_repeated_creation_returns_the_same_set() {
    let mut cluster = Cluster::new(&[3]);
    let idempotency_key = cluster.world.key();
    let spec = Some(cluster.spec(1));
    let create = Request::CreateRunSet(v1::CreateRunSetRequest { idempotency_key, spec });
    let first = cluster.ask("ada", create.clone()).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.ask("ada", create).unwrap(), first);
}

#[test]
fn only_the_owner_and_operators_see_a_set() {
    let mut cluster = Cluster::new(&[4]);
    assert_eq!(cluster.try_fan("bob", cluster.spec(1)).unwrap_err().kind, RefusalKind::NotFound);
    cluster.fan(cluster.spec(1));
    let get = Request::GetRunSet(v1::GetRunSetRequest { name: "default/fan".into() });
    for request in [get.clone(), cancel(&mut cluster), delete(&mut cluster)] {
        assert_eq!(cluster.ask("bob", request).unwrap_err().kind, RefusalKind::NotFound);
    }
    assert_eq!(cluster.ask("root", get).unwrap(), cluster.set());
    for (user, count) in [("ada", 1), ("root", 1), ("bob", 0)] {
        let listed = cluster.world.ask(user, Request::ListRunSets(Default::default())).unwrap();
        assert!(matches!(listed, Answer::RunSets(page) if page.run_sets.len() == count), "{user}");
    }
}

#[test]
fn a_user_needs_to_have_saved_the_image_and_an_operator_does_not() {
    let mut cluster = Cluster::new(&[4]);
    let digest = format!("sha256:{:064}", 2);
    let spec = RunSetSpec { image_digest: digest.clone(), ..cluster.spec(1) };
    assert_eq!(cluster.try_fan("ada", spec.clone()).unwrap_err().kind, RefusalKind::NotFound);
    cluster.try_fan("root", RunSetSpec { name: "other".into(), ..spec.clone() }).unwrap();
    let upload =
        v1::RecordImageUploadRequest { user: "ada".into(), digest, bytes: 1, ..Default::default() };
    cluster.world.ask_as(Role::Node, "n", Request::RecordImageUpload(upload)).unwrap();
    cluster.try_fan("ada", spec).unwrap();
}

#[test]
fn revoking_the_owner_cancels_a_set() {
    let mut cluster = Cluster::new(&[4]);
    cluster.fan(cluster.spec(3));
    let revoke = v1::RevokeAccessRequest {
        idempotency_key: cluster.world.key(),
        role: v1::TokenRole::User.into(),
        name: "ada".into(),
        force: true,
    };
    cluster.world.ask("root", Request::RevokeAccess(revoke)).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.set().reason, "its owner's access was revoked");
    assert_eq!(cluster.names(), ["source"]);
}

#[test]
fn a_set_waits_while_its_owner_is_in_another_project_and_continues_for_a_member() {
    let mut cluster = Cluster::new(&[4]);
    cluster.fan(RunSetSpec { parallel: 1, wait_s: 1, ..cluster.spec(2) });
    cluster.world.log_in("ada", "ml").unwrap();
    cluster.world.log_in("bob", "default").unwrap();
    let first = cluster.sandbox_of(1);
    assert!(cluster.world.access_on_node(&first).owner_left);
    cluster.exit(1, 0);
    cluster.pass(10_000);
    assert_eq!(cluster.states(), [Passed, v1::AttemptState::Pending]);
    assert!(cluster.set().reason.contains("no longer a member of project `default`"));

    let attempt = v1::transfer::Object::SandboxId(first.id);
    cluster.world.transfer(attempt, "ada", "bob").expect_err("an attempt alone");
    let set = v1::transfer::Object::RunSetId(cluster.set().id);
    cluster.world.transfer(set, "ada", "bob").unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.states(), [Passed, v1::AttemptState::Running]);
    assert_eq!(cluster.set().reason, "");
    let sandboxes = cluster.world.core.state().sandboxes.after(None);
    let mut of_set = sandboxes
        .filter_map(|(_, record)| record.sandbox.as_ref())
        .filter(|sandbox| sandbox.run_set == "fan");
    assert!(of_set.all(|sandbox| sandbox.owner == "bob"));
}

#[test]
fn invalid_sets_are_refused_and_create_nothing() {
    let mut cluster = Cluster::new(&[4]);
    cluster.create(Cluster::sandbox_spec("taken-2")).unwrap();
    let spec = cluster.spec(2);
    let with = |argv: Vec<Vec<u8>>, count| RunSetSpec {
        items: vec![v1::RunSetItem { argv, ..Default::default() }; count],
        ..spec.clone()
    };
    let long = vec![b'x'; 100_000];
    let cases = [
        (RunSetSpec { name: "a b".into(), ..spec.clone() }, "invalid run set name"),
        (RunSetSpec { name: "taken".into(), ..spec.clone() }, "sandbox name `taken-2`"),
        (RunSetSpec { image_digest: "sha256:2".into(), ..spec.clone() }, "digest"),
        (RunSetSpec { check: vec![b"a\0".to_vec()], ..spec.clone() }, "of the check has a NUL"),
        (cluster.spec(0), "1 to 256 attempts"),
        (cluster.spec(257), "1 to 256 attempts"),
        (with(Vec::new(), 1), "attempt 1: the command is empty"),
        (with(vec![long.clone(); 6], 1), "the command and its environment have"),
        (with(vec![long], 30), "the run set's commands have"),
    ];
    for (spec, expected) in cases {
        let refusal = cluster.try_fan("ada", spec).unwrap_err();
        assert!(refusal.message.contains(expected), "{refusal}");
    }
    cluster.create(Cluster::sandbox_spec("third")).unwrap();
    let refusal = cluster.try_fan("ada", spec).unwrap_err();
    assert!(refusal.message.contains("node `n`: has 0"), "{refusal}");
    assert_eq!(cluster.names(), ["source", "taken-2", "third"]);
}

#[test]
fn sandboxes_and_sets_need_a_node_with_their_features() {
    let mut cluster = Cluster::new(&[4, 8]);
    cluster.register(0, &[]);
    cluster.register(1, &[]);
    let refusal = cluster.try_fan("ada", super::with_image(cluster.spec(1))).unwrap_err();
    assert!(refusal.message.contains("does not support run sets"), "{refusal}");
    let docker = |disk_mib| SandboxSpec {
        docker: Some(v1::DockerSpec { disk_mib, disabled: false }),
        ..Cluster::sandbox_spec("")
    };
    let refusal = cluster.create(docker(0)).unwrap_err();
    assert!(refusal.message.contains("does not support Docker"), "{refusal}");
    cluster.register(1, &[NodeFeature::Docker]);
    assert_ne!(cluster.create(docker(960)).unwrap().node_id, cluster.source.node_id);
    for spec in [
        docker(63),
        docker(961),
        SandboxSpec { isolation: v1::Isolation::Process.into(), ..docker(0) },
        SandboxSpec { folder: None, private_folder: true, ..docker(0) },
    ] {
        assert_eq!(cluster.create(spec).unwrap_err().kind, RefusalKind::Invalid);
    }
}
