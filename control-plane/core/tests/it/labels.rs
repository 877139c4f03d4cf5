//! Operator labels on nodes: precedence, persistence and authorization.

use crate::common::{SESSION, World, sandbox};
use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Caller, Input, Refusal, RefusalKind, Request, RequestId, Role};
use towline_proto::{labels, v1};

impl World {
    /// Applies `key=value` and `key-` changes as an operator, and returns the node's effective
    /// labels.
    fn label(&mut self, changes: &[&str]) -> Result<Vec<String>, Refusal> {
        let (gone, given): (Vec<&str>, Vec<&str>) =
            changes.iter().copied().partition(|it| it.ends_with('-'));
        let request = v1::LabelNodeRequest {
            idempotency_key: self.key(),
            name: "n".into(),
            labels: given.into_iter().map(str::to_owned).collect(),
            removed_keys: gone.into_iter().map(|it| it.trim_end_matches('-').to_owned()).collect(),
        };
        match self.ask("root", Request::LabelNode(request))? {
            Answer::Node(node) => Ok(labels::of(&node).map(str::to_owned).collect()),
            other => panic!("not a node: {other:?}"),
        }
    }

    /// Registers the node again with these configured labels.
    fn restart(&mut self, own: &[&str]) {
        let driver = v1::Driver { isolation: v1::Isolation::Vm.into(), ..Default::default() };
        let node = v1::RegisterNode {
            name: "n".into(),
            capacity: Some(v1::Capacity { cpus: 16, memory_mib: 8192, disk_mib: 100_000 }),
            drivers: vec![driver],
            embedded: true,
            machine_cpus: 2,
            labels: own.iter().map(|label| (*label).to_owned()).collect(),
            ..Default::default()
        };
        self.input(Input::OpenSession(SESSION, node));
    }

    /// Creates a sandbox that requires a label.
    fn create_on(&mut self, label: &str) -> Result<v1::Sandbox, Refusal> {
        let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
        let spec = v1::SandboxSpec {
            image: Some(v1::ImageRef { source }),
            shape: Some(v1::Shape { memory_mib: 1000, ..Default::default() }),
            node_labels: vec![label.to_owned()],
            ..Default::default()
        };
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };
        self.ask("ada", Request::CreateSandbox(request)).map(sandbox)
    }
}

#[test]
fn operator_label_applies_until_removed() {
    let mut world = World::new();
    world.restart(&["disk=hdd", "zone=a"]);
    world.create_on("disk=hdd").unwrap();
    let has = world.label(&["rack=7", "disk=nvme"]).unwrap();
    assert_eq!(has, ["disk=nvme", "rack=7", "zone=a"]);
    world.create_on("disk=nvme").unwrap();
    let refused = world.create_on("disk=hdd").unwrap_err();
    assert!(refused.message.contains("no node has the label `disk=hdd`"), "{refused}");

    world.restart(&["disk=hdd", "zone=b"]);
    assert_eq!(world.label(&["rack-"]).unwrap(), ["disk=nvme", "zone=b"], "it outlives a restart");
    assert_eq!(world.label(&["disk-"]).unwrap(), ["disk=hdd", "zone=b"], "the override is gone");
    world.create_on("disk=hdd").unwrap();
    assert_eq!(world.label(&["disk=ssd", "rack-"]).unwrap(), ["disk=ssd", "zone=b"]);
}

#[test]
fn invalid_label_changes_are_refused() {
    let mut world = World::new();
    world.restart(&["zone=a"]);
    let many: Vec<String> = (0..labels::LABELS_MAX).map(|n| format!("k{n}=v")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    world.label(&many).unwrap();
    let cases: [(&[&str], &str); 6] = [
        (&["zone"], "`zone` is not a valid label"),
        (&["a b-"], "`a b` is not a valid label key"),
        (&[], "no labels specified"),
        (&["k1=b", "k1-"], "`k1` is specified more than once"),
        (&["zone-"], "`zone=a` is in the node's own configuration"),
        (&["one=more"], "would have 33 operator labels"),
    ];
    for (changes, why) in cases {
        let refused = world.label(changes).unwrap_err();
        assert!(refused.message.contains(why), "{changes:?}: {refused}");
    }
    world.label(&["k1-", "one=more"]).unwrap();

    let mut ask = |who: &str, name: &str| {
        let idempotency_key = world.key();
        let name = name.to_owned();
        let labels = vec!["a=b".to_owned()];
        let request = v1::LabelNodeRequest { idempotency_key, name, labels, ..Default::default() };
        world.ask(who, Request::LabelNode(request)).unwrap_err().kind
    };
    assert_eq!(ask("ada", "n"), RefusalKind::Denied, "not an operator");
    assert_eq!(ask("root", "m"), RefusalKind::NotFound);
}

#[test]
fn operator_labels_need_a_newer_format() {
    let mut world = World::new();
    let layout = |world: &World| {
        let bytes = snapshot::encode(world.core.state());
        assert_eq!(&snapshot::decode(1, &bytes).unwrap(), world.core.state());
        v1::StateSnapshot::decode(bytes.as_slice()).unwrap().version
    };
    assert!(layout(&world) < 11, "no newer feature is in use");
    world.label(&["zone=a"]).unwrap();
    assert_eq!(layout(&world), 11);

    let caller = Caller { role: Role::Member, name: "m2".into() };
    let address = "127.0.0.1:2".to_owned();
    let idempotency_key = world.key();
    let request =
        v1::JoinRequest { address, idempotency_key, stays_learner: true, ..Default::default() };
    let join = Request::AddMember { name: "m2".into(), request };
    world.input(Input::Request(RequestId(1001), caller, join));
    let refused = world.label(&["zone=b"]).unwrap_err();
    assert!(refused.message.contains("member `m2`"), "{refused}");
    assert!(refused.message.contains("upgrade it first"), "{refused}");
}
