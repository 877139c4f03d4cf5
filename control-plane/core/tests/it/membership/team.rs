//! Test fixture: projects with a secret each, and the requests that move people between them.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{Answer, Input, Refusal, Request, Role};
use towline_proto::ids::TokenId;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::transfer::Object;
use towline_proto::v1::{self, Desired, Phase, ResourceId, ResourceKind, TokenRole};

use crate::common::{SESSION, World, sandbox};
use crate::resources::id;

pub(crate) const PROJECTS: [&str; 2] = ["web", "ml"];

pub(crate) fn in_project(kind: ResourceKind, project: &str, name: &str) -> ResourceId {
    ResourceId { project: project.into(), ..id(kind, name) }
}

pub(crate) fn spec_with_secret() -> v1::SandboxSpec {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(v1::Shape { cpus: 1, memory_mib: 128, disk_mib: 256, processes_max: 0 }),
        secrets: vec!["KEY".into()],
        ..Default::default()
    }
}

pub(crate) fn ticket_for(sandbox: &v1::Sandbox, purpose: &str) -> Request {
    Request::IssueTicket(v1::IssueTicketRequest {
        sandbox_id: sandbox.id.clone(),
        purpose: purpose.into(),
        ..Default::default()
    })
}

impl World {
    /// Returns an audited cluster with [`PROJECTS`], in which `ada` and `bob` belong to `web`.
    pub(crate) fn with_team() -> Self {
        let mut world = Self::new();
        let audit = v1::ConfigureAuditRequest { idempotency_key: world.key(), settings: None };
        world.ask("root", Request::ConfigureAudit(audit)).unwrap();
        for project in PROJECTS {
            let spec = Kind::Project(v1::ProjectSpec::default());
            world.write("root", &id(ResourceKind::Project, project), spec, None).unwrap();
            world.rotate(project);
        }
        world.log_in("ada", "web").unwrap();
        world.log_in("bob", "web").unwrap();
        world
    }

    /// Gives a project's secret a new value.
    pub(crate) fn rotate(&mut self, project: &str) {
        let hosts = vec!["api.example".into()];
        let spec = Kind::Secret(v1::SecretSpec { hosts, sealed: self.key(), ..Default::default() });
        self.write("root", &in_project(ResourceKind::Secret, project, "KEY"), spec, None).unwrap();
    }

    /// Enrolls a user with a token for their name and a project, which moves them there.
    pub(crate) fn log_in(&mut self, user: &str, project: &str) -> Result<(), Refusal> {
        let request = v1::CreateTokenRequest {
            idempotency_key: self.key(),
            role: TokenRole::User.into(),
            project: project.into(),
            ttl_s: 600,
            uses_max: 1,
            name: user.into(),
        };
        let id = TokenId::from_parts(self.key, [7; 10]);
        let secret_sha256 = b"digest".to_vec();
        self.ask("root", Request::CreateToken { request, id, secret_sha256 }).unwrap();
        self.enroll(id, user)
    }

    pub(crate) fn add_user(&mut self, project: &str, user: &str) -> Result<(), Refusal> {
        let spec = Kind::User(v1::UserSpec { project: project.into(), role: 0 });
        self.write("root", &id(ResourceKind::User, user), spec, None).map(drop)
    }

    pub(crate) fn remove_user(&mut self, user: &str) -> Result<(), Refusal> {
        self.erase("root", &id(ResourceKind::User, user), None)
    }

    /// Creates a running sandbox that uses its project's secret.
    pub(crate) fn start_with_secret(&mut self, user: &str) -> Result<v1::Sandbox, Refusal> {
        let spec = Some(spec_with_secret());
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec };
        let created = self.ask(user, Request::CreateSandbox(request)).map(sandbox)?;
        let observed = v1::Observed {
            phase: Phase::Running.into(),
            driver: "vm".into(),
            ..created.observed.clone().unwrap()
        };
        let batch = v1::ObservedBatch { sequence: 1, observed: vec![observed] };
        self.input(Input::Observed(SESSION, batch));
        Ok(created)
    }

    /// Removes a sandbox as an operator, and returns the last record that its node received.
    pub(crate) fn destroy(&mut self, target: &v1::Sandbox) -> v1::Sandbox {
        let request = v1::SetDesiredRequest {
            idempotency_key: self.key(),
            id: target.id.clone(),
            desired: Desired::Deleted.into(),
            expect_generation: 0,
            knows_sleep: true,
            keep_disk: false,
        };
        let deleted = sandbox(self.ask("root", Request::SetDesired(request)).unwrap());
        self.report(&deleted, Phase::Gone);
        deleted
    }

    pub(crate) fn transfer(&mut self, object: Object, from: &str, to: &str) -> Result<(), Refusal> {
        let transfer =
            Some(v1::Transfer { object: Some(object), from: from.into(), to: to.into() });
        let request = v1::TransferOwnershipRequest { idempotency_key: self.key(), transfer };
        self.ask("root", Request::TransferOwnership(request)).map(drop)
    }

    /// Returns the latest access that the node has received for a sandbox, with its secrets.
    pub(crate) fn access_on_node(&self, sandbox: &v1::Sandbox) -> v1::SandboxAccess {
        let latest = self.directives().into_iter().rev().find_map(|directive| match directive {
            Directive::Access(access) if access.sandbox_id == sandbox.id => Some(access),
            _ => None,
        });
        let mut access = latest.unwrap();
        self.core.state().policies.fill(&mut access);
        access
    }

    pub(crate) fn has_secret_value(&self, sandbox: &v1::Sandbox) -> bool {
        let secrets = self.access_on_node(sandbox).secrets;
        secrets.into_iter().filter_map(|secret| secret.spec).any(|spec| !spec.sealed.is_empty())
    }

    pub(crate) fn audit_of(&mut self, user: &str) -> Vec<v1::AuditEntry> {
        match self.ask(user, Request::ListAudit(Default::default())).unwrap() {
            Answer::Audit(page) => page.entries,
            other => panic!("not a page: {other:?}"),
        }
    }

    /// Returns the revision up to which a node hides removed sandboxes from a user.
    pub(crate) fn identity_revision(&mut self, user: &str) -> u64 {
        let node_id = self.core.state().nodes.id_of("n").unwrap().to_vec();
        let request = v1::IssueTicketRequest { node_id, ..Default::default() };
        match self.ask(user, Request::IssueTicket(request)).unwrap() {
            Answer::Ticket { identity_revision, .. } => identity_revision,
            other => panic!("not a ticket: {other:?}"),
        }
    }

    /// Adds a learner, or upgrades it, so that it supports commands up to `understands`.
    pub(crate) fn with_member_of_version(&mut self, understands: u32) {
        if self.core.state().members.get(2).is_none() {
            let request = v1::JoinRequest {
                idempotency_key: self.key(),
                address: "127.0.0.1:2".into(),
                stays_learner: true,
                ..Default::default()
            };
            self.ask_as(Role::Member, "m2", Request::AddMember { name: "m2".into(), request })
                .unwrap();
        }
        let response = v1::RaftMessage {
            kind: 9, // MsgHeartbeatResponse
            to: 1,
            from: 2,
            term: self.core.term(),
            understands,
            ..Default::default()
        };
        self.input(Input::Received(response));
        self.pass(1000);
        self.input(Input::Heartbeat(SESSION, v1::Heartbeat::default()));
    }
}
