//! The parts of a recovered state that grant access. A lost entry may have revoked any of them.

use std::collections::BTreeSet;

use towline_proto::ids::TokenId;
use towline_proto::v1::TokenRole;

use crate::state::State;
use crate::state::cluster::audit::id_text;
use crate::state::workloads::allowances;

/// The names of all that is neither revoked nor expired. A name in a project is `PROJECT/NAME`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Grants {
    /// Users, including operators.
    pub users: BTreeSet<String>,
    /// Users who are known to be operators.
    pub operators: BTreeSet<String>,
    /// Nodes.
    pub nodes: BTreeSet<String>,
    /// The ids of join tokens and scoped tokens.
    pub tokens: BTreeSet<String>,
    /// Users who have a session of the HTTP API.
    pub sessions: BTreeSet<String>,
    /// Secrets.
    pub secrets: BTreeSet<String>,
    /// Projects that have a signing key, and `(shared)` for the key of shared images.
    pub signing_keys: BTreeSet<String>,
    /// Policies.
    pub policies: BTreeSet<String>,
    /// Projects that have a ceiling, and `(cluster)` for the cluster's.
    pub ceilings: BTreeSet<String>,
    /// Sandboxes that have allowances.
    pub allowances: BTreeSet<String>,
    /// Sandboxes that have shares.
    pub shares: BTreeSet<String>,
}

impl State {
    /// Returns all that grants access at the time `now_ms`.
    pub fn grants(&self, now_ms: u64) -> Grants {
        let mut grants = Grants::default();

        for access in self.access().into_iter().filter(|access| access.revoked_ms == 0) {
            if access.role() == TokenRole::Node {
                grants.nodes.insert(access.name);
                continue;
            }
            let role = self.projects.role_of(&access.name);
            if matches!(
                (role.assigned(), role.enrolled()),
                (TokenRole::Operator, _) | (TokenRole::Unspecified, TokenRole::Operator)
            ) {
                grants.operators.insert(access.name.clone());
            }
            grants.users.insert(access.name);
        }

        let join = self
            .tokens
            .by_id
            .values()
            .filter(|token| token.uses_left > 0 && token.expires_ms > now_ms);
        let scoped = self.scoped_tokens.ids().filter_map(|id| self.scoped_tokens.valid(id, now_ms));
        let ids = join.map(|token| &token.id).chain(scoped.map(|token| &token.id));
        grants.tokens = ids.map(|id| id_text::<TokenId>(id)).collect();

        let sessions = self.sessions.records().filter(|session| session.expires_ms > now_ms);
        grants.sessions = sessions.map(|session| session.user.clone()).collect();
        let secrets = self.policies.secrets.values();
        grants.secrets =
            secrets.map(|secret| format!("{}/{}", secret.project, secret.name)).collect();
        for key in self.supply_chain.key_lists().flatten() {
            let project = if key.project.is_empty() { "(shared)" } else { &key.project };
            grants.signing_keys.insert(project.to_owned());
        }

        for policy in self.policies.documents.values() {
            match (policy.project.as_str(), policy.name.as_str()) {
                ("", "") => grants.ceilings.insert("(cluster)".to_owned()),
                (project, "") => grants.ceilings.insert(project.to_owned()),
                (project, name) => grants.policies.insert(format!("{project}/{name}")),
            };
        }

        for sandbox in self.sandboxes.after(None).filter_map(|(_, record)| record.sandbox.as_ref())
        {
            let name = sandbox.spec.as_ref().map_or("", |spec| &spec.name);
            if !allowances::unexpired(sandbox, now_ms).is_empty() {
                grants.allowances.insert(format!("{}/{name}", sandbox.project));
            }
            if !sandbox.shares.is_empty() {
                grants.shares.insert(format!("{}/{name}", sandbox.project));
            }
        }
        grants
    }
}
