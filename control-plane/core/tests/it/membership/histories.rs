//! Random histories of people who join, move, leave and return, compared with a model.
//!
//! `PROPTEST_CASES` sets the number of histories.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use proptest::prelude::*;
use towline_control_core::Input;
use towline_control_core::raft::snapshot;
use towline_proto::v1::{self, TokenRole, transfer::Object};

use super::team::{PROJECTS, ticket_for};
use crate::common::{SESSION, World};

const USERS: [&str; 2] = ["ada", "bob"];
const SANDBOXES_MAX: usize = 5;

/// An action, with indexes into [`USERS`] and [`PROJECTS`].
#[derive(Debug, Clone, Copy)]
enum Step {
    LogIn { user: usize, project: usize },
    AddUser { user: usize, project: usize },
    Revoke { user: usize },
    Remove { user: usize },
    Create { user: usize },
    DestroyAll { user: usize },
    TransferAll { user: usize },
    Rotate { project: usize },
}

fn step() -> impl Strategy<Value = Step> {
    (0..10, 0..USERS.len(), 0..PROJECTS.len()).prop_map(|(kind, user, project)| match kind {
        0 | 1 => Step::LogIn { user, project },
        2 => Step::AddUser { user, project },
        3 => Step::Revoke { user },
        4 => Step::Remove { user },
        5 | 6 => Step::Create { user },
        7 => Step::DestroyAll { user },
        8 => Step::TransferAll { user },
        _ => Step::Rotate { project },
    })
}

/// The person who has a name now, or had it last.
#[derive(Debug, Default)]
struct Person {
    /// `None` while revoked or removed.
    project: Option<&'static str>,
    is_logged_in: bool,
    is_removed: bool,
    /// The last audit entry before this person, if another had the name.
    earlier_entries: u64,
    /// The revisions of the removed sandboxes of earlier people, and of this one.
    earlier_sandboxes: Vec<u64>,
    own_sandboxes: Vec<u64>,
}

struct Model {
    world: World,
    people: [Person; 2],
    /// Each sandbox, with the index of its owner.
    sandboxes: Vec<(v1::Sandbox, usize)>,
}

impl Model {
    fn new() -> Self {
        let person = |_| Person { project: Some("web"), is_logged_in: true, ..Person::default() };
        Self { world: World::with_team(), people: USERS.map(person), sandboxes: Vec::new() }
    }

    fn play(&mut self, step: Step) {
        match step {
            Step::LogIn { user, project } => {
                self.world.log_in(USERS[user], PROJECTS[project]).unwrap();
                self.join(user, project);
                self.people[user].is_logged_in = true;
            }
            Step::AddUser { user, project } => {
                self.world.add_user(PROJECTS[project], USERS[user]).unwrap();
                self.join(user, project);
            }
            Step::Revoke { user } => {
                self.world.revoke(TokenRole::User, USERS[user], true).unwrap();
                self.leave(user);
            }
            Step::Remove { user } => self.remove(user),
            Step::Create { user } if self.sandboxes.len() < SANDBOXES_MAX => {
                let created = self.world.start_with_secret(USERS[user]);
                assert_eq!(created.is_ok(), self.people[user].is_logged_in);
                self.sandboxes.extend(created.map(|sandbox| (sandbox, user)));
            }
            Step::Create { .. } => {}
            Step::DestroyAll { user } => {
                for (sandbox, _) in self.sandboxes.extract_if(.., |(_, owner)| *owner == user) {
                    self.people[user].own_sandboxes.push(self.world.destroy(&sandbox).revision);
                }
            }
            Step::TransferAll { user } => self.transfer_all(user, 1 - user),
            Step::Rotate { project } => self.world.rotate(PROJECTS[project]),
        }
        self.world.input(Input::Heartbeat(SESSION, v1::Heartbeat::default()));
        self.world.pass(100);
    }

    fn join(&mut self, user: usize, project: usize) {
        self.people[user].project = Some(PROJECTS[project]);
        self.people[user].is_removed = false;
    }

    fn leave(&mut self, user: usize) {
        self.people[user].project = None;
        self.people[user].is_logged_in = false;
    }

    fn remove(&mut self, user: usize) {
        let owns_nothing = self.sandboxes.iter().all(|(_, owner)| *owner != user);
        let is_removable = owns_nothing && !self.people[user].is_removed;
        assert_eq!(self.world.remove_user(USERS[user]).is_ok(), is_removable);
        if is_removable {
            self.leave(user);
            let person = &mut self.people[user];
            person.is_removed = true;
            person.earlier_entries = self.world.core.state().audit.retained().end - 1;
            person.earlier_sandboxes.append(&mut person.own_sandboxes);
        }
    }

    fn transfer_all(&mut self, from: usize, to: usize) {
        for (sandbox, owner) in self.sandboxes.iter_mut().filter(|(_, owner)| *owner == from) {
            let object = Object::SandboxId(sandbox.id.clone());
            let is_member = self.people[to].project == Some(&sandbox.project);
            assert_eq!(self.world.transfer(object, USERS[from], USERS[to]).is_ok(), is_member);
            if is_member {
                *owner = to;
            }
        }
    }

    fn check_sandboxes(&mut self) {
        for (sandbox, owner) in &self.sandboxes {
            let is_member = self.people[*owner].project == Some(&sandbox.project);
            let access = self.world.access_on_node(sandbox);
            assert_eq!((access.owner.as_str(), access.owner_left), (USERS[*owner], !is_member));
            assert_eq!(self.world.has_secret_value(sandbox), is_member);
            for (user, person) in self.people.iter().enumerate() {
                let may_sync = user == *owner && person.is_logged_in;
                let mut may =
                    |purpose| self.world.ask(USERS[user], ticket_for(sandbox, purpose)).is_ok();
                assert_eq!((may("sync"), may("exec")), (may_sync, may_sync && is_member));
            }
        }
    }

    fn check_histories(&mut self) {
        for (name, person) in
            USERS.iter().zip(&self.people).filter(|(_, person)| person.is_logged_in)
        {
            let entries = self.world.audit_of(name);
            assert!(!entries.is_empty(), "a user sees their own login");
            assert!(entries.iter().all(|entry| entry.sequence > person.earlier_entries));
            let since = self.world.identity_revision(name);
            assert!(person.earlier_sandboxes.iter().all(|revision| *revision <= since));
            assert!(person.own_sandboxes.iter().all(|revision| *revision > since));
        }
    }
}

fn config() -> ProptestConfig {
    let is_set = std::env::var_os("PROPTEST_CASES").is_some();
    if is_set { ProptestConfig::default() } else { ProptestConfig::with_cases(32) }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn access_follows_membership_and_no_history_passes_with_a_name(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut model = Model::new();
        for step in steps {
            model.play(step);
            model.check_sandboxes();
            model.check_histories();
        }
        let state = model.world.core.state();
        prop_assert_eq!(&snapshot::decode(1, &snapshot::encode(state)).unwrap(), state);
    }
}
