//! The nodes and sandboxes that one caller may see, for searches and totals on another thread.

use std::collections::BTreeSet;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1;

use crate::caller::{Caller, Role, can_see};
use crate::capacity::{dedication, directories};
use crate::refusal::Refusal;
use crate::state::cluster::recovery::RecoveryProblem;
use crate::state::fleet::nodes::is_silent;
use crate::state::table::Table;
use crate::state::tenants::policies::{Policies, layers};
use crate::state::tenants::visibility::{token_of_caller, user_of};
use crate::state::usage::report::UsageReport;
use crate::state::{State, view_of, visible_phase};

/// A point-in-time copy of the state. It is cheap to take, even of a large state.
#[derive(Debug, Clone, PartialEq)]
pub struct Inventory {
    /// The revision of the state.
    pub revision: u64,
    /// The user for whom the caller acts, with the role that applies now.
    pub user: Caller,
    /// The caller's project.
    pub project: String,
    /// The sandboxes of the caller's scoped token, if it holds one.
    scope: Option<BTreeSet<Vec<u8>>>,
    nodes: Table<NodeId, v1::NodeRecord>,
    sandboxes: Table<SandboxId, v1::SandboxRecord>,
    policies: Policies,
    recovery_problems: Vec<RecoveryProblem>,
    database_refresh: Option<v1::DatabaseRefresh>,
    usage: UsageReport,
}

impl Inventory {
    /// Takes a copy for a caller that is authorized to list nodes and sandboxes.
    pub fn of(state: &State, caller: &Caller) -> Self {
        Self::at(state, caller, state.now_ms)
    }

    /// Like [`Self::of`], with the usage counted up to the cluster's time.
    pub(crate) fn at(state: &State, caller: &Caller, now_ms: u64) -> Self {
        Self {
            revision: state.revision,
            user: user_of(state, caller),
            project: state.project_of(&caller.name).to_owned(),
            scope: token_of_caller(caller)
                .map(|token| state.scoped_tokens.covered(token).cloned().collect()),
            nodes: state.nodes.by_id.clone(),
            sandboxes: state.sandboxes.by_id.clone(),
            policies: state.policies.clone(),
            recovery_problems: state.recovery_problems(state.now_ms),
            database_refresh: state.database_refresh_status(now_ms),
            usage: UsageReport::of(state, now_ms),
        }
    }

    /// Returns one page of the usage history that the caller may see. Slow for a long history.
    #[doc(hidden)] // internal
    pub fn usage_history(
        &self,
        request: &v1::GetUsageHistoryRequest,
    ) -> Result<v1::GetUsageHistoryResponse, Refusal> {
        if self.scope.is_some() {
            return Err(Refusal::forbidden(
                "a scoped token cannot read its project's usage: use your own login",
            ));
        }
        self.usage.page(&self.user, &self.project, request)
    }

    /// Returns whether the caller is an operator.
    pub fn is_operator(&self) -> bool {
        self.user.role == Role::Operator
    }

    /// Returns what the latest recovery has left to do, if the caller is an operator.
    #[doc(hidden)] // internal
    pub fn recovery_problems(&self) -> &[RecoveryProblem] {
        if self.is_operator() { &self.recovery_problems } else { &[] }
    }

    /// Returns the refresh of the vulnerability database, unless it is off.
    #[doc(hidden)] // internal
    pub fn database_refresh(&self) -> Option<&v1::DatabaseRefresh> {
        self.database_refresh.as_ref()
    }

    /// Returns a node as the caller may see it.
    #[doc(hidden)] // internal
    pub fn view_node(&self, node: &v1::Node) -> v1::Node {
        let mut node = node.clone();
        if !self.is_operator() {
            limit_node_to_project(&mut node, &self.project);
        }
        node
    }

    /// Iterates over the whole records of the nodes. A response must use [`Self::view_node`].
    pub fn nodes(&self) -> impl Iterator<Item = &v1::Node> {
        self.nodes.values().filter_map(|record| record.node.as_ref())
    }

    /// Looks up a node by the wire form of its id.
    pub fn node(&self, id: &[u8]) -> Option<&v1::Node> {
        self.nodes.get(&NodeId::try_from(id).ok()?)?.node.as_ref()
    }

    /// Iterates over the records of the caller's sandboxes, oldest first.
    pub fn sandboxes(&self) -> impl Iterator<Item = (&v1::SandboxRecord, &v1::Sandbox)> {
        self.sandboxes.values().filter_map(|record| {
            let sandbox = record.sandbox.as_ref()?;
            let is_in_scope = self.scope.as_ref().is_none_or(|scope| scope.contains(&sandbox.id));
            if is_in_scope && can_see(&self.user, record) { Some((record, sandbox)) } else { None }
        })
    }

    /// Returns the phase that the API shows for a record.
    pub fn phase(&self, record: &v1::SandboxRecord) -> v1::Phase {
        visible_phase(&self.nodes, record)
    }

    /// Returns a function like [`Self::phase`] for a scan. It looks up only the silent nodes.
    pub fn phases(&self) -> impl Fn(&v1::SandboxRecord) -> v1::Phase {
        let silent = self.nodes.values().filter(|record| is_silent(record));
        let silent: BTreeSet<&[u8]> =
            silent.filter_map(|record| Some(record.node.as_ref()?.id.as_slice())).collect();
        move |record| match &record.sandbox {
            Some(sandbox) if !silent.contains(sandbox.node_id.as_slice()) => {
                sandbox.observed.as_ref().map(v1::Observed::phase).unwrap_or_default()
            }
            _ => self.phase(record),
        }
    }

    /// Returns the sandbox as the API shows it.
    pub fn view(&self, record: &v1::SandboxRecord) -> v1::Sandbox {
        view_of(&self.nodes, record)
    }

    /// Returns the documents of both ceilings and of a policy. Those that are not stored are empty.
    pub fn documents(&self, project: &str, policy: &str) -> [&str; 3] {
        layers(project, policy).map(|key| self.policies.document(&key))
    }
}

/// Removes from a node's record what would tell a project's user about other projects.
pub(crate) fn limit_node_to_project(node: &mut v1::Node, project: &str) {
    node.last_copies.clear();
    directories::hide_other_projects(node, project);
    dedication::hide_other_project(node, project);
}
