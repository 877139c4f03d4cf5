//! Pools with process isolation: the choice of the isolation, and the binding of nodes to projects.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

mod cluster;
mod identity;
mod root_on_node;

use towline_control_core::{Answer, Request, StorageRequest};
use towline_proto::reason::Reason;
use towline_proto::v1::resource::Status;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, GpuFailure, Isolation, Phase, ResourceKind, TokenRole};

use self::cluster::{Cluster, ML, POOL, WEB, machine, pool, spec};
use crate::resources::id;

fn with_gpu() -> v1::SandboxSpec {
    let gpus = Some(v1::GpuRequest { count: 1, ..Default::default() });
    v1::SandboxSpec { gpus, pool: String::new(), ..spec() }
}

fn isolation_of(sandbox: &v1::Sandbox) -> Isolation {
    sandbox.spec.as_ref().unwrap().isolation()
}

fn status(cluster: &mut Cluster) -> v1::PoolStatus {
    match cluster.world.read("root", &id(ResourceKind::Pool, POOL)).unwrap().status {
        Some(Status::Pool(status)) => status,
        other => panic!("not a pool: {other:?}"),
    }
}

#[test]
fn a_request_for_a_gpu_needs_neither_the_pool_nor_its_isolation() {
    let mut cluster = Cluster::new(&["a"]);
    cluster.register(machine("plain", "")).unwrap();

    let on_gpu = cluster.create(WEB, with_gpu()).unwrap();
    assert_eq!((cluster.node_of(&on_gpu), isolation_of(&on_gpu)), ("a".into(), Isolation::Process));

    let plain = cluster.create(WEB, v1::SandboxSpec { gpus: None, ..with_gpu() }).unwrap();
    assert_eq!(isolation_of(&plain), Isolation::Vm);
}

#[test]
fn a_required_microvm_is_refused_with_the_reason() {
    let mut cluster = Cluster::new(&["a"]);
    let document = "isolation = \"vm\"\n".to_owned();
    let strict = id(ResourceKind::Policy, "strict");
    cluster.world.write(WEB, &strict, Kind::Policy(v1::PolicySpec { document }), None).unwrap();

    let process = Isolation::Process.into();
    for (spec, reason) in [
        (v1::SandboxSpec { isolation: Isolation::Vm.into(), ..spec() }, "requires a microVM"),
        (v1::SandboxSpec { docker: Some(Default::default()), ..spec() }, "Docker daemon"),
        (v1::SandboxSpec { policy: "strict".into(), ..spec() }, "policy `strict` requires"),
        (v1::SandboxSpec { policy: "strict".into(), isolation: process, ..spec() }, "`strict`"),
    ] {
        let refusal = cluster.create(WEB, spec).unwrap_err();
        assert!(refusal.message.contains(reason), "{refusal}");
        assert_eq!(refusal.reason, Reason::FailedPrecondition);
    }
    assert_eq!(cluster.dedication("a"), v1::Dedication::default());
}

#[test]
fn a_node_stays_with_its_first_project() {
    let mut cluster = Cluster::new(&["a", "b"]);
    let first = cluster.create(WEB, spec()).unwrap();
    let second = cluster.create(WEB, spec()).unwrap();
    let other = cluster.create(ML, spec()).unwrap();
    assert_eq!(first.node_id, second.node_id);
    assert_ne!(first.node_id, other.node_id);

    // Neither a move nor an empty node that has rebooted gives the other project a way in.
    let node = cluster.node_of(&first);
    cluster.remove(&first);
    cluster.remove(&second);
    let rebooted = v1::RegisterNode { boot_id: "second".into(), ..machine(&node, POOL) };
    cluster.register(rebooted).unwrap();

    cluster.observe(&other, Phase::Running);
    let request = v1::MoveSandboxRequest {
        idempotency_key: cluster.world.key(),
        id: other.id,
        node: node.clone(),
        ..Default::default()
    };
    let refusal = cluster.world.ask(ML, Request::Storage(StorageRequest::Move(request)));
    assert!(refusal.unwrap_err().message.contains("dedicated to another project"));

    let Ok(Answer::Nodes(listed)) = cluster.world.ask(ML, Request::ListNodes) else { panic!() };
    assert!(listed.iter().all(|listed| listed.name != node));
    assert_eq!(cluster.dedication(&node).project, "web");
}

#[test]
fn a_refused_creation_binds_nothing() {
    let mut cluster = Cluster::new(&["a"]);
    let quota = Kind::Quota(v1::Amounts { sandboxes: Some(1), ..Default::default() });
    cluster.world.write("root", &id(ResourceKind::Quota, "web"), quota, None).unwrap();

    let idempotency_key = cluster.world.key();
    let gang = v1::CreateGangRequest { idempotency_key, specs: vec![spec(), spec()] };
    cluster.world.ask(WEB, Request::CreateGang(gang)).unwrap_err();

    cluster.create(ML, spec()).unwrap();
}

#[test]
fn a_job_waits_for_a_node_of_its_own() {
    let mut cluster = Cluster::new(&["a"]);
    cluster.create(WEB, spec()).unwrap();

    let job = v1::RunSetSpec {
        name: "train".into(),
        kind: v1::RunSetKind::Job.into(),
        items: vec![v1::RunSetItem { argv: vec![b"train".to_vec()], ..Default::default() }],
        sandbox: Some(with_gpu().into()),
        ..Default::default()
    };
    let create = v1::CreateRunSetRequest { idempotency_key: cluster.world.key(), spec: Some(job) };
    cluster.world.ask(ML, Request::CreateRunSet(create)).unwrap();
    cluster.pass(5);
    assert!(cluster.world.core.state().sandboxes.by_name("ml", "train").is_none());

    cluster.register(machine("b", POOL)).unwrap();
    cluster.pass(5);
    let (_, record) = cluster.world.core.state().sandboxes.by_name("ml", "train").unwrap();
    let started = record.sandbox.as_ref().unwrap();
    assert_eq!((cluster.node_of(started), isolation_of(started)), ("b".into(), Isolation::Process));
}

#[test]
fn a_later_project_of_the_same_name_does_not_get_the_node() {
    let mut cluster = Cluster::new(&["a"]);
    let created = cluster.create(WEB, spec()).unwrap();
    cluster.remove(&created);
    cluster.world.erase("root", &id(ResourceKind::User, WEB), None).unwrap();
    cluster.world.erase("root", &id(ResourceKind::Project, "web"), None).unwrap();

    cluster.world.join_project("web", TokenRole::User, "stranger");
    let refusal = cluster.create("stranger", spec()).unwrap_err();
    assert!(refusal.message.contains("dedicated to another project"), "{refusal}");
}

#[test]
fn neither_a_node_nor_its_pool_can_drop_the_dedication() {
    let mut cluster = Cluster::new(&["a"]);
    let created = cluster.create(WEB, spec()).unwrap();
    cluster.remove(&created);

    let refusal = cluster.register(machine("a", "")).unwrap_err();
    assert!(refusal.message.contains("cannot leave pool"), "{refusal}");
    cluster.put_pool(POOL, pool(Isolation::Vm)).unwrap_err();
    cluster.world.erase("root", &id(ResourceKind::Pool, POOL), None).unwrap_err();

    // Without the revocation, the node's certificate would register a new, shared node.
    cluster.power_off("a");
    cluster.pass(60);
    let remove = v1::RemoveNodeRequest { idempotency_key: cluster.world.key(), name: "a".into() };
    cluster.world.ask("root", Request::RemoveNode(remove)).unwrap();
    let revoked = &cluster.world.core.state().revoked;
    assert!(revoked.iter().any(|it| it.name == "a" && it.role() == TokenRole::Node));
    cluster.put_pool(POOL, pool(Isolation::Vm)).unwrap();
}

#[test]
fn a_node_that_may_have_the_data_of_others_does_not_become_dedicated() {
    let mut cluster = Cluster::new(&[]);
    cluster.register(machine("early", "first")).unwrap();
    cluster.register(machine("late", "second")).unwrap();

    cluster.put_pool("first", pool(Isolation::Process)).unwrap();
    assert_eq!(cluster.dedication("early"), v1::Dedication::default());

    cluster.create(WEB, v1::SandboxSpec { pool: "first".into(), ..spec() }).unwrap();
    cluster.put_pool("second", pool(Isolation::Process)).unwrap_err();
    cluster.register(machine("late", POOL)).unwrap_err();
}

#[test]
fn another_project_grows_the_pool_or_gets_the_place_of_an_idle_machine() {
    for (max_size, expected_removable) in [(2, vec![]), (1, vec!["a".to_owned()])] {
        let mut cluster = Cluster::new(&["a"]);
        cluster.register(machine("plain", "")).unwrap();
        let scaled = v1::PoolSpec { max_size: Some(max_size), ..pool(Isolation::Process) };
        cluster.put_pool(POOL, scaled).unwrap();

        let created = cluster.create(WEB, spec()).unwrap();
        cluster.remove(&created);
        cluster.pass(6 * 60);
        assert!(status(&mut cluster).removable_nodes.is_empty());

        assert_eq!(cluster.create(ML, spec()).unwrap_err().reason, Reason::NoCapacity);
        cluster.pass(3);
        let status = status(&mut cluster);
        assert_eq!((status.desired_size, status.removable_nodes), (max_size, expected_removable));
    }
}

#[test]
fn a_gpu_that_has_failed_returns_only_with_a_reboot_or_an_operator() {
    let mut failing = machine("a", POOL);
    failing.gpus[0].problem = "it has fallen off the bus".into();
    failing.gpus[0].set_failure(GpuFailure::Present);

    let uncordon = |cluster: &mut Cluster| {
        let idempotency_key = cluster.world.key();
        let request = v1::CordonNodeRequest { idempotency_key, name: "a".into(), cordoned: false };
        cluster.world.ask("root", Request::CordonNode(request)).unwrap();
    };

    for reboots in [false, true] {
        let mut cluster = Cluster::new(&["a"]);
        cluster.register(failing.clone()).unwrap();
        uncordon(&mut cluster);
        cluster.create(WEB, with_gpu()).unwrap_err();

        cluster.register(machine("a", POOL)).unwrap();
        let refusal = cluster.create(WEB, with_gpu()).unwrap_err();
        assert!(refusal.message.contains("fallen off the bus"), "{refusal}");

        if reboots {
            let rebooted = v1::RegisterNode { boot_id: "second".into(), ..machine("a", POOL) };
            cluster.register(rebooted).unwrap();
        } else {
            uncordon(&mut cluster);
        }
        cluster.create(WEB, with_gpu()).unwrap();
    }
}
