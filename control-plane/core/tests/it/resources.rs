//! The declarative API: preconditions, retries, deletion of resources in use, roles and tenants.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Refusal, Request, Role};
use towline_proto::reason::Reason;
use towline_proto::v1::resource::Status;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, Desired, Phase, Resource, ResourceId, ResourceKind, TokenRole};

use crate::common::World;

pub(crate) const ABSENT: Option<u64> = Some(0);

pub(crate) fn id(kind: ResourceKind, name: &str) -> ResourceId {
    ResourceId { kind: kind.into(), name: name.into(), project: String::new() }
}

pub(crate) fn reason<T: std::fmt::Debug>(result: Result<T, Refusal>) -> Reason {
    result.unwrap_err().reason
}

fn resource(answer: Answer) -> Resource {
    match answer {
        Answer::Resource(resource) => *resource,
        other => panic!("not a resource: {other:?}"),
    }
}

impl World {
    pub(crate) fn read(&mut self, caller: &str, id: &ResourceId) -> Result<Resource, Refusal> {
        self.ask(caller, Request::GetResource(id.clone())).map(resource)
    }

    pub(crate) fn put_request(
        &mut self,
        id: &ResourceId,
        spec: Kind,
        expect_version: Option<u64>,
    ) -> Request {
        let id = Some(id.clone());
        let spec = Some(v1::ResourceSpec { kind: Some(spec) });
        Request::PutResource(v1::PutResourceRequest {
            idempotency_key: self.key(),
            id,
            spec,
            expect_version,
        })
    }

    pub(crate) fn write(
        &mut self,
        caller: &str,
        id: &ResourceId,
        spec: Kind,
        expect: Option<u64>,
    ) -> Result<Resource, Refusal> {
        let request = self.put_request(id, spec, expect);
        self.ask(caller, request).map(resource)
    }

    pub(crate) fn erase(
        &mut self,
        caller: &str,
        id: &ResourceId,
        expect_version: Option<u64>,
    ) -> Result<(), Refusal> {
        let request = v1::DeleteResourceRequest {
            allow_self: false,
            idempotency_key: self.key(),
            id: Some(id.clone()),
            expect_version,
        };
        self.ask(caller, Request::DeleteResource(request)).map(drop)
    }

    /// Enrolls a user as earlier releases do, creating the project with the token.
    pub(crate) fn join_project(&mut self, project: &str, role: TokenRole, user: &str) {
        let token = self.token_in(project, role, user);
        self.enroll(token, user).unwrap();
        self.erase("root", &id(ResourceKind::Token, &token.to_string()), None).unwrap();
    }
}

fn project(description: &str) -> Kind {
    Kind::Project(v1::ProjectSpec { description: description.into(), ..Default::default() })
}

fn user(project: &str, role: TokenRole) -> Kind {
    Kind::User(v1::UserSpec { project: project.into(), role: role.into() })
}

#[test]
fn of_two_conflicting_writes_one_wins_and_a_retry_repeats_its_answer() {
    let mut world = World::new();
    let ml = id(ResourceKind::Project, "ml");
    let create = world.put_request(&ml, project("a"), ABSENT);
    let created = resource(world.ask("root", create.clone()).unwrap());
    assert_eq!(reason(world.write("root", &ml, project("b"), ABSENT)), Reason::AlreadyExists);

    let read = Some(created.version);
    let updated = world.write("root", &ml, project("b"), read).unwrap();
    assert_eq!(reason(world.write("root", &ml, project("c"), read)), Reason::Conflict);
    assert_eq!(reason(world.erase("root", &ml, read)), Reason::Conflict);
    assert_eq!(resource(world.ask("root", create).unwrap()), created, "a retry");
    assert_eq!(world.read("root", &ml).unwrap(), updated, "the retry changed nothing");

    let state = world.core.state();
    assert_eq!(&snapshot::decode(1, &snapshot::encode(state)).unwrap(), state);
    world.erase("root", &ml, Some(updated.version)).unwrap();
    assert_eq!(
        reason(world.write("root", &ml, project("c"), Some(updated.version))),
        Reason::NotFound
    );
    assert_eq!(reason(world.erase("root", &ml, None)), Reason::NotFound);
}

#[test]
fn released_commands_change_the_version() {
    let mut world = World::new();
    let quota = id(ResourceKind::Quota, "default");
    let node = id(ResourceKind::Node, "n");
    assert_eq!(reason(world.read("root", &quota)), Reason::NotFound);
    let cpus = |cpus| v1::Amounts { cpus: Some(cpus), ..Default::default() };
    let before = world.write("root", &quota, Kind::Quota(cpus(4)), ABSENT).unwrap().version;
    let set = v1::SetQuotaRequest {
        idempotency_key: world.key(),
        project: "default".into(),
        quota: Some(cpus(5)),
    };
    world.ask("root", Request::SetQuota(set)).unwrap();
    assert_eq!(
        reason(world.write("root", &quota, Kind::Quota(cpus(6)), Some(before))),
        Reason::Conflict
    );
    world.erase("root", &quota, None).unwrap();
    assert_eq!(reason(world.read("root", &quota)), Reason::NotFound);

    let before = world.read("root", &node).unwrap().version;
    let drain = v1::DrainNodesRequest {
        idempotency_key: world.key(),
        names: vec!["n".into()],
        moves_disks: true,
        ..Default::default()
    };
    world.ask("root", Request::DrainNodes(drain)).unwrap();
    let spec =
        Kind::Node(v1::NodeSpec { labels: vec!["b=1".into(), "a=2".into()], cordoned: false });
    assert_eq!(reason(world.write("root", &node, spec.clone(), Some(before))), Reason::Conflict);
    let Some(Status::Node(after)) = world.write("root", &node, spec, None).unwrap().status else {
        panic!("no node")
    };
    assert_eq!((after.cordoned, after.drain), (false, None));
    assert_eq!(after.operator_labels, ["a=2", "b=1"]);
}

#[test]
fn implicit_projects_and_users_appear_and_are_deleted_only_when_empty() {
    let mut world = World::new();
    world.join_project("my team", TokenRole::User, "ada");
    let team = id(ResourceKind::Project, "my team");
    let ada = id(ResourceKind::User, "ada");
    let read = world.read("root", &ada).unwrap();
    assert_eq!(read.spec.unwrap().kind, Some(user("my team", TokenRole::Unspecified)));
    assert_eq!(read.status, Some(Status::User(v1::UserStatus { role: TokenRole::User.into() })));
    world.write("root", &team, project("an old name"), None).unwrap();

    let sandbox = world.create("web", 128).unwrap();
    let refusal = world.erase("root", &team, None).unwrap_err();
    assert_eq!(refusal.reason, Reason::InUse);
    assert!(refusal.message.contains("1 sandbox, 1 user"), "{refusal}");
    assert_eq!(reason(world.erase("root", &ada, None)), Reason::InUse);
    world.erase("root", &id(ResourceKind::Sandbox, "my team/web"), None).unwrap();
    let deleting = world.get(&sandbox.id).unwrap();
    world.report(&deleting, Phase::Gone);
    world.erase("root", &ada, None).unwrap();
    assert!(world.core.state().revoked.iter().any(|it| it.name == "ada"));
    world.erase("root", &team, None).unwrap();
    assert_eq!(
        reason(world.write("root", &ada, user("my team", TokenRole::User), ABSENT)),
        Reason::NotFound
    );
    assert_eq!(
        reason(world.erase("root", &id(ResourceKind::Project, "default"), None)),
        Reason::FailedPrecondition
    );

    world.write("root", &ada, user("default", TokenRole::User), ABSENT).unwrap();
    let anyones = world.token(TokenRole::User, "");
    assert!(world.enroll(anyones, "ada").is_err(), "a created user's name is reserved");
}

#[test]
fn an_assigned_role_overrides_the_certificate() {
    let mut world = World::new();
    world.join_project("", TokenRole::Operator, "bob");
    world.join_project("", TokenRole::User, "ada");
    let ada = id(ResourceKind::User, "ada");
    let bob = id(ResourceKind::User, "bob");
    world.write("root", &ada, user("default", TokenRole::Operator), None).unwrap();
    world.write("ada", &bob, user("default", TokenRole::User), None).unwrap();
    assert_eq!(reason(world.ask_as(Role::Operator, "bob", Request::ListTokens)), Reason::Forbidden);
    let store = Request::IssueTicket(v1::IssueTicketRequest::default());
    assert_eq!(reason(world.ask_as(Role::Operator, "bob", store)), Reason::Forbidden);
    for own in [TokenRole::User, TokenRole::Unspecified] {
        assert_eq!(
            reason(world.write("ada", &ada, user("default", own), None)),
            Reason::FailedPrecondition
        );
    }
    assert_eq!(reason(world.erase("ada", &ada, None)), Reason::FailedPrecondition);
    assert_eq!(reason(world.ask_as(Role::Node, "ada", Request::ListTokens)), Reason::Forbidden);

    let Answer::Access(access) = world.ask("ada", Request::ListAccess).unwrap() else {
        panic!("no list")
    };
    let roles: Vec<_> =
        access.iter().take(2).map(|it| (it.name.as_str(), it.user_role())).collect();
    assert_eq!(roles, [("ada", TokenRole::Operator), ("bob", TokenRole::User)]);

    // Enrollments are recorded in the replicated state, and survive a restart.
    world.join_project("", TokenRole::Operator, "cyd");
    let stored =
        <v1::StateSnapshot as prost::Message>::decode(&*snapshot::encode(world.core.state()));
    let enrolled: Vec<_> = stored.unwrap().roles.iter().map(v1::RoleRecord::enrolled).collect();
    assert_eq!(enrolled, [TokenRole::User, TokenRole::Operator, TokenRole::Operator]);
}

#[test]
fn tenants_see_and_change_only_their_own() {
    let mut world = World::new();
    world.join_project("ml", TokenRole::User, "ada");
    world.join_project("web", TokenRole::User, "eve");
    world.create("train", 128).unwrap();
    let image = ResourceId { project: "ml".into(), ..id(ResourceKind::Image, "base:1") };
    let digest =
        Kind::Image(v1::ImageSpec { digest: format!("sha256:{}", "a".repeat(64)), bytes: 5 });
    world.write("root", &image, digest.clone(), ABSENT).unwrap();

    let sandbox = id(ResourceKind::Sandbox, "ml/train");
    for theirs in
        [&sandbox, &image, &id(ResourceKind::Project, "ml"), &id(ResourceKind::User, "ada")]
    {
        world.read("ada", theirs).unwrap();
        world.read("root", theirs).unwrap();
        assert_eq!(reason(world.read("eve", theirs)), Reason::NotFound, "{theirs:?}");
    }
    assert_eq!(reason(world.erase("eve", &sandbox, None)), Reason::NotFound);
    assert_eq!(reason(world.erase("eve", &image, None)), Reason::Forbidden);
    let own = ResourceId { project: "web".into(), ..image };
    assert_eq!(
        reason(world.write("eve", &own, digest, ABSENT)),
        Reason::NotFound,
        "a digest grants no access"
    );
    for kind in [ResourceKind::Project, ResourceKind::User] {
        let listed = world.ask("eve", Request::ListResources(kind)).unwrap();
        assert!(matches!(&listed, Answer::Resources(all) if all.len() == 1), "{listed:?}");
    }
}

#[test]
fn a_refused_change_of_a_sandbox_changes_nothing() {
    let mut world = World::new();
    let created = world.create("web", 128).unwrap();
    let web = id(ResourceKind::Sandbox, "web");
    let settings = |desired: Desired, memory_mib| {
        Kind::Sandbox(v1::SandboxSettings {
            desired: desired.into(),
            cpus: 2,
            memory_mib,
            timeout_s: 60,
        })
    };
    let before = world.read("ada", &web).unwrap();
    for desired in [Desired::Running, Desired::Stopped] {
        assert_eq!(
            reason(world.write("ada", &web, settings(desired, 256), None)),
            Reason::FailedPrecondition
        );
    }
    assert_eq!(world.read("ada", &web).unwrap(), before);
    world.write("ada", &web, settings(Desired::Stopped, 128), Some(before.version)).unwrap();
    let stopping = world.get(&created.id).unwrap();
    world.report(&stopping, Phase::Stopped);
    let after = world.write("ada", &web, settings(Desired::Stopped, 256), None).unwrap();
    assert_eq!(after.spec.unwrap().kind, Some(settings(Desired::Stopped, 256)));
}

#[test]
fn bad_input_is_refused() {
    let mut world = World::new();
    let pool = |min_size, max_size, labels: &[&str]| {
        let labels = labels.iter().map(|it| (*it).to_owned()).collect();
        Kind::Pool(v1::PoolSpec { min_size, max_size, labels, ..Default::default() })
    };
    let cases = [
        (ResourceKind::Project, "a/b", project("")),
        (ResourceKind::Project, "", project("")),
        (ResourceKind::Project, "a\n${b}", project("")),
        (ResourceKind::Project, "a", project("two\nlines")),
        (ResourceKind::Project, "a", pool(0, None, &[])),
        (ResourceKind::Quota, "default", Kind::Quota(v1::Amounts::default())),
        (ResourceKind::User, "a", user("default", TokenRole::Member)),
        (ResourceKind::User, "uid-0", user("default", TokenRole::User)),
        (ResourceKind::Pool, "a", pool(2, Some(1), &[])),
        (ResourceKind::Pool, "a", pool(1, None, &[])),
        (ResourceKind::Pool, "a", pool(0, Some(u32::MAX), &[])),
        (ResourceKind::Pool, "a", pool(0, None, &["a=1", "a=2"])),
        (ResourceKind::Token, "a", Kind::Token(v1::TokenSpec {})),
    ];
    for (kind, name, spec) in cases {
        let result = world.write("root", &id(kind, name), spec.clone(), None);
        assert_eq!(reason(result), Reason::InvalidArgument, "{name}: {spec:?}");
    }
}
