//! Policies, ceilings, secrets and allowances: tenants, admission, and the directives to nodes.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Input, Refusal, Request, Role};
use towline_proto::reason::Reason;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, Desired, Phase, ResourceId, ResourceKind, TokenRole};

use crate::common::{SESSION, World, sandbox};
use crate::resources::{id, reason};

const OPEN: &str = "[egress]\nallow = [\"a.example\"]\n";
const SMALL: &str = "[limits]\nmemory = \"512MiB\"\n";

fn policy(document: &str) -> Kind {
    Kind::Policy(v1::PolicySpec { document: document.into() })
}

fn secret(sealed: &[u8]) -> Kind {
    let hosts = vec!["api.example".into()];
    let sealed = sealed.to_vec();
    Kind::Secret(v1::SecretSpec { hosts, sealed, ..Default::default() })
}

fn web() -> ResourceId {
    id(ResourceKind::Policy, "web")
}

fn token() -> ResourceId {
    id(ResourceKind::Secret, "TOKEN")
}

fn spec(policy: &str, secrets: &[&str], memory_mib: u64) -> v1::SandboxSpec {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(v1::Shape { cpus: 1, memory_mib, disk_mib: 256, processes_max: 0 }),
        policy: policy.into(),
        secrets: secrets.iter().map(|name| (*name).into()).collect(),
        ..Default::default()
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, text: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.message.contains(text), "{refusal}");
}

impl World {
    fn with_policy(document: &str) -> Self {
        let mut world = Self::new();
        world.write("ada", &web(), policy(document), None).unwrap();
        world.write("ada", &token(), secret(b"one"), None).unwrap();
        world
    }

    fn set_ceiling(&mut self, caller: &str, name: &str, document: &str) -> Result<(), Refusal> {
        let spec = Kind::Ceiling(v1::PolicySpec { document: document.into() });
        self.write(caller, &id(ResourceKind::Ceiling, name), spec, None).map(drop)
    }

    fn run_as(&mut self, caller: &str, spec: v1::SandboxSpec) -> Result<v1::Sandbox, Refusal> {
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };
        self.ask(caller, Request::CreateSandbox(request)).map(sandbox)
    }

    fn halt(&mut self, running: &v1::Sandbox) {
        let stopping = self.set(&running.id, Desired::Stopped).unwrap();
        self.report(&stopping, Phase::Stopped);
    }

    /// Adds an allowance with a lifetime, or removes it.
    fn allow(
        &mut self,
        caller: &str,
        of: &v1::Sandbox,
        pattern: &str,
        ttl_s: Option<u64>,
    ) -> Result<v1::Sandbox, Refusal> {
        let request = v1::SetAllowanceRequest {
            idempotency_key: self.key(),
            id: of.id.clone(),
            pattern: pattern.into(),
            ttl_s: ttl_s.unwrap_or(0),
            remove: ttl_s.is_none(),
            restriction: None,
        };
        self.ask(caller, Request::SetAllowance(request)).map(sandbox)
    }

    fn clone_of(&mut self, of: &v1::Sandbox) -> Result<v1::Sandbox, Refusal> {
        let observed = v1::Observed {
            phase: Phase::Running.into(),
            driver: "vm".into(),
            ..of.observed.clone().unwrap()
        };
        let batch = v1::ObservedBatch { sequence: 1, observed: vec![observed] };
        self.input(Input::Observed(SESSION, batch));
        let idempotency_key = self.key();
        let id = of.id.clone();
        let fork = v1::ForkSandboxRequest { idempotency_key, id, count: 1, name: String::new() };
        match self.ask("ada", Request::ForkSandbox(fork))? {
            Answer::Several(mut clones) => Ok(clones.remove(0)),
            other => panic!("not a fork: {other:?}"),
        }
    }

    fn listed(&mut self, caller: &str, kind: ResourceKind) -> Vec<String> {
        match self.ask(caller, Request::ListResources(kind)).unwrap() {
            Answer::Resources(all) => all.into_iter().map(|it| it.id.unwrap().name).collect(),
            other => panic!("not a list: {other:?}"),
        }
    }

    /// Returns the `access` directives since the last call, completed as the driver does.
    fn accesses(&mut self) -> Vec<v1::SandboxAccess> {
        let mut found = Vec::new();
        for directive in self.directives() {
            if let Directive::Access(mut access) = directive {
                self.core.state().policies.fill(&mut access);
                found.push(access);
            }
        }
        self.seen.clear();
        found
    }

    fn last_sealed(&mut self) -> Option<Vec<u8>> {
        self.accesses().pop().unwrap().secrets.remove(0).spec.map(|spec| spec.sealed)
    }
}

#[test]
fn projects_do_not_share_policies_or_secrets() {
    let mut world = World::with_policy(OPEN);
    world.join_project("other", TokenRole::User, "eve");
    for (own, spec) in [(web(), policy("")), (token(), secret(b"two"))] {
        let foreign = ResourceId { project: "default".into(), ..own.clone() };
        world.read("root", &foreign).unwrap();
        assert_eq!(reason(world.read("eve", &own)), Reason::NotFound);
        assert_eq!(reason(world.read("eve", &foreign)), Reason::NotFound);
        assert_eq!(reason(world.write("eve", &foreign, spec, None)), Reason::Forbidden);
        assert_eq!(reason(world.erase("eve", &foreign, None)), Reason::Forbidden);
    }
    assert_eq!(world.listed("ada", ResourceKind::Policy), ["dev", "none", "public", "web"]);
    assert_eq!(world.listed("eve", ResourceKind::Policy), ["dev", "none", "public"]);
    assert_eq!(world.listed("ada", ResourceKind::Secret), ["TOKEN"]);
    assert!(world.listed("eve", ResourceKind::Secret).is_empty());
    assert_refused(world.run_as("eve", spec("web", &[], 256)), "unknown policy `web`");
    assert_refused(world.run_as("eve", spec("dev", &["TOKEN"], 256)), "unknown secret `TOKEN`");
    let adas = world.run_as("ada", spec("web", &["TOKEN"], 256)).unwrap();
    assert_eq!(reason(world.allow("eve", &adas, "b.example", Some(0))), Reason::NotFound);

    world.write("eve", &token(), secret(b"eve's"), None).unwrap();
    assert_eq!(world.last_sealed().unwrap(), b"one");
}

#[test]
fn operators_set_ceilings_and_users_read_those_that_bind_them() {
    let mut world = World::new();
    world.join_project("other", TokenRole::User, "eve");
    assert_eq!(reason(world.set_ceiling("ada", "default", OPEN)), Reason::Forbidden);
    assert_refused(world.set_ceiling("root", "absent", OPEN), "no project `absent`");
    world.run_as("ada", spec("public", &[], 256)).unwrap();
    world.accesses();
    world.set_ceiling("root", "other", SMALL).unwrap();
    assert!(world.accesses().is_empty());
    world.set_ceiling("root", "*", OPEN).unwrap();
    world.set_ceiling("root", "default", SMALL).unwrap();
    let access = world.accesses().pop().unwrap();
    assert_eq!((&*access.cluster_ceiling, &*access.project_ceiling), (OPEN, SMALL));
    assert_eq!(world.listed("eve", ResourceKind::Ceiling), ["*", "other"]);
    assert_eq!(world.listed("root", ResourceKind::Ceiling), ["*", "default", "other"]);
    world.erase("root", &id(ResourceKind::Ceiling, "*"), None).unwrap();
    assert_eq!(world.accesses().pop().unwrap().cluster_ceiling, "");
}

#[test]
fn bad_specs_and_full_tables_are_refused() {
    let mut world = World::new();
    assert_refused(world.write("ada", &web(), policy("[egress]\nalow = []"), None), "line 2");
    let dev = id(ResourceKind::Policy, "dev");
    assert_refused(world.write("ada", &dev, policy(OPEN), None), "built in");
    assert_refused(world.erase("ada", &dev, None), "built in");
    let host = id(ResourceKind::Policy, "host");
    assert_refused(world.write("ada", &host, policy(OPEN), None), "reserved");
    let Kind::Secret(plain) = secret(b"one") else { unreachable!() };
    let plain = Kind::Secret(v1::SecretSpec { value: b"v".to_vec(), ..plain });
    assert_refused(world.write("ada", &token(), plain, None), "must be sealed");

    let large = "#".repeat(250_000);
    let mut put = |number: usize, document: &str| {
        let id = id(ResourceKind::Policy, &format!("p{number}"));
        world.write("ada", &id, policy(document), None).map(drop)
    };
    (0..8).for_each(|number| put(number, &large).unwrap());
    assert_refused(put(8, &large), "2 MiB in total");
    (0..200).for_each(|number| put(number, "").unwrap());
    assert_refused(put(200, ""), "limit of 200 policies");
}

#[test]
fn stored_responses_hold_no_document_and_no_sealed_value() {
    let mut world = World::with_policy("");
    let request = world.put_request(&web(), policy(OPEN), None);
    let first = world.ask("ada", request.clone()).unwrap();
    assert_eq!(world.ask("ada", request).unwrap(), first);
    world.write("ada", &token(), secret(b"first-sealed"), None).unwrap();
    world.write("ada", &token(), secret(b"second"), None).unwrap();
    assert_eq!(world.read("ada", &token()).unwrap().spec.unwrap().kind, Some(secret(b"")));
    world.write("ada", &web(), policy(SMALL), None).unwrap();
    world.run_as("ada", spec("web", &["TOKEN"], 256)).unwrap();
    let encoded = snapshot::encode(world.core.state());
    let text = String::from_utf8_lossy(&encoded);
    assert!(text.contains(SMALL) && !text.contains(OPEN) && !text.contains("first-sealed"));
    assert_eq!(&snapshot::decode(1, &encoded).unwrap(), world.core.state());
}

#[test]
fn a_node_has_values_only_while_the_sandbox_may_run() {
    let mut world = World::with_policy(OPEN);
    world.seen.clear();
    let made = world.run_as("ada", spec("web", &["TOKEN"], 256)).unwrap();
    assert!(matches!(world.directives()[..], [Directive::Access(_), Directive::Desired(_), _]));
    assert_eq!(world.last_sealed().unwrap(), b"one");
    world.write("ada", &token(), secret(b"two"), None).unwrap();
    assert_eq!(world.last_sealed().unwrap(), b"two");
    world.halt(&made);
    assert_eq!(world.last_sealed().unwrap(), b"");
    world.write("ada", &web(), policy(SMALL), None).unwrap();
    assert!(world.accesses().is_empty(), "a stopped sandbox needs no update");
    world.set(&made.id, Desired::Running).unwrap();
    assert_eq!(world.accesses()[0].document, SMALL);
    world.register_as(8192, false);
    assert_eq!(world.last_sealed().unwrap(), b"", "an older node agent");
    world.erase("ada", &token(), None).unwrap();
    assert_eq!(world.last_sealed(), None);
}

#[test]
fn updates_of_a_large_policy_are_paced_and_coalesced() {
    let mut world = World::with_policy("");
    (0..16).for_each(|_| drop(world.run_as("ada", spec("web", &[], 128)).unwrap()));
    world.accesses();
    for last in ["a", "b", "c"] {
        world.write("ada", &web(), policy(&("#".repeat(250_000) + last)), None).unwrap();
    }
    assert_eq!(world.accesses().len(), 5);
    world.pass(1000);
    assert_eq!(world.accesses().len(), 16);
}

#[test]
fn a_policy_or_a_project_in_use_is_kept() {
    let mut world = World::with_policy(OPEN);
    let made = world.run_as("ada", spec("web", &[], 256)).unwrap();
    assert_eq!(reason(world.erase("ada", &web(), None)), Reason::InUse);
    world.set(&made.id, Desired::Deleted).unwrap();
    world.erase("ada", &web(), None).unwrap();

    let project = id(ResourceKind::Project, "other");
    world.write("root", &project, Kind::Project(Default::default()), None).unwrap();
    world.set_ceiling("root", "other", OPEN).unwrap();
    let theirs = ResourceId { project: "other".into(), ..token() };
    world.write("root", &theirs, secret(b"one"), None).unwrap();
    assert_refused(world.erase("root", &project, None), "still has 1 secret");
    world.erase("root", &theirs, None).unwrap();
    world.erase("root", &project, None).unwrap();
    assert!(world.listed("root", ResourceKind::Ceiling).is_empty());
}

#[test]
fn the_memory_limit_binds_creation_forks_starts_and_resizes() {
    let mut world = World::with_policy(SMALL);
    assert_refused(
        world.run_as("ada", spec("web", &[], 1024)),
        "policy `web` limits memory to 512",
    );
    let made = world.run_as("ada", spec("web", &[], 0)).unwrap();
    assert_eq!(made.spec.as_ref().unwrap().shape.unwrap().memory_mib, 512);
    world.write("ada", &web(), policy(&SMALL.replace("512", "256")), None).unwrap();
    assert_refused(world.clone_of(&made), "limits memory to 256");
    world.set_ceiling("root", "*", &SMALL.replace("512", "200")).unwrap();
    world.halt(&made);
    assert_refused(world.set(&made.id, Desired::Running), "the cluster's ceiling limits memory");
    assert_refused(world.resize(&made.id, 0, 256), "the cluster's ceiling limits memory");
    world.resize(&made.id, 0, 200).unwrap();
    world.set(&made.id, Desired::Running).unwrap();
}

#[test]
fn allowances_are_replaced_expire_and_pass_to_forks() {
    let mut world = World::with_policy(OPEN);
    let allow = vec!["B.example".into(), "b.example".into()];
    let made = v1::SandboxSpec { allow, ..spec("web", &["TOKEN"], 256) };
    let made = world.run_as("ada", made).unwrap();
    world.allow("ada", &made, "c.example", Some(0)).unwrap();
    world.allow("ada", &made, "C.example", Some(60)).unwrap();
    world.allow("ada", &made, "d.example", Some(1)).unwrap();
    let patterns = |world: &mut World| -> Vec<String> {
        world.accesses().pop().unwrap().allowances.into_iter().map(|it| it.pattern).collect()
    };
    assert_eq!(patterns(&mut world), ["b.example", "c.example", "d.example"]);
    world.pass(1100);
    let clone = world.clone_of(&made).unwrap();
    assert_eq!(clone.allowances, world.get(&made.id).unwrap().allowances[..1]);
    assert_eq!(world.last_sealed().unwrap(), b"one");
    world.allow("ada", &clone, "b.example", None).unwrap();
    assert_eq!(patterns(&mut world), ["c.example"]);
    assert_eq!(reason(world.allow("ada", &clone, "b.example", None)), Reason::NotFound);
    assert_eq!(reason(world.allow("ada", &clone, "a b", Some(0))), Reason::InvalidArgument);
    let closed = world.run_as("ada", spec("none", &[], 256)).unwrap();
    assert_refused(world.allow("ada", &closed, "b.example", Some(0)), "no network");
}

#[test]
fn an_older_node_agent_runs_nothing_that_it_would_not_enforce() {
    let mut world = World::with_policy(OPEN);
    world.register_as(8192, false);
    assert_refused(world.run_as("ada", spec("dev", &[], 256)), "too old");
    let made = world.run_as("ada", spec("public", &[], 256)).unwrap();
    assert_refused(world.set_ceiling("root", "*", OPEN), "node `n` runs sandboxes");
    world.halt(&made);
    world.set_ceiling("root", "*", OPEN).unwrap();
    assert_refused(world.set(&made.id, Desired::Running), "too old");
    assert_refused(world.run_as("ada", spec("public", &[], 256)), "too old");
    world.register_as(8192, true);
    world.set(&made.id, Desired::Running).unwrap();
}

/// Returns a cluster with a second member, which supports commands up to this version.
pub(crate) fn with_member(understands: u32) -> World {
    let mut world = World::new();
    let request = v1::JoinRequest {
        idempotency_key: world.key(),
        address: "127.0.0.1:2".into(),
        stays_learner: true,
        ..Default::default()
    };
    let add = Request::AddMember { name: "m2".into(), request };
    world.ask_as(Role::Member, "m2", add).unwrap();
    let response = v1::RaftMessage {
        kind: 9, // MsgHeartbeatResponse
        to: 1,
        from: 2,
        term: world.core.term(),
        understands,
        ..Default::default()
    };
    world.input(Input::Received(response));
    world.pass(2000);
    world
}

#[test]
fn host_lists_wait_for_all_members_and_other_documents_do_not() {
    const LISTS: &str = "[egress]\ninclude = ['go']\n";
    let mut world = with_member(21);
    assert_refused(world.write("ada", &web(), policy(LISTS), None), "`m2`");
    assert_refused(world.set_ceiling("root", "*", LISTS), "`m2`");
    world.write("ada", &web(), policy("# include = ['go']"), None).unwrap();
    with_member(22).write("ada", &web(), policy(LISTS), None).unwrap();
}

#[test]
fn a_node_gets_the_rules_of_host_lists_and_the_author_keeps_the_text() {
    let document = format!("[egress]\ninclude = ['go'] # ours\n{SMALL}");
    let mut world = World::with_policy(&document);
    world.set_ceiling("root", "*", "egress.include = ['go', 'rust']").unwrap();
    let stored = world.write("ada", &web(), policy(&document), None).unwrap();
    assert_eq!(stored.spec.unwrap().kind, Some(policy(&document)));
    assert_refused(world.run_as("ada", spec("web", &[], 1024)), "limits memory");
    world.run_as("ada", spec("web", &[], 256)).unwrap();
    let access = world.accesses().pop().unwrap();
    for sent in [&access.document, &access.cluster_ceiling] {
        assert!(sent.contains("proxy.golang.org") && !sent.contains("include"), "{sent}");
    }
    assert!(access.document.contains("512MiB") && access.cluster_ceiling.contains("crates.io"));
    let unknown = policy("egress.include = ['golang']");
    assert_refused(world.write("ada", &web(), unknown, None), "not a host list");
}

#[test]
fn with_an_older_member_nodes_register_and_policies_are_refused() {
    let mut world = with_member(15);
    let gpu = |id: &str, problem: &str| v1::Gpu {
        id: id.into(),
        memory_mib: 1024,
        problem: problem.into(),
        ..Default::default()
    };
    let node = v1::RegisterNode {
        name: "n".into(),
        gpus: vec![gpu("good", ""), gpu("bad", "reset failed")],
        enforces_policies: true,
        ..Default::default()
    };
    world.input(Input::OpenSession(SESSION, node));
    let node = world.core.state().nodes.iter().next().unwrap().1.node.clone().unwrap();
    assert_eq!(node.gpus, [v1::Gpu { id: "good".into(), ..Default::default() }]);
    assert!(!node.enforces_policies);
    assert_refused(world.write("ada", &web(), policy(OPEN), None), "older version");
    assert_refused(world.run_as("ada", spec("dev", &[], 256)), "older version");
}

#[test]
fn nodes_get_new_spellings_in_the_stored_form_and_ambiguous_ones_are_refused() {
    let mut world = World::with_policy("limits.memory = '0.5g'");
    world.run_as("ada", spec("web", &[], 512)).unwrap();
    assert_eq!(world.accesses().pop().unwrap().document, "limits.memory = \"512MiB\"");
    assert_refused(world.write("ada", &web(), policy("limits.idle = '10M'"), None), "ambiguous");
}
